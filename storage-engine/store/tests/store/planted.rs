//! Checks that the crash tests detect planted bugs.

use std::process::Command;

use crate::rig::crashes::{Log, replay_lone_vote, run};
use curve_types::planted::{Bug, plant};

/// Enough for any interleaving of threads: each bug is usually found with one of the first five.
const SEEDS: u64 = 1000;

/// Set in the child process that runs this test alone.
const ALONE: &str = "CURVE_TEST_ALONE";

#[test]
fn planted_bugs_are_found() {
    // A planted bug affects the whole process, which `cargo test` shares with other tests.
    if std::env::var_os(ALONE).is_none() {
        let name = "planted::planted_bugs_are_found";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(ALONE, "1").output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}");
        return;
    }
    // These bugs are outside the store, or lose no data.
    let others = [
        Bug::IgnoreEpoch,
        Bug::IgnoreSeal,
        Bug::EmptySnapshot,
        Bug::ForgetDeletions,
        Bug::LeakBlocks,
        Bug::IgnoreReadIndex,
        Bug::EndlessFollowerReads,
        Bug::PurgeBehindSnapshot,
        Bug::KeepOldConfigurations,
    ];
    let bugs = Bug::OF_BLOCKS.iter().filter(|(_, bug)| !others.contains(bug));
    for (name, bug) in bugs {
        plant(Some(*bug));
        let is_found = |seed: &u64| std::panic::catch_unwind(|| crash_test(*bug, *seed)).is_err();
        let found = (0..SEEDS).find(is_found);
        let seed = found.unwrap_or_else(|| panic!("{name}: not within {SEEDS} seeds"));
        println!("{name} is found with seed {seed}");
        plant(None);
        crash_test(*bug, seed);
    }
}

/// Runs the crash test that has to find this bug.
fn crash_test(bug: Bug, seed: u64) {
    match bug {
        Bug::SkipVoteSync => replay_lone_vote(seed),
        _ => run(seed, 4, Log::OnDevice),
    }
}
