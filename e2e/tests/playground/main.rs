//! End-to-end tests of the engine as processes on loopback, without Kubernetes.

mod agent;
mod applications;
mod bench;
mod bucket;
mod caches;
mod calls;
mod crash;
mod csi_sanity;
mod drain;
mod failover;
mod files;
mod history;
mod kills;
mod metaservers;
mod metrics;
mod mounts;
mod partitions;
mod recover;
mod restore;
mod s3;
mod s3_embedded;
mod scrub;
mod snapshot;
mod split;
mod strangers;
mod volume;
