//! Checks that the simulator detects each planted bug within a few seeds.

use std::process::Command;

use curve_types::planted::Bug;

/// Most bugs show with the first seed, but only about one in thirteen reads from a follower that
/// has missed a fence.
const SEEDS: u64 = 48;
/// This bug needs a local volume, which three seeds in sixteen have. One in eight of those finds it.
const LOCAL_BUG: &str = "keep-old-configurations";
const LOCAL_SEEDS: u64 = 400;
/// Violations that count as a detection: a broken invariant, or a device missing data that its WAL
/// marks show as acknowledged. A slow cluster or a panicking task does not count.
const FINDINGS: [&str; 9] = [
    "linearizability: ",
    "fencing: ",
    "promises: ",
    "leaders: ",
    "equal replicas: ",
    "snapshots: ",
    "space: ",
    "progress: ",
    "it was acknowledged",
];

/// How the simulation of a file system reports each of its bugs.
const FILE_FINDINGS: [(&str, &[&str]); 10] = [
    ("unmount-before-write-back", &["unmount: "]),
    ("discard-writes-in-outage", &["Input/output error", "unavailable", "S3"]),
    ("repeat-resent-append", &["is repeated", "model: "]),
    ("forget-open-orphans", &["Stale file handle"]),
    ("skip-invalidation", &["model: "]),
    ("copy-without-refcount", &["model: ", "blocks: ", "is freed twice"]),
    ("leak-file-blocks", &["space: "]),
    ("keep-orphan-quota", &["quota: "]),
    ("break-locks-by-wall-clock", &["has the lock too", "fencing: ", "Stale file handle"]),
    ("return-before-upload", &["a closed file has", "model: "]),
];
/// Some of these bugs need a combination of features and faults that few seeds have.
const FILE_SEEDS: u64 = 200;

/// The failed assertions and the report of one seed.
fn run(seed: u64, has_files: bool, bug: Option<&str>) -> String {
    let run = Command::new(env!("CARGO_BIN_EXE_curve-sim"))
        .args(["--seed", &seed.to_string()])
        .args(has_files.then_some("--files"))
        .args(bug.map(|name| format!("--bug={name}")))
        .output()
        .expect("run the simulator");
    let report = String::from_utf8_lossy(&run.stdout);
    let report = format!("{}{}", String::from_utf8_lossy(&run.stderr), report.trim());
    assert!(report.contains("violations"), "{report}");
    report
}

fn assert_found(name: &str) {
    let of_files = FILE_FINDINGS.iter().find(|(bug, _)| *bug == name);
    let has_files = of_files.is_some();
    let (seeds, findings) = of_files.map_or((SEEDS, &FINDINGS[..]), |(_, own)| (FILE_SEEDS, own));
    let seeds = if name == LOCAL_BUG { LOCAL_SEEDS } else { seeds };
    let is_suited = |seed: &u64| name != LOCAL_BUG || seed % 16 >= 13;
    let found = (1..=seeds).filter(is_suited).find_map(|seed| {
        let report = run(seed, has_files, Some(name));
        findings.iter().any(|finding| report.contains(finding)).then_some((seed, report))
    });
    let (seed, report) = found.unwrap_or_else(|| panic!("{name}: not within {seeds} seeds"));
    println!("{name} is found with seed {seed}: {report}");
    let sound = run(seed, has_files, None);
    assert!(sound.ends_with("\"violations\":[]}"), "without a bug: {sound}");
}

#[test]
fn a_planted_bug_is_found() {
    assert_found("acknowledge-before-sync");
}

#[test]
fn a_planted_bug_of_a_file_system_is_found() {
    assert_found("skip-invalidation");
}

#[test]
#[ignore = "long"]
fn every_planted_bug_of_a_file_system_is_found() {
    Bug::OF_FILES.iter().for_each(|(name, _)| assert_found(name));
}

#[test]
#[ignore = "long"]
fn every_planted_bug_is_found() {
    // A run writes too little to reuse a freed block; the store's crash tests cover that bug.
    let bugs = Bug::OF_BLOCKS.iter().filter(|(_, bug)| *bug != Bug::ReuseBlockBeforeCheckpoint);
    bugs.for_each(|(name, _)| assert_found(name));
}
