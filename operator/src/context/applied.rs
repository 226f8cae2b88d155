//! Remembers the applies of each cluster's last reconciliation, so that the next one can skip those
//! that would change nothing. A server-side apply is expensive for the API server even then.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use kube::Resource;
use parking_lot::Mutex;
use serde::Serialize;

use crate::kubernetes::cluster_key::ClusterKey;

/// Digests of applied objects, each with the version that its apply produced. Any later change,
/// deletion or re-creation gives the object another version.
#[derive(Debug, Default)]
pub struct Applied(HashSet<u64>);

impl Applied {
    pub fn insert<K: Resource + Serialize>(&mut self, wanted: &K, result: &K) {
        self.0.extend(digest(wanted, result));
    }

    /// Whether `there` is the unchanged result of applying `wanted`.
    pub fn contains<K: Resource + Serialize>(&self, wanted: &K, there: &K) -> bool {
        digest(wanted, there).is_some_and(|digest| self.0.contains(&digest))
    }
}

fn digest<K: Resource + Serialize>(wanted: &K, there: &K) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    (there.meta().resource_version.as_ref()?, &there.meta().uid).hash(&mut hasher);
    serde_json::to_vec(wanted).ok()?.hash(&mut hasher);
    Some(hasher.finish())
}

/// The last applies of every cluster.
#[derive(Debug, Default)]
pub struct History(Mutex<HashMap<ClusterKey, Applied>>);

impl History {
    pub fn take(&self, key: &ClusterKey) -> Applied {
        self.0.lock().remove(key).unwrap_or_default()
    }

    pub fn put(&self, key: &ClusterKey, applied: Applied) {
        self.0.lock().insert(key.clone(), applied);
    }
}
