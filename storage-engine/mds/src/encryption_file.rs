//! Makes an MDS's own connections follow the cluster's encryption mode, also across a restart.
//!
//! A restarted MDS has only the state of its last checkpoint until its group has a leader again. A
//! file remembers the newer mode, so that the election and the first appends are not in plain text.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use curve_raft::in_thread;
use curve_wire::encryption::Encryption;
use curve_wire::proto::EncryptionMode;

use crate::state_machine::SharedState;

/// See FORMAT.md.
const FILE: &str = "encryption";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncryptionFile {
    path: PathBuf,
    pub mode: EncryptionMode,
    /// The version of the state that had this mode.
    version: u64,
}

impl EncryptionFile {
    pub fn load(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => "1 0 0".to_owned(),
            read => read?,
        };
        let parse = || {
            let (mode, version) = text.trim().strip_prefix("1 ")?.split_once(' ')?;
            let mode = mode.parse::<i32>().ok()?.try_into().ok()?;
            Some(Self { path, mode, version: version.parse().ok()? })
        };
        parse().ok_or_else(|| {
            let what = format!("{FILE} contains {text:?}: expected three numbers such as 1 2 345");
            io::Error::new(io::ErrorKind::InvalidData, what)
        })
    }

    fn store(&self) -> io::Result<()> {
        let temporary = self.path.with_extension("new");
        let mut file = File::create(&temporary)?;
        writeln!(file, "1 {} {}", i32::from(self.mode), self.version)?;
        file.sync_all()?;
        fs::rename(temporary, &self.path)?;
        self.path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }

    /// Runs until dropped.
    pub async fn follow(mut self, state: &SharedState, encryption: &Encryption) {
        loop {
            self.update(state, encryption).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A mode takes effect even if a full disk keeps it from being stored. The next call retries.
    async fn update(&mut self, state: &SharedState, encryption: &Encryption) {
        let new = {
            let state = state.read();
            Self { mode: state.encryption, version: state.version, ..self.clone() }
        };
        if new.version < self.version {
            return;
        }
        let is_news = encryption.mode() != new.mode;
        encryption.set_mode(new.mode.into());
        if new.mode != self.mode {
            match in_thread(move || new.store().map(|()| new)).await {
                Ok(stored) => *self = stored,
                Err(error) if is_news => {
                    tracing::warn!(%error, "failed to store the encryption mode")
                }
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_state_of_an_older_checkpoint_does_not_turn_tls_off() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (state, encryption) = (SharedState::default(), Encryption::default());
        let steps = [
            (7, EncryptionMode::Required, EncryptionMode::Required, "1 2 7\n"),
            (3, EncryptionMode::Disabled, EncryptionMode::Required, "1 2 7\n"),
            (9, EncryptionMode::Disabled, EncryptionMode::Disabled, "1 0 9\n"),
        ];
        for (version, mode, expected, text) in steps {
            state.write().version = version;
            state.write().encryption = mode;
            EncryptionFile::load(dir.path())?.update(&state, &encryption).await;
            assert_eq!(encryption.mode(), expected);
            assert_eq!(fs::read_to_string(dir.path().join(FILE))?, text);
        }
        fs::write(dir.path().join(FILE), "2 2 9")?;
        assert!(EncryptionFile::load(dir.path()).is_err());
        Ok(())
    }
}
