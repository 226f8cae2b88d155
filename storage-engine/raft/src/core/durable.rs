//! Awaits operations of the store, which reports their completion through callbacks.

use curve_store::{Done, Store, StoreError};
use tokio::sync::oneshot;

use super::HostError;
use crate::runtime::blocking::block_in_place;

/// Starts a store operation and waits until it is durable.
pub(crate) async fn durable<T>(
    start: impl FnOnce(Done) -> Result<T, StoreError>,
) -> Result<T, HostError> {
    let (done, durable) = oneshot::channel();
    let started = block_in_place(|| start(Box::new(|result| drop(done.send(result)))))?;
    durable.await.map_err(|_| HostError::ShuttingDown)??;
    Ok(started)
}

/// Waits for a checkpoint that covers all entries applied so far.
pub(crate) async fn checkpoint(store: &Store) -> Result<(), HostError> {
    durable(|done| {
        store.checkpoint(done);
        Ok(())
    })
    .await
}
