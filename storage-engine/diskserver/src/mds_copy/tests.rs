//! The copy on a simulated disk that loses power.

use curve_api::proto::{MdsCopyPiece, MdsCopyStamp};
use curve_store::{FormatOptions, SimDisk, format};
use curve_types::{ClusterId, DeviceId};

use super::*;

/// A copy below feature level 2.
fn whole(version: u64, len: usize) -> MdsCopy {
    let state = vec![version as u8; len].into();
    MdsCopy { version, made_unix_ms: 7, state, ..MdsCopy::default() }
}

fn stamp(version: u64) -> Option<MdsCopyStamp> {
    Some(MdsCopyStamp { version, made_unix_ms: 7 })
}

/// Each piece is its number, the byte that fills it, and its length.
fn pieces(version: u64, base_version: u64, pieces: &[(u32, u8, usize)]) -> MdsCopy {
    let piece = |&(number, byte, len)| MdsCopyPiece { number, data: vec![byte; len].into() };
    let pieces = pieces.iter().map(piece).collect();
    MdsCopy { pieces, base_version, newest: stamp(version), ..whole(version, 0) }
}

fn blank_disk() -> Arc<SimDisk> {
    let disk = Arc::new(SimDisk::new(128 << 20));
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let options = FormatOptions { cluster, device, name: "cs-0".into(), size: 128 << 20 };
    format(&*disk, &options).expect("format");
    disk
}

fn open(disk: &Arc<SimDisk>) -> MdsCopyStore {
    let (store, mut recovered) = Store::open(disk.clone(), StoreOptions::default()).expect("open");
    let copy_store = MdsCopyStore::open(&store, &mut recovered).expect("a group");
    assert!(recovered.is_empty(), "Raft must not start it");
    copy_store
}

fn read_after_power_loss(disk: &SimDisk) -> Option<MdsCopy> {
    read(Disks { data: Arc::new(disk.after_crash(|| false)), log: None }).expect("open")
}

/// The process ends before the purge of the second update.
#[tokio::test]
async fn an_open_purges_the_updates_that_it_has_replayed() {
    let disk = blank_disk();
    let copy_store = open(&disk);
    copy_store.write(whole(1, 100)).await.expect("kept");
    let position = LogPosition { index: 2, ..LogPosition::default() };
    let payload = Bytes::from(whole(2, 100).encode_to_vec()).into();
    let entry = LogEntry { position, kind: 0, header: Bytes::new(), payload };
    durable(|done| copy_store.group.append(vec![entry], done)).await.expect("append");
    drop(copy_store);
    // The open itself writes one record.
    for records in [2, 1] {
        let copy_store = open(&disk);
        durable(|done| copy_store.group.append(Vec::new(), done)).await.expect("sync");
        assert_eq!(copy_store.store.usage().wal_records_written, records);
        assert_eq!(copy_store.group.log_state().last_purged, Some(position));
        assert!(copy_store.copy() == Some(whole(2, 100)));
    }
}

#[tokio::test]
async fn the_latest_copy_survives_a_crash_and_pins_no_wal_space() {
    let disk = blank_disk();
    assert_eq!(read_after_power_loss(&disk), None);
    let copy_store = open(&disk);
    assert_eq!(copy_store.copy(), None);
    // Several times the size of the WAL.
    for version in 1..=40 {
        copy_store.write(whole(version, 1 << 20)).await.expect("kept");
    }
    assert!(read_after_power_loss(&disk) == Some(whole(40, 1 << 20)));
    checkpoint(&copy_store.store).await.expect("checkpoint");
    assert!(read_after_power_loss(&disk) == Some(whole(40, 1 << 20)));
    copy_store.write(whole(41, 100)).await.expect("kept");
    drop(copy_store);
    let copy_store = open(&disk);
    assert_eq!(copy_store.copy(), Some(whole(41, 100)));
    copy_store.write(whole(42, 9000)).await.expect("kept");
    assert_eq!(copy_store.copy(), Some(whole(42, 9000)));
}

#[tokio::test]
async fn a_copy_larger_than_a_log_entry_and_its_changes_survive_a_crash() {
    const LARGE: usize = 3 << 20;
    let disk = blank_disk();
    let copy_store = open(&disk);
    copy_store.write(whole(1, 100)).await.expect("kept");
    let first = pieces(2, 0, &[(0, 1, LARGE), (5, 1, 10), (9, 1, LARGE)]);
    copy_store.write(first.clone()).await.expect("kept");
    assert!(read_after_power_loss(&disk) == Some(first));

    let written = copy_store.store.usage().checkpoint_bytes_written;
    copy_store.write(pieces(3, 2, &[(5, 0, 0), (7, 3, 10)])).await.expect("kept");
    copy_store.write(pieces(4, 3, &[(8, 4, 10)])).await.expect("kept");
    assert_eq!(copy_store.store.usage().checkpoint_bytes_written, written, "changes are logged");
    let merged = pieces(4, 0, &[(0, 1, LARGE), (7, 3, 10), (8, 4, 10), (9, 1, LARGE)]);
    assert!(read_after_power_loss(&disk) == Some(merged));

    let disk = Arc::new(disk.after_crash(|| false));
    let copy_store = open(&disk);
    copy_store.write(pieces(5, 4, &[(0, 0, 0), (9, 0, 0)])).await.expect("kept");
    assert_eq!(read_after_power_loss(&disk), Some(pieces(5, 0, &[(7, 3, 10), (8, 4, 10)])));
}

#[tokio::test]
async fn a_device_without_a_copy_remembers_the_newest_one() {
    let disk = blank_disk();
    let announcement = MdsCopy { newest: stamp(9), ..MdsCopy::default() };
    let copy_store = open(&disk);
    copy_store.write(announcement.clone()).await.expect("kept");
    assert!(!copy_store.stored().is_changed_by(&announcement), "a repetition is not written");
    assert_eq!(copy_store.version(), 0);
    assert_eq!(read_after_power_loss(&disk), Some(announcement));
}

#[test]
fn changes_apply_only_to_their_base_and_a_whole_copy_replaces_all_pieces() {
    let mut copy = StoredCopy::default();
    copy.apply(pieces(2, 0, &[(0, 2, 1), (1, 2, 1)]));
    copy.apply(pieces(4, 3, &[(0, 4, 1)]));
    copy.apply(pieces(1, 0, &[(0, 1, 1)]));
    let unchanged = MdsCopy { newest: stamp(4), ..pieces(2, 0, &[(0, 2, 1), (1, 2, 1)]) };
    assert_eq!(copy.to_message(), unchanged);
    copy.apply(pieces(5, 0, &[(1, 5, 1)]));
    assert_eq!(copy.to_message(), pieces(5, 0, &[(1, 5, 1)]));
}
