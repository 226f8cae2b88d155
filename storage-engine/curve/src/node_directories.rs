//! Keeps a server from formatting a directory that is not on its node's disk.
//!
//! A kubelet that runs in a container, as on Talos, creates and binds the directory of a `local`
//! volume in its own temporary root. The operator's Job leaves a file in the node's directory, so
//! an empty one is the wrong one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

/// Directories, separated by colons. Not a flag, because older servers would reject one.
const VARIABLE: &str = "CURVE_NODE_DIRECTORIES";
const POLL_PERIOD: Duration = Duration::from_millis(250);
/// Polls between two messages.
const POLLS_PER_WARNING: u32 = 120;

/// Waits until none of the directories is empty, and closes them to other users. Returns false if
/// the server is stopped first.
pub async fn wait() -> Result<bool> {
    let Some(directories) = std::env::var_os(VARIABLE) else { return Ok(true) };
    let all = async {
        for directory in std::env::split_paths(&directories) {
            wait_for(&directory).await?;
            curve_wire::private::close_tree(&directory);
        }
        Ok(true)
    };
    tokio::select! {
        biased;
        () = crate::lifetime::stop_signal()? => Ok(false),
        ready = all => ready,
    }
}

async fn wait_for(directory: &Path) -> Result<()> {
    let (shown, mut polls) = (directory.display(), 0_u32);
    while directory.read_dir().with_context(|| format!("read {shown}"))?.next().is_none() {
        polls = polls.wrapping_add(1);
        if polls.is_multiple_of(POLLS_PER_WARNING) {
            tracing::warn!(
                directory = %shown,
                "waiting for the operator's marker file; if kubelet runs in a container, choose a \
                 hostPath that it shares with the node"
            );
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_empty_directory_is_waited_for() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut waiting = std::pin::pin!(wait_for(dir.path()));
        assert!(tokio::time::timeout(3 * POLL_PERIOD, &mut waiting).await.is_err());
        std::fs::write(dir.path().join("any"), "")?;
        waiting.await
    }
}
