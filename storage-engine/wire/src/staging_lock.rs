//! A file lock beside the agent's socket. The CSI node plugin shares it during each attach or mount.
//! The check before an agent's replacement holds it exclusively until that agent has gone, so that
//! its result stays true. The agent takes no part, so this works with agents of every version.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use thiserror::Error;

const POLL: Duration = Duration::from_millis(50);

#[derive(Debug, Error)]
pub enum LockError {
    #[error("the agent is being replaced")]
    Replacing,
    #[error("a volume is being attached or mounted")]
    Staging,
    #[error("lock the file beside the agent's socket")]
    Io(#[from] io::Error),
}

/// Released on drop, and when the process exits.
#[derive(Debug)]
pub struct StagingLock {
    _file: File,
}

impl StagingLock {
    /// Waits at most `patience` for the end of a replacement.
    pub async fn for_staging(agent_socket: &Path, patience: Duration) -> Result<Self, LockError> {
        let lock = Self::acquire(agent_socket, patience, File::try_lock_shared).await?;
        lock.ok_or(LockError::Replacing)
    }

    /// Waits at most `patience` for the attaches and mounts in progress.
    pub async fn for_replacing(agent_socket: &Path, patience: Duration) -> Result<Self, LockError> {
        let lock = Self::acquire(agent_socket, patience, File::try_lock).await?;
        lock.ok_or(LockError::Staging)
    }

    async fn acquire(
        agent_socket: &Path,
        patience: Duration,
        try_lock: fn(&File) -> Result<(), TryLockError>,
    ) -> io::Result<Option<Self>> {
        let path = agent_socket.with_extension("staging");
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let deadline = tokio::time::Instant::now() + patience;
        loop {
            match try_lock(&file) {
                Ok(()) => return Ok(Some(Self { _file: file })),
                Err(TryLockError::Error(error)) => return Err(error),
                Err(TryLockError::WouldBlock) if tokio::time::Instant::now() >= deadline => {
                    return Ok(None);
                }
                Err(TryLockError::WouldBlock) => tokio::time::sleep(POLL).await,
            }
        }
    }
}
