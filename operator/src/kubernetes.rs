//! Reads, builds and writes Kubernetes objects. Nothing here knows a controller or calls an MDS.

pub mod address_family;
pub mod cluster_key;
pub mod condition;
pub mod daemon_set;
pub mod dependents;
pub mod labels;
pub mod node;
pub mod notice;
pub mod object;
pub mod patch;
pub mod pod;
pub mod request;
pub mod secret;
pub mod security;
pub mod stateful_set;
pub mod watched;
