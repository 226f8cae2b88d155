//! Bit rot in the metadata: in any file of the records of two metaservers, and in any block of the
//! devices of one metaserver and one MDS. Each copyset thus keeps an intact table and a quorum of logs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use curve_store::{last_batch_blocks, unmarked_payloads};
use curve_testbed::hosts::Hosts;
use curve_testbed::network::Name;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::cluster::MDS;
use crate::faults::{Faults, MDS_ROT, METASERVER_ROT, RECORDS_ROT};
use crate::run::Run;

/// Every nth seed has bit rot. The others must find the planted bugs with the fewest restarts.
const ROT_EVERY: u64 = 2;
/// Drawn evenly. A device is mostly wiped after its first bad bit, so these are rarer.
const DRAWN: [&str; 6] =
    [RECORDS_ROT, RECORDS_ROT, RECORDS_ROT, RECORDS_ROT, METASERVER_ROT, MDS_ROT];

pub struct Rot<'a> {
    run: &'a Run,
    rng: StdRng,
    mds: Name,
    /// The first also has the rotting device.
    metaservers: Vec<Name>,
    /// A file gets one bad bit at most.
    flipped: BTreeSet<PathBuf>,
    next: Duration,
}

/// The files below `dir` that are not empty.
fn files(dir: &Path) -> BTreeSet<PathBuf> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => dir.metadata().iter().filter(|it| it.len() > 0).map(|_| dir.into()).collect(),
    }
}

impl<'a> Rot<'a> {
    pub fn of_seed(run: &'a Run) -> Option<Self> {
        if !run.seed.is_multiple_of(ROT_EVERY) {
            return None;
        }
        run.tally.expect(DRAWN);
        let mut rng = StdRng::seed_from_u64(run.seed.rotate_left(32));
        let mds = *MDS.choose(&mut rng)?;
        let metaservers = run.cluster.topology.metaservers.sample(&mut rng, 2).copied().collect();
        Some(Self { run, rng, mds, metaservers, flipped: BTreeSet::new(), next: Duration::ZERO })
    }

    /// Flips a bit from time to time.
    pub fn tick(&mut self, faults: &mut Faults<'_>, hosts: &mut Hosts) {
        let now = hosts.now();
        if now < self.next {
            return;
        }
        self.next = now + Duration::from_millis(self.rng.random_range(200..1500));
        let kind = *DRAWN.choose(&mut self.rng).expect("not empty");
        let server = match kind {
            MDS_ROT => self.mds,
            METASERVER_ROT => self.metaservers[0],
            _ => self.metaservers[self.rng.random_range(0..2)],
        };
        let flipped =
            if kind == RECORDS_ROT { self.rot_records(server) } else { self.rot_device(server) };
        let Some(place) = flipped else { return };
        self.run.tally.count(kind);
        tracing::info!(kind, server, place, "fault");
        // Caches hide most damage until the next start.
        if hosts.is_running(server) && self.rng.random_bool(0.3) {
            faults.keep_down(hosts, server, now + Duration::from_millis(100));
        }
    }

    fn rot_records(&mut self, server: Name) -> Option<String> {
        let mut intact = Vec::from_iter(&files(&self.run.cluster.records(server)) - &self.flipped);
        // The catalog has most of the files, and damage there costs all tables.
        if self.rng.random_bool(0.8) {
            intact.retain(|path| !path.ancestors().any(|dir| dir.ends_with("keyspaces/0")));
        }
        let path = intact.choose(&mut self.rng)?.clone();
        let mut bytes = fs::read(&path).ok()?;
        let at = self.rng.random_range(0..bytes.len());
        bytes[at] ^= 1 << self.rng.random_range(0..8);
        fs::write(&path, bytes).expect("the directory is writable");
        self.flipped.insert(path.clone());
        Some(format!("{} at {at}", path.display()))
    }

    /// Spares the first superblock, and what a recovery would take for a torn write.
    fn rot_device(&mut self, server: Name) -> Option<String> {
        let disk = self.run.devices.disk(&self.run.cluster.device(server))?;
        let synced = Arc::new(disk.after_crash(|| false));
        let mut blocks = synced.find_where(|block| block.iter().any(|byte| *byte != 0));
        let spared =
            [vec![0], last_batch_blocks(synced.clone()).ok()?, unmarked_payloads(synced).ok()?]
                .concat();
        blocks.retain(|at| !spared.contains(at));
        blocks.sort_unstable();
        let block = *blocks.choose(&mut self.rng)?;
        // Most blocks are mostly padding.
        let len = disk.peek(block, 4096).iter().rposition(|byte| *byte != 0)? + 1;
        let at = block + self.rng.random_range(0..len as u64);
        disk.flip_bit(at, self.rng.random_range(0..8));
        Some(format!("the device at {at}"))
    }
}
