//! Background tasks of an attached file system: their lifetime and their tracing span.

use std::pin::pin;
use std::sync::{Arc, Weak};

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tracing::{Instrument, Span};

/// Spawns tasks for an *owner*, the mount or metadata client at the top of the layers.
///
/// The owner's periodic tasks stop when it is dropped. Work in progress in any layer keeps it
/// alive, so leases, locks and buffered writes are looked after until that work has finished.
#[derive(Clone)]
pub struct Tasks {
    owner: Weak<dyn Send + Sync>,
    span: Span,
}

impl Tasks {
    pub fn new(owner: Weak<impl Send + Sync + 'static>, file_system: &str) -> Self {
        Self { owner, span: tracing::info_span!(parent: None, "fs", file_system) }
    }

    /// Names the file system. For log events outside of these tasks.
    pub fn span(&self) -> &Span {
        &self.span
    }

    /// Keeps the owner alive until the result is dropped. `None` if it is already gone.
    pub fn keep_alive(&self) -> Option<Arc<dyn Send + Sync>> {
        self.owner.upgrade()
    }

    /// Spawns a finite task, which keeps the owner alive.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        // Boxed, or the wrapper would reserve space for it twice.
        let (owner, task) = (self.keep_alive(), Box::pin(task));
        let task = async move {
            let _owner = owner;
            task.await
        };
        tokio::spawn(task.instrument(self.span.clone()))
    }

    /// Spawns a loop, which must hold only weak references while it sleeps and must exit once the
    /// owner is gone.
    pub fn spawn_periodic(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task.instrument(self.span.clone()));
    }
}

/// Waits until `condition` holds. Code that affects the condition must notify `changed`.
pub async fn wait_until(changed: &Notify, condition: impl Fn() -> bool) {
    loop {
        let mut next = pin!(changed.notified());
        next.as_mut().enable();
        if condition() {
            return;
        }
        next.await;
    }
}
