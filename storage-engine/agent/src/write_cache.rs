//! The write cache of an attachment, and its entry in the holder.
//!
//! An agent that does not know such an entry refuses to start, so none serves a device without the
//! writes that its predecessor has acknowledged.

use std::fs::File;
use std::sync::Arc;

use curve_attach::write_cache::{ShouldBypass, WriteCache};
use curve_client::{FailureHook, Session, Volume};
use curve_types::SessionId;
use serde::{Deserialize, Serialize};

use crate::holder::Holder;
use crate::resume::store_in_holder;
use crate::{AgentError, VolumeHandle};

/// The state that goes with a cache's spool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptCache {
    write_cache_of: VolumeHandle,
    session: SessionId,
}

impl KeptCache {
    pub fn new(handle: VolumeHandle, session: &Session) -> Self {
        Self { write_cache_of: handle, session: session.id }
    }

    pub fn handle(self) -> VolumeHandle {
        self.write_cache_of
    }

    /// The entry's name in the holder.
    pub fn holder_key(self) -> String {
        format!("write cache {} {}", self.write_cache_of.volume, self.session)
    }
}

/// In a pool that is nearly full, a cached write that waits for space would hold up every flush, and
/// so the deletions that free the space.
fn bypass_when_filling(volume: &Volume) -> ShouldBypass {
    let volume = volume.clone();
    Box::new(move || volume.is_pool_filling())
}

/// `outlives_spool` says that the device would survive this process, but the spool would not.
pub(crate) fn create(
    volume: &Volume,
    outlives_spool: bool,
    on_failure: FailureHook,
) -> Result<Arc<WriteCache>, AgentError> {
    if outlives_spool {
        let why = "an NBD device needs a holder for it: use the transport fuse-loop";
        return Err(AgentError::NoWriteCache(why.to_owned()));
    }
    let cache = WriteCache::new(Arc::new(volume.clone()), bypass_when_filling(volume));
    let cache = cache.map_err(|error| AgentError::NoWriteCache(error.to_string()))?;
    Ok(Arc::new(cache.with_failure_hook(on_failure)))
}

pub(crate) fn resume(
    volume: &Volume,
    spool: Option<&Arc<File>>,
    on_failure: FailureHook,
) -> Result<Arc<WriteCache>, AgentError> {
    let spool =
        spool.ok_or_else(|| AgentError::NoWriteCache("the holder has lost it".to_owned()))?;
    let cache =
        WriteCache::resume(Arc::new(volume.clone()), bypass_when_filling(volume), spool.clone());
    let cache = cache.map_err(|error| AgentError::NoWriteCache(error.to_string()))?;
    Ok(Arc::new(cache.with_failure_hook(on_failure)))
}

/// An unreadable spool may have writes.
pub(crate) fn has_writes(spool: &Arc<File>) -> bool {
    WriteCache::has_writes(spool).unwrap_or(true)
}

/// Also makes this agent resend the spool if the holder restarts.
pub(crate) async fn hand_over(holder: &Arc<Holder>, kept: KeptCache, spool: Arc<File>) {
    if let Err(error) = store_in_holder(holder, kept.holder_key(), &kept, spool).await {
        tracing::warn!(handle = %kept.handle(), %error, "failed to hand the write cache to the holder");
    }
}
