//! Golden test of the hash record. `batch_hashes.txt` has a device whose last batch has an inline and
//! two placed payloads, and no mark after it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{CopysetId, DeviceId};

use crate::tests::format_0::{content, disk_of, format_options, text_of};
use crate::{LogEntry, LogPosition, SimDisk, Store, StoreOptions, format_small, unmarked_payloads};

/// In the form of `format_0.txt`. Never change the file once its format is released.
const BYTES: &str = include_str!("batch_hashes.txt");

fn entries() -> Vec<LogEntry> {
    let payloads = [[content(1), content(2)].concat(), b"inline".to_vec(), content(3)];
    let entry = |(index, payload): (u64, Vec<u8>)| LogEntry {
        position: LogPosition { term: 3, node: DeviceId::from_bytes([0x99; 16]), index },
        kind: 1,
        header: Bytes::from_static(b"header"),
        payload: Bytes::from(payload).into(),
    };
    (0..).zip(payloads).map(entry).collect()
}

#[test]
fn a_store_writes_the_released_bytes() {
    let disk = Arc::new(SimDisk::new(format_options().size));
    format_small(&*disk, &format_options(), 1 << 20, u64::MAX).expect("format");
    let idle_mark_after = Duration::from_secs(3600);
    let options = StoreOptions { idle_mark_after, prezero: false, ..StoreOptions::default() };
    let (store, _) = Store::open(disk.clone(), options).expect("open");
    let core = store.core();
    core.await_done(|done| drop(store.create_group(CopysetId(1), done))).expect("create");
    let group = store.group(CopysetId(1)).expect("created");
    core.await_done(|done| group.append(entries(), done).expect("append")).expect("durable");
    let text = text_of(&disk);
    assert!(text == BYTES, "the bytes differ from src/tests/batch_hashes.txt:\n{text}");
}

#[test]
fn the_payloads_of_a_released_batch_match_its_hash() {
    let disk = disk_of(BYTES, format_options().size);
    assert_eq!(unmarked_payloads(disk.clone()).expect("a WAL").len(), 3);
    let (_store, found) = Store::open(disk, StoreOptions::default()).expect("open");
    assert_eq!(found[0].group.entries(0..9, usize::MAX).expect("read"), entries());
}
