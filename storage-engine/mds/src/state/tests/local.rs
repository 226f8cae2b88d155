//! Local volumes in the state.

use super::*;

const FIXTURE: &[u8] = include_bytes!("../../../fixtures/state-2-local.bin");

fn create_local(name: &str, n: u8, size: u64, on: u8) -> Kind {
    Kind::CreateVolume(log::CreateVolume {
        volume_id: volume(n).to_wire(),
        name: name.to_owned(),
        pool: "local".to_owned(),
        size,
        device: device(on).to_wire(),
        ..Default::default()
    })
}

/// Volume 7 takes 9 of the 9.5 GiB that are usable on device 1.
fn with_local_volume() -> State {
    let mut state = ready();
    apply(&mut state, Kind::RaiseFeatureLevel(2)).expect("raised");
    let mut pool = log::CreatePool { name: "local".to_owned(), replicas: 1, ..Default::default() };
    assert_eq!(refusal(&mut state, Kind::CreatePool(pool.clone())).0, Reason::Invalid);
    pool.allows_single_replica = true;
    apply(&mut state, Kind::CreatePool(pool)).expect("a pool");
    apply(&mut state, create_local("db", 7, 9 * GIB, 1)).expect("a volume");
    state
}

#[test]
fn a_local_volume_claims_room_on_its_own_disk_from_all_pools() {
    let mut state = with_local_volume();
    assert_eq!(refusal(&mut state, create_local("more", 8, GIB, 1)).0, Reason::Exhausted);
    assert_eq!(refusal(&mut state, create("replicated", 8, GIB)).0, Reason::Exhausted);
    apply(&mut state, create_local("more", 8, GIB, 2)).expect("another disk");
    apply(&mut state, create_local("db", 9, 9 * GIB, 3)).expect("a retry");
    assert_eq!(state.local_copysets().count(), 2);
    assert_ne!(state.volumes[&volume(7)].route(), state.volumes[&volume(8)].route());
}

#[test]
fn the_copyset_goes_with_the_last_of_its_volumes_and_snapshots() {
    let mut state = with_local_volume();
    let (volume_id, snapshot_id) = (volume(7).to_wire(), volume(8).to_wire());
    let snapshots = vec![log::BeginSnapshot { volume_id, name: "one".to_owned(), snapshot_id }];
    apply(&mut state, Kind::BeginSnapshots(log::BeginSnapshots { snapshots })).expect("begun");
    for (id, left) in [(volume(7), 1), (volume(8), 0)] {
        let delete = log::DeleteVolume { volume_id: id.to_wire(), live_sessions: Vec::new() };
        apply(&mut state, Kind::DeleteVolume(delete)).expect("deleted");
        apply(&mut state, Kind::ForgetVolume(id.to_wire())).expect("forgotten");
        assert_eq!(state.local_copysets().count(), left);
    }
}

#[test]
fn the_fixture_with_a_local_volume_is_read() {
    let state = State::decode(FIXTURE).expect("a state");
    let (id, copyset) = state.local_copysets().next().expect("a copyset");
    assert_eq!(copyset.voters, [device(1)]);
    assert_eq!(state.volumes[&volume(7)].local_copyset, Some(id));
    assert_eq!(state.encode(), FIXTURE);
}
