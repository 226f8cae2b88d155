//! Makes the appends of all groups durable together: one write, one sync and one wake-up each way
//! for everything that the runtime's tasks have appended in one turn.

use std::io;
use std::sync::Arc;

use curve_store::{Store, StoreError};
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;

use crate::types::Types;

pub(crate) struct GroupCommit {
    store: Store,
    /// Counts the appends of leaders.
    pub rounds: Counter,
    /// The callbacks of this turn's appends. Unless it is empty, a task is about to take them.
    staged: Mutex<Vec<IOFlushed<Types>>>,
}

impl GroupCommit {
    pub fn new(store: Store, rounds: Counter) -> Arc<Self> {
        Arc::new(Self { store, rounds, staged: Mutex::default() })
    }

    /// Calls back once the entries that are staged now are durable.
    pub fn flush(self: &Arc<Self>, callback: IOFlushed<Types>) {
        let mut staged = self.staged.lock();
        staged.push(callback);
        if staged.len() == 1 {
            tokio::spawn(self.clone().commit());
        }
    }

    async fn commit(self: Arc<Self>) {
        // tokio resumes this task after the other ready ones.
        tokio::task::yield_now().await;
        let callbacks = std::mem::take(&mut *self.staged.lock());
        let (done, flushed) = oneshot::channel::<Result<(), StoreError>>();
        self.store.flush_log(Box::new(|result| drop(done.send(result))));
        // A hung disk must not keep the store open.
        drop(self);
        let Ok(result) = flushed.await else { return };
        for callback in callbacks {
            callback.io_completed(result.clone().map_err(io::Error::other));
        }
    }
}
