//! Brings a mount into the state in which it has acknowledged a create that it has not sent yet.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::thread;
use std::time::Instant;

use anyhow::{Result, bail};
use curve_api::file::{BATCH_MUTATIONS_MAX, LEASE};

use crate::playground::{Frozen, Playground};
use crate::wait;

/// Creates after which the metaserver has delegated their directory to the mount.
const UNTIL_DELEGATED: usize = 20;
/// The longest pause after a missed lease, in leases.
const PAUSE_MAX: u32 = 8;

/// A directory whose file `last` exists only in the mount's spool. The mount sends one batch at a
/// time, and the batch before `last` waits for the stopped metaservers.
pub struct Uncommitted {
    /// The directory's name in the root of the mount.
    pub name: String,
    pub last: File,
    /// Dropping them resumes the metaservers.
    pub metaservers: Vec<Frozen>,
}

impl Uncommitted {
    /// Number of files in the directory, including `last`.
    pub const FILES: usize = UNTIL_DELEGATED + BATCH_MUTATIONS_MAX + 1;

    /// The mount needs the option `writeback`, or a volume for one node.
    ///
    /// A mount acknowledges a create early only under a lease, which stopped metaservers cannot renew.
    /// So no setup is sure to reach this state, but each attempt shows for certain whether it has.
    pub fn create(playground: &Playground, mount: &Path) -> Result<Self> {
        let (began, mut misses) = (Instant::now(), 0);
        // On a busy machine, the lease can expire before the last create.
        for number in (0..).take_while(|_| began.elapsed() < wait::deadline()) {
            let name = format!("uncommitted {number}");
            let directory = mount.join(&name);
            if directory.exists() {
                continue;
            }
            fs::create_dir(&directory)?;
            make_files(&directory, "known", UNTIL_DELEGATED)?;
            thread::sleep(LEASE);
            let metaservers = playground.freeze_metaservers()?;
            let making = thread::spawn(move || {
                make_files(&directory, "sent", BATCH_MUTATIONS_MAX)?;
                File::create_new(directory.join("last"))
            });
            thread::sleep(LEASE);
            let metaservers = making.is_finished().then_some(metaservers);
            let last = making.join().expect("no panic")?;
            if let Some(metaservers) = metaservers {
                return Ok(Self { name, last, metaservers });
            }
            // The stop may have caused an election, after which delegations pause.
            misses += 1;
            thread::sleep(LEASE * misses.min(PAUSE_MAX));
        }
        bail!("the mount waited for the metaservers in every attempt")
    }
}

/// Creates the empty files `KIND 0`, `KIND 1` and so on.
pub fn make_files(directory: &Path, kind: &str, count: usize) -> io::Result<()> {
    (0..count).try_for_each(|n| File::create_new(directory.join(format!("{kind} {n}"))).map(drop))
}
