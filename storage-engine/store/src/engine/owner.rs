//! Ties the lifetime of the threads to that of the handles.

use std::sync::Arc;
use std::thread::JoinHandle;

use crate::engine::core::Core;

/// Stops the threads when the last handle is dropped.
pub(crate) struct Owner {
    pub core: Arc<Core>,
    /// The maintenance and IO threads. None in a simulation.
    pub threads: Option<[JoinHandle<()>; 2]>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        let Some([maintenance, io]) = self.threads.take() else { return self.core.close() };
        let me = std::thread::current().id();
        // If a callback dropped the last handle, joining would deadlock; the threads exit anyway.
        let by_callback = [&maintenance, &io].iter().any(|thread| thread.thread().id() == me);
        let join = |thread: JoinHandle<()>| {
            if !by_callback && thread.join().is_err() {
                tracing::error!("a store thread panicked");
            }
        };
        // The maintenance thread may wait for the IO thread, so stop it first.
        self.core.maintenance.stop();
        join(maintenance);
        self.core.queue.close();
        join(io);
    }
}
