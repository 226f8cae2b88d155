//! Applies seeded random commands, many of them malformed, out of order or aimed at the wrong kind
//! of record. None may trip an assertion, and their results must stay as released versions compute
//! them.

mod generator;

use curve_types::crc32c;
use prost::Message;
use sha2::{Digest, Sha256};

use super::*;
use crate::testing::cases;
use generator::{Commands, Generator};

const COMMANDS_PER_SEED: usize = 600;

/// Passes each command with its reply and the resulting state to `observe`.
fn run(seed: u64, kinds: Commands, mut observe: impl FnMut(&log::Command, &log::Answer, &State)) {
    let mut generator = Generator::new(seed, kinds);
    let mut state = State::default();
    if !seed.is_multiple_of(8) {
        state = file_systems::with_file_system();
        apply(&mut state, Kind::RaiseFeatureLevel((seed % 3) as u32)).expect("raised");
    }
    for step in 0..COMMANDS_PER_SEED {
        let mut command = generator.command(&state);
        if step == COMMANDS_PER_SEED / 2 && state.cluster.is_some() {
            command = log::Command { kind: Some(Kind::RestoreCluster(state.to_copy())), ..command };
            command.request_id.clear();
            state = State::default();
            apply(&mut state, form()).expect("formed");
        }
        let answer = state.apply(command.clone());
        observe(&command, &answer, &state);
    }
}

#[test]
fn no_command_breaks_an_invariant() {
    for seed in 0..cases(4, 16) {
        run(seed, Commands::All, |command, _, state| {
            state.check_invariants();
            let reopened = State::decode(&state.encode()).expect("its own bytes");
            assert!(reopened == *state, "seed {seed}: a restart changes the result of {command:?}");
        });
    }
}

/// Replicas of two versions apply the same log during an upgrade. A change that alters this digest
/// needs a feature level. New commands and fields belong to `Commands::All`.
#[test]
fn replies_and_stored_bytes_do_not_change() {
    let mut digest = Sha256::new();
    for seed in 0..16 {
        run(seed, Commands::Pinned, |_, answer, state| {
            // Refusals are not cached, so their wording may differ between versions.
            match &answer.kind {
                Some(answer::Kind::Refused(refusal)) => digest.update(refusal.code.to_le_bytes()),
                _ => digest.update(answer.encode_to_vec()),
            }
            digest.update(crc32c(&[&state.encode()]).to_le_bytes());
        });
    }
    let digest: String = digest.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(digest, "2f2f0932513b481b");
}

#[test]
fn the_id_of_a_volume_is_not_given_to_another() {
    let mut state = with_volume();
    let snapshot = log::BeginSnapshot {
        volume_id: volume(7).to_wire(),
        name: "one".to_owned(),
        snapshot_id: volume(7).to_wire(),
    };
    let begin = Kind::BeginSnapshots(log::BeginSnapshots { snapshots: vec![snapshot] });
    for command in [create("other", 7, GIB), begin] {
        assert!(refusal(&mut state, command).1.contains("is in use"));
    }
}
