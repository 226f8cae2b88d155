//! The resume state of NBD devices, which outlive the agent without a holder. Each has a file
//! named after its backend identifier. The files are not synced: a reboot removes the devices too.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use curve_attach::nbd::NbdDriver;
use curve_client::Session;
use curve_wire::with_causes;
use serde::{Deserialize, Serialize};

use crate::StateError;
use crate::attachment::{AttachSpec, Kept};
use crate::record::{at, ignore_missing};
use crate::resume::check_format;
use crate::transport::Transports;

pub(crate) const DIR: &str = "nbd";
const FORMAT: u64 = 1;
/// An agent that reads only format 1 would serve the device without its cached writes.
const FORMAT_WITH_CACHE: u64 = 2;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u64,
    wanted: AttachSpec,
    session: Session,
}

/// Unique to one attachment, so that a device is never reconnected to another.
pub(crate) fn backend(session: &Session) -> String {
    format!("curve-{}-{}", session.volume, session.id)
}

/// Whether an agent with this state directory attached the volume with this id as an NBD device.
pub fn has_nbd_state(state_dir: &Path, volume: &str) -> bool {
    let mut entries = fs::read_dir(state_dir.join(DIR)).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().contains(volume))
}

/// Checks that this build can read the files of a running agent.
pub(crate) fn check_readable(state_dir: &Path) -> Result<(), String> {
    let files = fs::read_dir(state_dir.join(DIR)).into_iter().flatten().flatten();
    files.filter_map(|file| fs::read(file.path()).ok()).try_for_each(|text| parse(&text).map(drop))
}

/// The directory of the files. Only root can enter it, because they contain session keys.
#[derive(Debug)]
pub(crate) struct NbdState(PathBuf);

impl NbdState {
    pub fn open(dir: PathBuf) -> Result<Self, StateError> {
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(at("create", &dir))?;
        Ok(Self(dir))
    }

    pub fn write(&self, wanted: &AttachSpec, session: &Session) -> Result<(), StateError> {
        let path = self.0.join(backend(session));
        let temporary = path.with_extension("new");
        let format = if wanted.write_cache { FORMAT_WITH_CACHE } else { FORMAT };
        let stored = Stored { format, wanted: wanted.clone(), session: session.clone() };
        let text = serde_json::to_vec(&stored).expect("strings and numbers are serializable");
        fs::write(&temporary, text).map_err(at("write", &temporary))?;
        fs::rename(&temporary, &path).map_err(at("write", &path))
    }

    pub fn remove(&self, session: &Session) -> Result<(), StateError> {
        let path = self.0.join(backend(session));
        ignore_missing(fs::remove_file(&path)).map_err(at("remove", &path))
    }

    /// Fails the IO of the session's device, if it has one, and removes its file. Blocks.
    pub fn clean_up(&self, driver: &NbdDriver, session: &Session) -> Result<(), StateError> {
        let backend = backend(session);
        driver.disconnect(&backend).map_err(at("disconnect", backend.as_ref()))?;
        self.remove(session)
    }

    /// Returns the states whose devices still exist, and removes the other files. Blocks.
    pub fn load(&self, transports: &Transports) -> Result<Vec<Kept>, StateError> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.0).map_err(at("list", &self.0))? {
            let entry = entry.map_err(at("list", &self.0))?;
            let (path, backend) = (entry.path(), entry.file_name());
            if !NbdDriver::has(&backend.to_string_lossy())
                .map_err(at("find the device of", &path))?
            {
                fs::remove_file(&path).map_err(at("remove", &path))?;
                continue;
            }
            let refusal = |cause| StateError::NbdNotResumable { path: path.clone(), cause };
            transports.nbd().map_err(|error| refusal(with_causes(&error)))?;
            found.push(parse(&fs::read(&path).map_err(at("read", &path))?).map_err(refusal)?);
        }
        Ok(found)
    }
}

fn parse(text: &[u8]) -> Result<Kept, String> {
    check_format(text, FORMAT..=FORMAT_WITH_CACHE)?;
    let Stored { wanted, session, .. } = serde_json::from_slice(text).map_err(|e| e.to_string())?;
    Ok(Kept { wanted, session, device: PathBuf::new() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Transport;

    const FORMAT_1: &str = include_str!("../fixtures/nbd-state-1.json");
    const OF_0_2: &str = include_str!("../../../e2e/fixtures/b8e2a5f9/nbd-state.json");
    const OF_0_3: &str = include_str!("../../../e2e/fixtures/1f4a852c/nbd-state.json");
    const OF_0_4: &str = include_str!("../../../e2e/fixtures/19a12749/nbd-state.json");

    #[test]
    fn format_1_is_read_whole_and_a_newer_one_is_refused_by_name() {
        for text in [FORMAT_1, OF_0_2, OF_0_3, OF_0_4] {
            let Kept { wanted, session, .. } = parse(text.as_bytes()).expect("format 1");
            let fixture: serde_json::Value = serde_json::from_str(text).expect("JSON");
            assert_eq!(serde_json::json!(Stored { format: 1, wanted, session }), fixture);
        }
        assert!(parse(br#"{"format": 3}"#).expect_err("newer").contains("format is 3"));
    }

    #[test]
    fn a_device_with_a_write_cache_has_format_2() {
        const FORMAT_2: &str = include_str!("../fixtures/nbd-state-2.json");
        let Kept { wanted, session, .. } = parse(FORMAT_2.as_bytes()).expect("format 2");
        assert!(wanted.write_cache);
        let dir = tempfile::tempdir().expect("directory");
        NbdState::open(dir.path().into()).expect("open").write(&wanted, &session).expect("write");
        let written = fs::read_to_string(dir.path().join(backend(&session))).expect("read");
        let json = |text| serde_json::from_str::<serde_json::Value>(text).expect("JSON");
        assert_eq!(json(&written), json(FORMAT_2));
    }

    #[test]
    fn a_file_that_a_power_loss_left_empty_is_removed() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("curve-gone-1");
        fs::write(&file, "").expect("write");
        let state = NbdState::open(dir.path().into()).expect("open");
        let loaded = state.load(&Transports::detect(Transport::FuseLoop, None));
        assert!(loaded.expect("load").is_empty() && !file.exists());
    }
}
