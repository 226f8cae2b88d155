//! The replicas on a device, as their state machines share them with request handlers and background
//! tasks. Each kind of server has its own replica type.

use std::collections::HashMap;
use std::sync::Arc;

use curve_raft::{GroupHandle, RaftHost};
use curve_types::CopysetId;
use curve_wire::chunk::ChunkError;
use parking_lot::RwLock;

#[derive(Clone)]
pub struct Replicas<R>(Arc<RwLock<HashMap<CopysetId, R>>>);

impl<R> Default for Replicas<R> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<R: Clone> Replicas<R> {
    pub fn insert(&self, id: CopysetId, replica: R) {
        self.0.write().insert(id, replica);
    }

    pub fn remove(&self, id: CopysetId) {
        self.0.write().remove(&id);
    }

    pub fn clear(&self) {
        self.0.write().clear();
    }

    pub fn ids(&self) -> Vec<CopysetId> {
        self.0.read().keys().copied().collect()
    }

    pub fn all(&self) -> HashMap<CopysetId, R> {
        self.0.read().clone()
    }

    pub fn get(&self, id: CopysetId) -> Option<R> {
        self.0.read().get(&id).cloned()
    }

    /// The replica that a request names, with its Raft group.
    pub fn lookup(&self, host: &RaftHost, id: CopysetId) -> Result<(GroupHandle, R), ChunkError> {
        host.group(id).zip(self.get(id)).ok_or(ChunkError::NoSuchCopyset)
    }
}
