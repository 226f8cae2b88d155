//! Disk access that fails the store on the first error.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::device::suspect;
use crate::{Disk, StoreError};

type FailureCallback = Box<dyn FnOnce(StoreError) + Send>;

/// A disk and its failure state. Any disk error fails the store permanently.
pub(crate) struct Device {
    disk: Arc<dyn Disk>,
    failure: OnceLock<StoreError>,
    callback: Mutex<Option<FailureCallback>>,
    /// Wakes all waiting threads on failure.
    wakers: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Whether the device has format 1, which is opened without reading all of its metadata.
    is_paged: AtomicBool,
}

impl Device {
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            failure: OnceLock::new(),
            callback: Mutex::new(None),
            wakers: OnceLock::new(),
            is_paged: AtomicBool::new(false),
        }
    }

    pub fn is_paged(&self) -> bool {
        self.is_paged.load(Ordering::Acquire)
    }

    /// Called once the root of a format 1 checkpoint is durable.
    pub fn set_paged(&self) {
        self.is_paged.store(true, Ordering::Release);
    }

    /// Raw access, for callers that handle errors themselves.
    pub fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Called once, while the store is opened.
    pub fn set_wakers(&self, wake: Box<dyn Fn() + Send + Sync>) {
        let _ = self.wakers.set(wake);
    }

    pub fn on_failure(&self, callback: FailureCallback) {
        match self.failure() {
            Some(error) => callback(error),
            None => {
                *self.callback.lock() = Some(callback);
                // The store may have failed between the check and the registration.
                if let Some(error) = self.failure() {
                    self.call_back(error);
                }
            }
        }
    }

    fn call_back(&self, error: StoreError) {
        let callback = self.callback.lock().take();
        if let Some(callback) = callback {
            callback(error);
        }
    }

    pub fn failure(&self) -> Option<StoreError> {
        self.failure.get().cloned()
    }

    /// Err once the store has failed.
    pub fn check(&self) -> Result<(), StoreError> {
        match self.failure.get() {
            None => Ok(()),
            Some(error) => Err(StoreError::Failed { reason: error.to_string().into() }),
        }
    }

    /// Fails the store unless it has already failed, and returns the error.
    pub fn fail(&self, error: StoreError) -> StoreError {
        if self.failure.set(error.clone()).is_ok() {
            tracing::error!(%error, "store failed; all further operations on the device are rejected");
            if let Some(wake) = self.wakers.get() {
                wake();
            }
            self.call_back(error.clone());
        }
        error
    }

    /// Like `fail`, and makes the next open verify all metadata.
    pub fn fail_for_metadata(&self, error: StoreError) -> StoreError {
        if self.is_paged()
            && self.failure.get().is_none()
            && let Err(error) = suspect::set(self.disk(), true)
        {
            tracing::error!(%error, "failed to mark the device for verification");
        }
        self.fail(error)
    }

    pub fn read(&self, step: &'static str, buf: &mut [u8], offset: u64) -> Result<(), StoreError> {
        self.disk
            .read_at(buf, offset)
            .map_err(|source| self.fail(StoreError::io(step, offset, source)))
    }

    pub fn write(&self, step: &'static str, buf: &[u8], offset: u64) -> Result<(), StoreError> {
        self.check()?;
        self.disk
            .write_at(buf, offset)
            .map_err(|source| self.fail(StoreError::io(step, offset, source)))
    }

    /// Writes several ranges, in any order.
    pub fn write_all(&self, step: &'static str, writes: &[(u64, &[u8])]) -> Result<(), StoreError> {
        self.check()?;
        let offset = writes.first().map_or(0, |(offset, _)| *offset);
        self.disk
            .write_all_at(writes)
            .map_err(|source| self.fail(StoreError::io(step, offset, source)))
    }

    pub fn sync_log(&self, step: &'static str) -> Result<(), StoreError> {
        self.check()?;
        self.disk.sync_log().map_err(|source| self.fail(StoreError::io(step, 0, source)))
    }

    pub fn sync(&self, step: &'static str) -> Result<(), StoreError> {
        self.check()?;
        self.disk.sync().map_err(|source| self.fail(StoreError::io(step, 0, source)))
    }
}
