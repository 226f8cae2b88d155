//! Restoring the state from a copy.

use super::*;

fn blank_mds() -> State {
    let mut state = State::default();
    let members =
        vec![log::MdsMember { name: "mds-0".to_owned(), device_id: device(90).to_wire() }];
    let cluster_id = ClusterId::from_bytes([5; 16]).to_wire();
    let form = log::FormCluster { cluster_id, name: "new".to_owned(), members };
    apply(&mut state, Kind::FormCluster(form)).expect("form");
    state
}

fn restore(copy: Bytes) -> State {
    let mut state = blank_mds();
    apply(&mut state, Kind::RestoreCluster(copy)).expect("restore");
    state
}

#[test]
fn ids_and_epochs_allocated_after_the_copy_are_not_reused() {
    let mut lost = with_volume();
    let attach = open(&lost, "node1");
    opened(&mut lost, attach);
    let copy = lost.to_copy();
    let mut last = log::OpenedSession::default();
    for _ in 0..100 {
        let attach = log::OpenSession { force: true, ..open(&lost, "node2") };
        last = opened(&mut lost, attach);
    }
    let mut state = restore(copy);
    assert_eq!(state.cluster, lost.cluster);
    assert_eq!(*state.members, BTreeMap::from([("mds-0".to_owned(), device(90))]));
    // Their members may have changed meanwhile.
    lost.copysets.values_mut().for_each(|copyset| copyset.first_members = false);
    assert_eq!((&*state.devices, &*state.copysets), (&*lost.devices, &*lost.copysets));
    let found = &state.volumes[&volume(7)];
    assert!(found.sessions.is_empty() && found.needs_fence());
    assert!(found.epoch > Epoch(last.epoch));
    let attach = open(&state, "node3");
    let first = opened(&mut state, attach);
    assert!(first.id > last.id && first.epoch > last.epoch);
    assert!(
        state.version > lost.version && state.devices.map_version() > lost.devices.map_version()
    );
    assert!(state.term_of_cluster(1) > lost.term_of_cluster(1000));
    assert!(
        state.copysets.may_have_missed(CopysetId(9))
            && !state.copysets.may_have_missed(CopysetId(8))
    );
    assert_eq!(State::decode(&state.encode()).expect("its own bytes"), state);
    // And once more.
    let again = restore(state.to_copy());
    assert!(again.volumes[&volume(7)].epoch > state.volumes[&volume(7)].epoch);
    assert!(again.term_of_cluster(1) > state.term_of_cluster(1000));
    assert!(again.copysets.may_have_missed(CopysetId(9)));
}

#[test]
fn a_pending_rollback_keeps_its_epoch_across_a_restore() {
    let mut lost = with_volume();
    let ids = || log::VolumeIds { ids: vec![volume(20).to_wire()] };
    let (volume_id, snapshot_id) = (volume(7).to_wire(), volume(20).to_wire());
    let snapshot = log::BeginSnapshot {
        volume_id: volume_id.clone(),
        name: "one".to_owned(),
        snapshot_id: snapshot_id.clone(),
    };
    let begin = log::BeginSnapshots { snapshots: vec![snapshot] };
    apply(&mut lost, Kind::BeginSnapshots(begin)).expect("begin");
    apply(&mut lost, Kind::SnapshotsReady(ids())).expect("ready");
    let (live_sessions, id) = (Vec::new(), volume_id.clone());
    let rollback = log::Rollback { volume_id: id, snapshot_id, live_sessions };
    apply(&mut lost, Kind::Rollback(rollback)).expect("roll back");
    let begun = lost.volumes[&volume(7)].epoch;
    let mut state = restore(restore(lost.to_copy()).to_copy());
    assert_eq!(state.volumes[&volume(7)].pending_restore(), Some((volume(20), begun)));
    let restored = |epoch: Epoch| {
        Kind::Restored(log::Restored { volume_id: volume_id.clone(), epoch: epoch.0 })
    };
    apply(&mut state, restored(begun)).expect("restored");
    let found = &state.volumes[&volume(7)];
    assert_eq!((found.restoring, found.fenced_epoch), (None, begun));
    assert!(found.needs_fence(), "of those who attached it since");
}

#[test]
fn only_an_empty_cluster_can_be_restored() {
    let copy = ready().to_copy();
    let mut state = blank_mds();
    let (reason, _) = refusal(&mut state, Kind::RestoreCluster(copy.slice(1..)));
    assert_eq!(reason, Reason::Invalid);
    refusal(&mut state, Kind::RestoreCluster(Bytes::new()));
    apply(&mut state, register("cs-9", device(9), true, None)).expect("register");
    let (reason, message) = refusal(&mut state, Kind::RestoreCluster(copy));
    assert_eq!(reason, Reason::Precondition);
    assert!(message.contains("0 volumes and 1 chunkservers of its own"), "{message}");
}
