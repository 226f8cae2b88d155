//! Copies and files of a state, from their making to the restored state.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_api::proto::{MdsCopy, MdsCopyPiece, MdsCopyStamp};
use curve_types::{ClusterId, DeviceId, PoolId, VolumeId};
use prost::Message;

use super::*;
use crate::log::{self, WireId, answer, command::Kind};
use crate::plan::{Offer, Restoration};
use crate::state::{Snapshot, State, Volume, VolumeKind};
use crate::view::latest_copy::{COPY_INTERVAL, Copies};
use crate::view::{ClusterView, Member, SoftState};

const HOUR_MS: u64 = 3_600_000;
const NOW_MS: u64 = 100 * HOUR_MS;

fn is_applied(state: &mut State, kind: Kind) -> bool {
    let answer = state.apply(log::Command { kind: Some(kind), ..log::Command::default() });
    !matches!(answer.kind, Some(answer::Kind::Refused(_)))
}

fn formed(id: u8, level: u32) -> State {
    let mut state = State::default();
    let cluster_id = ClusterId::from_bytes([id; 16]).to_wire();
    let form = log::FormCluster { cluster_id, name: "demo".to_owned(), members: Vec::new() };
    assert!(is_applied(&mut state, Kind::FormCluster(form)));
    state.feature_level = level;
    state
}

/// Cluster 1, with 14 snapshots of each volume, and names as CSI chooses them.
pub fn cluster_of(volumes: usize, level: u32) -> State {
    let mut state = formed(1, level);
    let record = |name, kind| Volume::empty(name, kind, PoolId(1), 10 << 30, 1_790_000_000_000);
    for _ in 0..volumes {
        let (volume, volume_name) = (VolumeId::random(), format!("pvc-{}", VolumeId::random()));
        for _ in 0..14 {
            let name = format!("snapshot-{}", VolumeId::random());
            let full_name = format!("{volume_name}@{name}");
            let snapshot = Snapshot {
                limits: None,
                volume,
                volume_name: volume_name.clone(),
                name,
                ready: true,
                is_of_file_data: false,
            };
            state
                .volumes
                .insert(VolumeId::random(), record(full_name, VolumeKind::Snapshot(snapshot)));
        }
        state.volumes.insert(volume, record(volume_name, VolumeKind::Block { source: None }));
    }
    state
}

fn copy_of(state: &State, previous: Option<&StateCopy>) -> StateCopy {
    StateCopy::new(Encoded::of(state, NOW_MS - HOUR_MS), previous)
}

pub fn file_of(state: &State) -> StateFile {
    Encoded::of(state, NOW_MS - HOUR_MS).into_file().expect("small enough")
}

fn announcement(version: u64, made_unix_ms: u64) -> MdsCopy {
    MdsCopy { newest: Some(MdsCopyStamp { version, made_unix_ms }), ..MdsCopy::default() }
}

/// What a new MDS group sees after one chunkserver of cluster 1 has offered each of `copies`.
fn offer(copies: &[Option<MdsCopy>]) -> Offer {
    let (state, mut soft_state, now) = (formed(2, 0), SoftState::default(), Duration::ZERO);
    for (number, copy) in copies.iter().enumerate() {
        let (name, cluster) = (format!("cs-{number}"), ClusterId::from_bytes([1; 16]));
        let device_id = DeviceId::from_bytes([number as u8 + 1; 16]).to_wire();
        let device = log::DeviceInfo { device_id, name, ..log::DeviceInfo::default() };
        soft_state.foreign_servers.on_refused(device, cluster, copy.clone(), now);
    }
    let (state, soft_state) = (&state, &soft_state);
    Offer::of(ClusterView { state, soft_state, now, now_unix_ms: NOW_MS, out_after: now })
        .expect("an offer")
}

/// Applies the commands on a replica that restarts from a checkpoint before each.
fn restored(plan: Result<Restoration, String>) -> State {
    let mut state = formed(2, 0);
    for command in plan.expect("a plan").commands {
        let entry = log::Command { kind: Some(command.clone()), ..Default::default() };
        assert!(entry.encoded_len() <= LogEntry::BYTES_MAX);
        state = State::decode(&state.encode()).expect("a checkpoint");
        assert!(is_applied(&mut state, command));
    }
    state
}

#[track_caller]
fn expect_refusal(plan: Result<Restoration, String>, reason: &str) {
    let refusal = plan.err().expect("a refusal");
    assert!(refusal.contains(reason), "{refusal}");
}

fn sizes(state: &State) -> Vec<(&VolumeId, &String, u64)> {
    state.volumes.iter().map(|(id, volume)| (id, &volume.name, volume.size)).collect()
}

/// Merges as a chunkserver does.
fn merge(stored: MdsCopy, update: MdsCopy) -> MdsCopy {
    assert_eq!(update.base_version, stored.version);
    let all = stored.pieces.into_iter().chain(update.pieces.iter().cloned());
    let by_number = BTreeMap::from_iter(all.map(|piece| (piece.number, piece)));
    let pieces: Vec<MdsCopyPiece> =
        by_number.into_values().filter(|it| !it.data.is_empty()).collect();
    MdsCopy { pieces, base_version: 0, ..update }
}

#[test]
fn a_large_state_is_copied_by_its_changes_and_restored() {
    let volumes = crate::testing::size(200, 5000);
    let mut state = cluster_of(volumes, 2);
    let first = copy_of(&state, None);
    assert_eq!(first.size_problem(), None);
    let stored = first.update_from(0);
    let for_75_000_records = |len: usize| len / volumes * 5000;
    assert!(for_75_000_records(state.encode().len()) <= STATE_BYTES_MAX);
    assert!(for_75_000_records(stored.encoded_len()) <= pieces::COMPRESSED_BYTES_MAX);

    let first_id = *state.volumes.keys().next().expect("a volume");
    let last_id = *state.volumes.keys().next_back().expect("a volume");
    state.volumes.remove(first_id);
    state.volumes.get_mut(&last_id).expect("a volume").size *= 2;
    state.version += 2;
    let began = Instant::now();
    let encoded = Encoded::of(&state, NOW_MS);
    let locked = began.elapsed();
    let second = StateCopy::new(encoded, Some(&first));
    let (whole, update) = (began.elapsed(), second.update_from(stored.version));
    let lens = [state.encode().len(), stored.encoded_len(), update.encoded_len()];
    println!("state, copy and update: {lens:?} bytes; {whole:?}, of which locked {locked:?}");
    assert!(update.pieces.len() == 3 && update.encoded_len() < 16 << 10);

    let offer = offer(&[Some(merge(stored, update))]);
    assert!(sizes(&restored(offer.plan(None, false, &[]))) == sizes(&state));
    let file = StateFile::decode(&file_of(&state).encode()).expect("intact");
    assert!(sizes(&restored(offer.plan(Some(&file), false, &[]))) == sizes(&state));
}

#[test]
fn an_update_is_relative_only_to_a_copy_that_this_leader_made() {
    let mut state = cluster_of(1, 2);
    state.version = 10;
    let first = copy_of(&state, None);
    state.volumes = Default::default();
    state.version = 20;
    let second = copy_of(&state, Some(&first));
    state.version = 30;
    let third = copy_of(&state, Some(&second));
    assert_eq!(third.update_from(20).pieces.len(), 1);
    assert_eq!(merge(first.update_from(0), third.update_from(10)), third.update_from(0));
    assert_eq!(third.update_from(15), third.update_from(0));
}

#[test]
fn the_plain_copy_of_an_old_state_is_restored_at_the_floor() {
    let mut old = crate::state::tests::file_systems::with_file_system();
    old.cluster = formed(1, 0).cluster;
    let copy = MdsCopy { version: old.version, state: old.to_copy(), ..MdsCopy::default() };
    let state = restored(offer(&[Some(copy)]).plan(None, true, &[]));
    assert_eq!(sizes(&state), sizes(&old));
    let formats = state.volumes.values().filter_map(|it| Some(it.file_system()?.format));
    assert_eq!((old.feature_level, state.feature_level, formats.collect()), (0, 2, vec![1]));
}

#[test]
fn a_copy_is_made_only_after_a_change_and_an_interval() {
    let (state, mut copies) = (formed(1, 2), Copies::default());
    assert!(copies.begin(state.version, COPY_INTERVAL));
    assert!(!copies.begin(state.version + 1, 9 * COPY_INTERVAL), "one at a time");
    copies.on_made(copy_of(&state, None));
    assert!(!copies.begin(state.version + 1, COPY_INTERVAL));
    assert!(!copies.begin(state.version, 2 * COPY_INTERVAL));
    assert!(copies.begin(state.version + 1, 2 * COPY_INTERVAL));
}

#[test]
fn a_stale_copy_or_file_needs_consent() {
    let mut state = cluster_of(1, 2);
    let (copy, file) = (Some(copy_of(&state, None).update_from(0)), file_of(&state));
    state.version += 1;
    let just_after = Some(announcement(state.version, NOW_MS - HOUR_MS + 5000));
    let long_after = Some(announcement(state.version, NOW_MS));
    let newer = Some(copy_of(&state, None).update_from(0));
    for (copies, file, refusal) in [
        ([copy.clone(), just_after.clone()], None, None),
        ([None, just_after], Some(&file), None),
        ([copy.clone(), None], Some(&file), None),
        ([copy, long_after.clone()], None, Some("still changing 01:00:00 later")),
        ([None, long_after], Some(&file), Some("still changing 01:00:00 later")),
        ([None, newer], Some(&file), Some("restore without --from")),
        ([None, None], Some(&file), Some("of 01:00:00 ago may be stale")),
    ] {
        let offer = offer(&copies);
        match refusal {
            Some(reason) => expect_refusal(offer.plan(file, false, &[]), reason),
            None => assert!(offer.plan(file, false, &[]).is_ok()),
        }
        assert_eq!(sizes(&restored(offer.plan(file, true, &[]))), sizes(&state));
    }
}

#[test]
fn a_device_that_joined_after_the_save_keeps_its_replicas() {
    let mut state = restored(offer(&[None]).plan(Some(&file_of(&cluster_of(1, 2))), true, &[]));
    let register = |id: u8| {
        let (name, host) = (format!("cs-{}", id - 1), "host".to_owned());
        let device_id = DeviceId::from_bytes([id; 16]).to_wire();
        let info = Some(log::DeviceInfo { device_id, name, host, ..Default::default() });
        let cluster_id = ClusterId::from_bytes([1; 16]).to_wire();
        Kind::RegisterDevice(log::RegisterDevice { info, blank: false, cluster_id })
    };
    assert!(is_applied(&mut state, register(1)));
    assert!(!is_applied(&mut state, register(2)), "it was not waiting");
}

#[test]
fn a_file_from_before_an_earlier_restore_reuses_no_term_or_epoch() {
    let file = file_of(&cluster_of(1, 2));
    let first = restored(offer(&[None]).plan(Some(&file), true, &[]));
    let heard = offer(&[Some(announcement(first.version - 100, NOW_MS))]);
    let second = restored(heard.plan(Some(&file), true, &[]));
    assert!(second.version > first.version + 1000);
    assert!(second.term_of_cluster(1) > first.term_of_cluster(1000));
    assert!(second.volumes.iter().all(|(id, volume)| volume.epoch > first.volumes[id].epoch));
    let absurd = offer(&[Some(announcement(u64::MAX, NOW_MS))]);
    expect_refusal(absurd.plan(Some(&file), true, &[]), "too old to be restored");
}

#[test]
fn a_state_of_another_cluster_or_a_newer_level_is_refused() {
    let offer = offer(&[None]);
    expect_refusal(
        offer.plan(Some(&file_of(&formed(3, 2))), true, &[]),
        "(cs-0) belong to cluster",
    );
    assert_eq!(file_of(&formed(3, 2)).cluster(), Some(ClusterId::from_bytes([3; 16])));
    expect_refusal(offer.plan(Some(&file_of(&formed(1, 9))), true, &[]), "run a newer Curve");
    let build = Some(crate::testing::released());
    let (name, device) = ("mds-1".to_owned(), DeviceId::random());
    let old = Member {
        name,
        device,
        up: true,
        leader: false,
        build,
        hold: None,
        encryption: None,
        growth: None,
    };
    expect_refusal(offer.plan(Some(&file_of(&formed(1, 3))), true, &[old]), "upgrade mds-1");
}

#[test]
fn an_interrupted_restore_starts_over_and_parts_of_two_do_not_mix() {
    let parts = || {
        let plan = offer(&[None]).plan(Some(&file_of(&cluster_of(900, 2))), true, &[]);
        let commands = plan.expect("a plan").commands;
        assert_eq!(commands.len(), 2);
        [commands[0].clone(), commands[1].clone()]
    };
    let ([first, last], [other, _]) = (parts(), parts());
    let mut state = formed(2, 0);
    assert!(!is_applied(&mut state, last.clone()));
    assert!(is_applied(&mut state, other));
    assert!(!is_applied(&mut state, last.clone()));
    assert!(is_applied(&mut state, first));
    state = State::decode(&state.encode()).expect("a checkpoint");
    assert!(is_applied(&mut state, last));
    assert_eq!(state.volumes.len(), 900 * 15);
}

#[test]
fn every_kind_of_damage_to_a_file_is_named() {
    let file = file_of(&cluster_of(1, 2)).encode();
    for len in 0..file.len() {
        assert_eq!(StateFile::decode(&file.slice(..len)), Err(StateFileError::Truncated(len)));
    }
    let flipped = |at: usize| {
        let mut file = file.to_vec();
        file[at] ^= 2;
        StateFile::decode(&file.into())
    };
    assert!((0..file.len()).all(|at| flipped(at).is_err()));
    assert_eq!(flipped(0), Err(StateFileError::Foreign));
    assert_eq!(flipped(8), Err(StateFileError::Newer(3)));
    assert_eq!(flipped(40), Err(StateFileError::Corrupt));
    let longer = [&file[..], b"\n"].concat().into();
    assert_eq!(StateFile::decode(&longer), Err(StateFileError::Corrupt));
}

/// The fixture was encoded from `FORMAT.md`.
#[test]
fn a_file_of_format_1_restores() {
    let file = StateFile::decode(&Bytes::from_static(include_bytes!("../../fixtures/saved-1.bin")));
    let file = file.expect("intact");
    assert_eq!(file.made_unix_ms, 1_790_000_000_000);
    let state = restored(offer(&[None]).plan(Some(&file), true, &[]));
    assert_eq!(state.volumes.by_name("data").map(|(_, volume)| volume.size), Some(1 << 30));
}
