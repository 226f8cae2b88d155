//! Makes an MDS's own connections follow the cluster's encryption mode, also across a restart.
//!
//! A restarted MDS has only the state of its last checkpoint until its group has a leader again. A
//! file remembers the newer mode, so that the election and the first appends are not in plain text.
//! The file exists only once a mode was chosen, so it also tells a declined encryption from the
//! default of earlier versions.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::EncryptionMode;
use curve_raft::in_thread;
use curve_wire::encryption::Encryption;
use parking_lot::Mutex;

use crate::state_machine::SharedState;

/// See FORMAT.md.
pub const FILE: &str = "encryption";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Clones share the contents.
#[derive(Clone)]
pub struct EncryptionFile {
    path: PathBuf,
    /// The mode, and the version of the state that had it. `None` while there is no file.
    stored: Arc<Mutex<Option<(EncryptionMode, u64)>>>,
    /// Held from reading the state until its mode is stored.
    updating: Arc<tokio::sync::Mutex<()>>,
}

impl EncryptionFile {
    pub fn load(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let stored = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(parse(&read?)?),
        };
        Ok(Self { path, stored: Arc::new(Mutex::new(stored)), updating: Arc::default() })
    }

    /// `None` if encryption has been neither enabled nor disabled.
    pub fn mode(&self) -> Option<EncryptionMode> {
        self.stored.lock().map(|(mode, _)| mode)
    }

    /// Runs until dropped.
    pub async fn follow(&self, state: &SharedState, encryption: &Encryption) {
        loop {
            let before = encryption.mode();
            if let Err(error) = self.update(state, encryption, false).await
                && encryption.mode() != before
            {
                tracing::warn!(%error, "failed to store the encryption mode");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Follows the state. The initial `Disabled` is stored only if it `is_chosen`. A mode takes
    /// effect even if a full disk keeps it from being stored, and the next call retries.
    pub async fn update(
        &self,
        state: &SharedState,
        encryption: &Encryption,
        is_chosen: bool,
    ) -> io::Result<()> {
        let _updating = self.updating.lock().await;
        let (mode, version) = {
            let state = state.read();
            (state.encryption, state.version)
        };
        if self.stored.lock().is_some_and(|(_, stored)| version < stored) {
            return Ok(());
        }
        encryption.set_mode(mode.into());
        if self.mode().map_or(is_chosen || mode.is_on(), |stored| stored != mode) {
            let path = self.path.clone();
            in_thread(move || store(&path, mode, version)).await?;
            *self.stored.lock() = Some((mode, version));
        }
        Ok(())
    }
}

fn parse(text: &str) -> io::Result<(EncryptionMode, u64)> {
    let parse = || {
        let (mode, version) = text.trim().strip_prefix("1 ")?.split_once(' ')?;
        Some((mode.parse::<i32>().ok()?.try_into().ok()?, version.parse().ok()?))
    };
    parse().ok_or_else(|| {
        let what = format!("{FILE} contains {text:?}: expected three numbers such as 1 2 345");
        io::Error::new(io::ErrorKind::InvalidData, what)
    })
}

fn store(path: &Path, mode: EncryptionMode, version: u64) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    writeln!(file, "1 {} {version}", i32::from(mode))?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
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
            EncryptionFile::load(dir.path())?.update(&state, &encryption, false).await?;
            assert_eq!(encryption.mode(), expected);
            assert_eq!(fs::read_to_string(dir.path().join(FILE))?, text);
        }
        fs::write(dir.path().join(FILE), "2 2 9")?;
        assert!(EncryptionFile::load(dir.path()).is_err());
        Ok(())
    }

    #[tokio::test]
    async fn only_a_chosen_plain_mode_is_remembered() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (state, encryption) = (SharedState::default(), Encryption::default());
        let chosen = Some(EncryptionMode::Disabled);
        for (is_chosen, expected) in [(false, None), (true, chosen), (false, chosen)] {
            EncryptionFile::load(dir.path())?.update(&state, &encryption, is_chosen).await?;
            assert_eq!(EncryptionFile::load(dir.path())?.mode(), expected);
        }
        Ok(())
    }
}
