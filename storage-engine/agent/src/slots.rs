//! A map with one async lock per key, for the agent's volumes, mounts and file systems.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// Locked while the value changes, without blocking operations on other keys.
pub type Slot<V> = Arc<tokio::sync::Mutex<Option<V>>>;

pub struct Slots<K, V>(Mutex<HashMap<K, Slot<V>>>);

impl<K, V> Default for Slots<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash, V> Slots<K, V> {
    pub fn slot(&self, key: &K) -> Slot<V> {
        self.0.lock().entry(key.clone()).or_default().clone()
    }

    /// Removes empty slots that no task references.
    pub fn prune(&self) {
        self.0.lock().retain(|_, slot| {
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|slot| slot.is_some())
        });
    }

    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    pub fn keys(&self) -> Vec<K> {
        self.0.lock().keys().cloned().collect()
    }

    pub fn all(&self) -> Vec<Slot<V>> {
        self.0.lock().values().cloned().collect()
    }
}
