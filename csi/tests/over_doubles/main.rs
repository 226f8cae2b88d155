//! Tests of the whole driver against doubles of the MDS and the agent.

mod clusters;
mod controller;
mod doubles;
mod files;
mod groups;
mod local_volumes;
mod node;
mod sanity;
mod snapshots;
mod tenants;
