//! The ends of the devices' WALs in the state.

use super::*;

const FIXTURE: &[u8] = include_bytes!("../../../fixtures/state-2-wal-ends.bin");

fn record(state: &mut State, ends: &[(u8, u64)]) {
    let end =
        |(n, batch): &(u8, u64)| log::WalEnd { device_id: device(*n).to_wire(), batch: *batch };
    let ends = ends.iter().map(end).collect();
    apply(state, Kind::RecordWalEnds(log::WalEnds { ends })).expect("recorded");
}

#[test]
fn an_end_only_rises_and_goes_with_its_device() {
    let (mut state, _) = with_copyset();
    record(&mut state, &[(1, 70), (4, 40), (9, 90)]);
    record(&mut state, &[(1, 60), (4, 50)]);
    assert_eq!(*state.wal_ends, [(device(1), 70), (device(4), 50)].into());
    apply(&mut state, Kind::GiveUpDevice(device(4).to_wire())).expect("given up");
    apply(&mut state, Kind::ForgetDevice(device(4).to_wire())).expect("forgotten");
    assert_eq!(*state.wal_ends, [(device(1), 70)].into());
}

#[test]
fn the_ends_change_neither_the_version_nor_a_copy() {
    let (mut state, _) = with_copyset();
    let before = (state.version, state.to_copy());
    record(&mut state, &[(1, 70)]);
    assert_eq!((state.version, state.to_copy()), before);
}

#[test]
fn the_fixture_with_wal_ends_is_read() {
    let state = State::decode(FIXTURE).expect("a state");
    assert_eq!([1, 2, 3].map(|n| state.wal_ends.of(device(n))), [70, 1 << 40, 0]);
    assert_eq!(state.encode(), FIXTURE);
}
