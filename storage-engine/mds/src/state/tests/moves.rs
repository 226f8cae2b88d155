//! Moves to other pools in the state.

use log::move_step::Kind as Step;

use super::*;
use crate::plan::moves::step_command;
use crate::testing::{Rng, cases};

/// A volume in the last round of its second move. Never regenerate it.
const FIXTURE: &[u8] = include_bytes!("../../../fixtures/state-3-move.bin");
const EMPTY: log::Empty = log::Empty {};

/// Volume 7 has 1 GiB in the pool `default`. The pool `local` is empty.
fn with_two_pools() -> State {
    let mut state = with_volume();
    apply(&mut state, Kind::RaiseFeatureLevel(3)).unwrap();
    let (name, allows_single_replica) = ("local".to_owned(), true);
    let pool = log::CreatePool { name, replicas: 1, allows_single_replica, ..Default::default() };
    apply(&mut state, Kind::CreatePool(pool)).unwrap();
    state
}

fn begin(of: u8, target: u8, pool: &str) -> log::BeginMove {
    let (volume_id, target_id) = (volume(of).to_wire(), volume(target).to_wire());
    log::BeginMove { volume_id, target_id, pool: pool.to_owned(), device: device(1).to_wire() }
}

fn round(snapshot: u8, seals: bool) -> Step {
    Step::BeginRound(log::BeginRound { snapshot_id: volume(snapshot).to_wire(), seals })
}

fn step(state: &mut State, step: Step) -> bool {
    let moving = state.volumes.get(&volume(7)).and_then(|volume| volume.moving);
    moving.is_some_and(|moving| apply(state, step_command(volume(7), moving, step)).is_ok())
}

fn snapshot(id: u8) -> Kind {
    let (volume_id, snapshot_id) = (volume(7).to_wire(), volume(id).to_wire());
    let snapshots = vec![log::BeginSnapshot { volume_id, name: format!("s{id}"), snapshot_id }];
    Kind::BeginSnapshots(log::BeginSnapshots { snapshots })
}

fn ready_snapshot(state: &mut State, id: u8) {
    apply(state, snapshot(id)).unwrap();
    apply(state, Kind::SnapshotsReady(log::VolumeIds { ids: ids_to_wire(&[volume(id)]) })).unwrap();
}

fn rollback(id: u8) -> Kind {
    let (volume_id, snapshot_id) = (volume(7).to_wire(), volume(id).to_wire());
    Kind::Rollback(log::Rollback { volume_id, snapshot_id, live_sessions: Vec::new() })
}

fn pool_of(state: &State, id: u8) -> &str {
    &state.pools[&state.volumes[&volume(id)].pool].name
}

fn moved_to_local() -> State {
    let mut state = with_two_pools();
    ready_snapshot(&mut state, 8);
    apply(&mut state, Kind::BeginMove(begin(7, 20, "local"))).unwrap();
    for next in [round(21, false), Step::EndRound(EMPTY), round(22, true), Step::EndRound(EMPTY)] {
        assert!(!step(&mut state, Step::Switch(EMPTY)), "before {next:?}");
        assert!(step(&mut state, next));
        assert_eq!(pool_of(&state, 7), "default");
    }
    assert!(step(&mut state, Step::Switch(EMPTY)));
    state
}

#[test]
fn only_the_switch_after_a_sealed_round_changes_the_pool_and_snapshots_stay() {
    let mut state = moved_to_local();
    assert_eq!([7, 8, 20].map(|id| pool_of(&state, id)), ["local", "default", "default"]);
    let [moved, old] = [7, 20].map(|id| &state.volumes[&volume(id)]);
    assert_eq!((moved.stored_as, moved.moves, moved.moving), (Some(volume(20)), 1, None));
    assert!(
        old.deleting && old.stored_as == Some(volume(7)) && !state.volumes[&volume(8)].deleting
    );
    let (_, message) = refusal(&mut state, rollback(8));
    assert!(message.contains("pool"), "{message}");
}

#[test]
fn a_cancelled_move_unseals_the_volume_and_frees_its_parts() {
    let mut state = with_two_pools();
    apply(&mut state, Kind::BeginMove(begin(7, 20, "local"))).unwrap();
    assert!(step(&mut state, round(21, true)) && step(&mut state, Step::Cancel(EMPTY)));
    let own = &state.volumes[&volume(7)];
    assert!(!own.seal.is_closed() && own.needs_fence() && own.moving.is_none());
    assert!([20, 21].iter().all(|id| state.volumes[&volume(*id)].deleting));
}

#[test]
fn a_clone_for_another_pool_is_created_with_its_move_or_not_at_all() {
    let mut state = with_two_pools();
    ready_snapshot(&mut state, 8);
    let clone = |pool| {
        let (volume_id, source_id) = (volume(9).to_wire(), volume(8).to_wire());
        let then_move = Some(Box::new(begin(9, 20, pool)));
        Kind::CreateVolume(log::CreateVolume {
            volume_id,
            name: "copy".into(),
            source_id,
            then_move,
            ..Default::default()
        })
    };
    assert_eq!(refusal(&mut state, clone("missing")).0, Reason::NotFound);
    assert!(state.volumes.by_name("copy").is_none());
    for _ in 0..2 {
        apply(&mut state, clone("local")).unwrap();
    }
    assert_eq!(
        (pool_of(&state, 9), pool_of(&state, 20), state.volumes.moving().count()),
        ("default", "local", 1)
    );
}

#[test]
fn the_fixture_with_a_move_is_read() {
    let mut expected = moved_to_local();
    apply(&mut expected, Kind::BeginMove(begin(7, 30, "default"))).unwrap();
    for next in [round(31, false), Step::EndRound(EMPTY), round(32, true), Step::NextChunk(5)] {
        assert!(step(&mut expected, next));
    }
    let change = Some(log::update_path::Change::BackedUpUnixMs(9));
    apply(
        &mut expected,
        Kind::UpdatePath(log::UpdatePath {
            volume_id: volume(7).to_wire(),
            path: String::new(),
            change,
        }),
    )
    .unwrap();
    assert_eq!(State::decode(FIXTURE).unwrap(), expected);
}

#[test]
fn no_order_of_commands_loses_a_part_of_a_move() {
    let mut moves = 0;
    for seed in 0..cases(8, 40) {
        let (mut state, mut rng) = (with_two_pools(), Rng(seed));
        for new in 20..=255 {
            let (id, any) = (volume(7).to_wire(), 20 + rng.below(u64::from(new) - 19) as u8);
            let size = GIB + (u64::from(new) << 20);
            let _ = match rng.below(24) {
                0 | 1 => apply(
                    &mut state,
                    Kind::BeginMove(begin(7, new, ["local", "default"][rng.below(2) as usize])),
                )
                .is_ok(),
                2..=6 => step(&mut state, round(new, rng.below(2) == 0)),
                7..=11 => step(&mut state, Step::EndRound(EMPTY)),
                12..=15 => step(&mut state, Step::Switch(EMPTY)),
                16 => step(
                    &mut state,
                    [Step::Unseal(EMPTY), Step::Cancel(EMPTY)][rng.below(2) as usize].clone(),
                ),
                17 => {
                    apply(&mut state, Kind::ResizeVolume(log::ResizeVolume { volume_id: id, size }))
                        .is_ok()
                }
                18 => apply(&mut state, snapshot(new)).is_ok(),
                19 => apply(&mut state, rollback(any)).is_ok(),
                20 => {
                    let volume_id = if new > 240 { id } else { volume(any).to_wire() };
                    apply(
                        &mut state,
                        Kind::DeleteVolume(log::DeleteVolume {
                            volume_id,
                            live_sessions: Vec::new(),
                        }),
                    )
                    .is_ok()
                }
                21 => apply(&mut state, Kind::DeletePool("local".to_owned())).is_ok(),
                _ => apply(&mut state, Kind::ForgetVolume(volume(any).to_wire())).is_ok(),
            };
            state.check_invariants();
            assert!(State::decode(&state.encode()).unwrap() == state, "seed {seed}");
        }
        moves += state.volumes.get(&volume(7)).map_or(0, |volume| volume.moves);
    }
    assert!(moves > 0);
}
