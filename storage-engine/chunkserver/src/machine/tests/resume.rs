//! Resumable transfers: interruptions, unchanged chunks, and the memory of the receiver.

use curve_store::{CopyKind, Install};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const CHUNKS: u32 = 12;

/// A resumable transfer, which outlives its senders.
struct Transfer {
    sink: Box<dyn SnapshotSink>,
    install: Install,
    since: Option<u64>,
    bytes: usize,
}

impl Transfer {
    fn to(rig: &Rig) -> Self {
        let (sink, install) = (rig.machine.begin_install(), rig.group.begin_install().expect("ok"));
        Self { sink, install, since: Some(rig.index).filter(|index| *index > 0), bytes: 0 }
    }

    /// Delivers up to `parts_max` parts, and returns whether those were all. If `drops_blocks`, the
    /// second part is a manifest of version 0.3.0 whose blocks are never sent.
    fn run(&mut self, from: &Rig, parts_max: usize, drops_blocks: bool) -> io::Result<bool> {
        let mut source = from.machine.snapshot(from.view());
        source.begin(self.since, self.sink.resume(&self.install, from.index)?)?;
        for nth in 0..parts_max {
            let Some(part) = source.next()? else { return Ok(true) };
            if drops_blocks && nth == 1 {
                let [manifest, ..] = snapshot::to_manifest(part);
                self.sink.put_manifest(&self.install, manifest)?;
            } else {
                self.bytes += part.len();
                self.sink.put(&self.install, part)?;
            }
        }
        Ok(false)
    }

    fn complete(mut self, from: &Rig, to: &mut Rig) -> usize {
        assert!(self.run(from, usize::MAX, false).expect("fits"));
        commit(from, to, self.install);
        assert_eq!(to.history(), from.history());
        let (ours, theirs) = (to.view(), from.view());
        for key in theirs.chunks().expect("pages") {
            for run in theirs.block_ranges(key).expect("ranges") {
                let read = |view: &ChunkView| view.read(key, run.clone()).expect("read");
                assert!(read(&ours) == read(&theirs), "chunk {key}, blocks {run:?}");
            }
        }
        self.bytes
    }
}

struct AppliedAt(u64);

impl curve_store::StateProvider for AppliedAt {
    fn state(&self) -> (Option<LogPosition>, Bytes) {
        (Some(LogPosition { index: self.0, ..LogPosition::default() }), Bytes::new())
    }
}

impl Rig {
    /// A view that knows its applied index.
    fn view(&self) -> ChunkView {
        let provider: Arc<dyn curve_store::StateProvider> = Arc::new(AppliedAt(self.index));
        self.group.set_state_provider(&provider);
        // Checkpoints must not wait for a final state.
        std::mem::forget(provider);
        self.group.view().expect("view")
    }

    fn change(&mut self, change: impl FnOnce(&Apply<'_>) -> Result<(), StoreError>) {
        self.index += STEP;
        change(&self.group.begin_apply(self.index).expect("apply")).expect("no disk error");
    }

    fn write(&mut self, key: ChunkKey, blocks: Range<u32>) {
        let stamp = self.index.to_le_bytes().repeat(blocks.len() * BLOCK_SIZE as usize / 8);
        self.change(|apply| apply.write(key, blocks.start * BLOCK_SIZE as u32, stamp.into()));
    }

    fn copy(&mut self, from: u8, to: u8, kind: CopyKind) {
        self.change(|apply| apply.copy_volume(key(from, 0).volume, key(to, 0).volume, kind));
    }

    /// Volumes 1 and 2 are written; 10 to 13 are their snapshots.
    fn change_randomly(&mut self, rng: &mut StdRng) {
        let (volume, snapshot) = (rng.random_range(1..=2), rng.random_range(10..14));
        let (chunk, first) = (key(volume, rng.random_range(0..CHUNKS)), rng.random_range(0..40));
        match rng.random_range(0..20) {
            0 | 1 => self.copy(volume, snapshot, CopyKind::Snapshot),
            2 => self.copy(snapshot, 2, CopyKind::Clone),
            3 => self.change(|apply| apply.delete_volume(key(snapshot, 0).volume)),
            4 => self.change(|apply| apply.discard(chunk, 0, 1 << 20)),
            5 => self.change(|apply| apply.discard(chunk, first * 4096, 8 * 4096)),
            6..10 => self.write(chunk, first..first + 1),
            _ => self.write(chunk, first..first + 60),
        }
    }

    fn checkpoint(&self) {
        let (sender, done) = mpsc::channel();
        self.store.checkpoint(Box::new(move |result| drop(sender.send(result))));
        done.recv().expect("called").expect("durable");
    }
}

#[test]
fn interrupted_transfers_end_with_the_senders_state_and_leak_nothing() {
    for seed in 0..24 {
        let (mut leader, mut away) = (Rig::new(), Rig::new());
        [&leader, &away].into_iter().take(seed as usize % 4).for_each(|it| it.store.allow_pages());
        for rig in [&mut leader, &mut away] {
            let mut rng = StdRng::seed_from_u64(seed);
            (0..seed % 3 * 30).for_each(|_| rig.change_randomly(&mut rng));
        }
        let (mut rng, mut transfer) = (StdRng::seed_from_u64(!seed), Transfer::to(&away));
        (0..60).for_each(|_| leader.change_randomly(&mut rng));
        for _ in 0..4 {
            transfer.run(&leader, rng.random_range(0..5), rng.random_ratio(1, 3)).expect("fits");
            (0..rng.random_range(0..8)).for_each(|_| leader.change_randomly(&mut rng));
            [&leader, &away].into_iter().filter(|_| rng.random()).for_each(Rig::checkpoint);
        }
        transfer.complete(&leader, &mut away);
        // A restart recounts the references, and must find the same blocks in use.
        drop(away.view());
        (0..20).for_each(|_| away.checkpoint());
        let used = away.store.usage().data_blocks_used;
        let away = away.reopened();
        assert_eq!(away.store.usage().data_blocks_used, used, "seed {seed}");
        assert_eq!(away.history(), leader.history(), "seed {seed}");
    }
}

#[test]
fn a_transfer_that_is_interrupted_after_every_other_part_still_ends() {
    let (mut leader, mut new) = (Rig::new(), Rig::new());
    (0..40).for_each(|index| leader.write(key(1, index), 0..100));
    leader.index += 64;
    let mut transfer = Transfer::to(&new);
    let attempts = (1..30).find(|index| {
        leader.write(key(1, *index), 5..6);
        transfer.run(&leader, 2, false).expect("fits")
    });
    assert!(attempts.is_some());
    let bytes = transfer.complete(&leader, &mut new);
    assert!(bytes < 40 * 100 * 4096 * 3 / 2, "{bytes} bytes");
}

#[test]
fn a_full_replica_drops_the_blocks_that_the_snapshot_replaces() {
    let (mut leader, mut away) = (Rig::new(), Rig::new());
    let chunks = (away.store.usage().admissible_blocks() / 256 * 95 / 100) as u32;
    for rig in [&mut leader, &mut away] {
        rig.store.allow_pages();
        (0..chunks).for_each(|index| rig.write(key(1 + (index % 2) as u8, index), 0..256));
        rig.index += 64;
        rig.checkpoint();
    }
    // The space of the deleted volume is reused by chunks that come first in the transfer.
    leader.index += 64;
    leader.change(|apply| apply.delete_volume(key(2, 0).volume));
    for index in 0..chunks {
        leader.write(key(1, index), if index % 2 == 0 { 100..256 } else { 0..256 });
        leader.checkpoint();
    }
    let error = Transfer::to(&away).run(&leader, usize::MAX, false).expect_err("it does not fit");
    assert!(error.to_string().contains("no space"), "{error}");
    (0..3).for_each(|_| away.checkpoint());
    Transfer::to(&away).complete(&leader, &mut away);
}

#[test]
fn unchanged_chunks_take_a_byte_each_and_are_verified() {
    let fill = |rig: &mut Rig| {
        (0..500).for_each(|index| rig.write(key(1, index * 8), 0..1));
        (10..50).for_each(|snapshot| rig.copy(1, snapshot, CopyKind::Snapshot));
        rig.index += 64;
    };
    let [mut leader, mut away, mut other] = [(); 3].map(|()| Rig::new());
    other.index += 1;
    [&mut leader, &mut away, &mut other].into_iter().for_each(fill);
    leader.change(|apply| apply.delete_volume(key(20, 0).volume));
    leader.write(key(1, 8), 1..2);
    let error = Transfer::to(&other).run(&leader, usize::MAX, false).expect_err("other versions");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    let bytes = Transfer::to(&away).complete(&leader, &mut away);
    let page_headers = leader.view().pages().len() * 60;
    assert!(bytes < 20_000 + page_headers + BLOCK_SIZE as usize, "{bytes} bytes for 20,000 chunks");
}

/// Listing each table would take 16 KiB for each of them.
#[test]
fn received_snapshots_share_the_images_of_their_bases() {
    let (mut leader, mut new) = (Rig::new(), Rig::new());
    (0..4).for_each(|quarter| leader.write(key(1, 0), quarter * 256..(quarter + 1) * 256));
    for snapshot in 10..=250 {
        leader.write(key(1, 0), u32::from(snapshot)..u32::from(snapshot) + 1);
        // A block that is being flushed during the copy would be stored and sent twice.
        leader.checkpoint();
        leader.copy(1, snapshot, CopyKind::Snapshot);
    }
    let mut transfer = Transfer::to(&new);
    assert!(transfer.run(&leader, usize::MAX, false).expect("fits"));
    transfer.install.finish().expect("fits");
    let images = new.store.usage().checkpoint_bytes_written;
    assert!(
        (12 << 10..241 * (16 << 10) / 10).contains(&images),
        "{images} bytes of images before the commit"
    );
    transfer.complete(&leader, &mut new);
    let usage = new.store.usage();
    assert!(usage.checkpoint_bytes <= 256 << 10 && usage.data_blocks_used < 1300, "{usage:?}");
}

#[test]
fn the_list_of_unchanged_chunks_has_a_stable_encoding() {
    let volume = key(1, 0).volume;
    let fixed = [&[6][..], &volume.to_bytes(), &[7, 0, 0, 0], &[9, 0, 0, 0, 0, 0, 0, 0]].concat();
    let record = |rest: &[u8]| snapshot::decode([&fixed[..], rest].concat().into());
    let decoded = format!("{:?}", record(&[2, 0, 0, 0, 1, 0x80, 1]).expect("valid"));
    let indexes = [7, 8, 136].map(ChunkIndex).into();
    let expected = curve_store::UnchangedChunks { volume, copy: None, indexes, checksum: 9 };
    assert_eq!(decoded, format!("[Unchanged({expected:?})]"));
    assert!(record(&[2, 0, 0, 0, 1]).is_err() && record(&[0, 0, 0, 1]).is_err());
    assert!(record(&[1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x0f]).is_err());
}
