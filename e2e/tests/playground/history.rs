//! Linearizability of namespace operations. Two mounts make random calls on a few names while
//! metaservers are killed and mounts are stopped. The first tests check the checker itself.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::history::{Answer, Call, Name, Operation, check};
use curve_e2e::length::short_or_long;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::random::Random;
use curve_e2e::wait;
use curve_types::Ino;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::libc;

const FILE_SYSTEM: &str = "models";
const DIRECTORIES: [&str; 2] = ["a", "b"];
/// Few names, so that calls conflict.
const NAMES: [Name; 4] = ["a/one", "a/other", "b/one", "b/other"];
/// Total for both mounts.
const WORKERS: usize = 6;
/// Of each worker in a round.
const CALLS: usize = 100;
/// Rounds continue until every kind of call has succeeded this often.
const SUCCESSES: usize = 30;

/// Whether the calls, given with start and end times in milliseconds, are linearizable.
fn is_explained(calls: &[(u64, u64, Call, Answer)]) -> bool {
    let start = Instant::now();
    let operation = |&(began, ended, call, answer): &(u64, u64, Call, Answer)| {
        let [began, ended] = [began, ended].map(|at| start + Duration::from_millis(at));
        Operation { mount: 0, call, answer, began, ended }
    };
    let history: Vec<Operation> = calls.iter().map(operation).collect();
    check(&history).is_ok()
}

#[test]
fn linearizable_histories_are_accepted() {
    use Answer::{Done, Exists, Inode, Missing, Unknown};
    use Call::{Create, Link, LookUp, Rename, RenameNoReplace, Unlink};
    let one_after_the_other = [
        (0, 1, Create("a"), Inode(1)),
        (2, 3, Create("a"), Exists),
        (4, 5, Link("a", "b"), Done),
        // A rename between two links to one file keeps both.
        (6, 7, Rename("a", "b"), Done),
        (8, 9, LookUp("a"), Inode(1)),
        (10, 11, RenameNoReplace("a", "b"), Exists),
        (12, 13, Unlink("a"), Done),
        (14, 15, RenameNoReplace("b", "a"), Done),
        (16, 17, LookUp("b"), Missing),
    ];
    assert!(is_explained(&one_after_the_other));
    let seen_while_it_is_removed = [
        (0, 1, Create("a"), Inode(1)),
        (2, 9, Unlink("a"), Done),
        (3, 4, LookUp("a"), Inode(1)),
        (5, 6, LookUp("a"), Missing),
    ];
    assert!(is_explained(&seen_while_it_is_removed));
    let renamed_by_two_kernels_at_once = [
        (0, 1, Create("a"), Inode(1)),
        (2, 5, Rename("a", "b"), Done),
        (3, 6, Rename("a", "b"), Done),
    ];
    assert!(is_explained(&renamed_by_two_kernels_at_once));
    let done_after_an_error = [
        (0, 1, Create("a"), Unknown),
        (2, 3, Unlink("a"), Unknown),
        (4, 5, LookUp("a"), Missing),
        (6, 7, LookUp("a"), Inode(1)),
        (8, 9, LookUp("a"), Missing),
    ];
    assert!(is_explained(&done_after_an_error));
}

#[test]
fn non_linearizable_histories_are_rejected() {
    use Answer::{Done, Inode, Missing};
    use Call::{Create, LookUp, Rename, Unlink};
    let seen_after_it_was_removed =
        [(0, 1, Create("a"), Inode(1)), (2, 3, Unlink("a"), Done), (4, 5, LookUp("a"), Inode(1))];
    assert!(!is_explained(&seen_after_it_was_removed));
    let seen_again_while_it_is_removed = [
        (0, 1, Create("a"), Inode(1)),
        (2, 9, Unlink("a"), Done),
        (3, 4, LookUp("a"), Missing),
        (5, 6, LookUp("a"), Inode(1)),
    ];
    assert!(!is_explained(&seen_again_while_it_is_removed));
    let created_twice = [(0, 3, Create("a"), Inode(1)), (1, 2, Create("a"), Inode(2))];
    assert!(!is_explained(&created_twice));
    let lost_by_a_rename = [
        (0, 1, Create("a"), Inode(1)),
        (2, 3, Rename("a", "b"), Done),
        (4, 5, LookUp("b"), Missing),
    ];
    assert!(!is_explained(&lost_by_a_rename));
    let not_replaced = [
        (0, 1, Create("a"), Inode(1)),
        (2, 3, Create("b"), Inode(2)),
        (4, 5, Rename("a", "b"), Done),
        (6, 7, LookUp("b"), Inode(2)),
    ];
    assert!(!is_explained(&not_replaced));
}

/// Models a stopped mount: each long call may have resolved any file that existed while it ran.
#[test]
fn long_running_calls_do_not_blow_up_the_search() {
    use Answer::{Done, Inode, Missing};
    use Call::{Create, Link, LookUp, Rename, Unlink};
    let (mut calls, cycles) = (Vec::new(), 500);
    for inode in 0..cycles {
        let one_after_the_other = [
            (Create("a"), Inode(inode)),
            (LookUp("b"), Missing),
            (LookUp("c"), Missing),
            (LookUp("d"), Missing),
            (Unlink("a"), Done),
        ];
        for (at, (call, answer)) in (1 + inode * 10..).step_by(2).zip(one_after_the_other) {
            calls.push((at, at + 1, call, answer));
        }
    }
    let end = 1 + cycles * 10;
    calls.extend([
        (end, end + 1, Create("a"), Inode(cycles)),
        (0, end + 2, Link("a", "b"), Done),
        (0, end + 2, Link("a", "c"), Done),
        (0, end + 2, Rename("a", "d"), Done),
        (end + 3, end + 4, LookUp("b"), Inode(cycles)),
    ]);
    assert!(is_explained(&calls));
}

#[test]
fn one_order_linearizes_calls_of_two_mounts_while_metaservers_die() -> Result<()> {
    let directory = Directory::create("history")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", FILE_SYSTEM])?;
    let mount = |at| Mount::new(&playground, FILE_SYSTEM, directory.path.join(at));
    let mounts = [mount("one")?, mount("other")?];
    for name in DIRECTORIES {
        fs::create_dir(mounts[0].at.join(name))?;
    }

    let partition =
        |name| fs::metadata(mounts[0].at.join(name)).map(|found| Ino(found.ino()).partition());
    ensure!(
        partition(DIRECTORIES[0])? != partition(DIRECTORIES[1])?,
        "both directories are in one partition"
    );

    // Three rounds are sure to kill each leader.
    let rounds = short_or_long(3, 24);
    let mut history = Vec::new();
    for round in 0.. {
        history.extend(play_round(&playground, &mounts, round)?);
        ensure!(
            history.iter().all(|operation| operation.answer != Answer::Unknown),
            "a call failed with an unexpected error, printed above"
        );
        check(&history)?;
        let successes = successes(&history);
        println!("of {} calls: {successes:?}", history.len());
        if round + 1 >= rounds && successes.iter().all(|(_, count)| *count >= SUCCESSES) {
            break;
        }
        ensure!(round < 10 * rounds, "a kind of call keeps failing");
    }

    playground.curve(&["fs", "check", FILE_SYSTEM])?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Kills a metaserver during the calls. Then stops one mount until the workers of the other have
/// finished, which they can only once its leases have expired.
fn play_round(
    playground: &Playground,
    mounts: &[Mount; 2],
    round: usize,
) -> Result<Vec<Operation>> {
    let calls = AtomicUsize::new(0);
    let wait_for_calls = |count| {
        wait::until("calls", || {
            let made = calls.load(Ordering::Relaxed);
            (made >= count).then_some(()).ok_or(format!("{made} calls"))
        })
    };
    let history = thread::scope(|scope| {
        let start = |number: usize| {
            let mount = (number + round) % 2;
            let random = Random((1 + round * WORKERS + number) as u64);
            let (at, calls) = (&mounts[mount].at, &calls);
            scope.spawn(move || work(mount, at, random, calls))
        };
        let stopped = Vec::from_iter((0..WORKERS).step_by(2).map(start));
        let running = Vec::from_iter((1..WORKERS).step_by(2).map(start));
        wait_for_calls(WORKERS * CALLS / 10)?;
        playground.kill_child(&format!("metaserver-{}", round % 3))?;
        wait_for_calls(WORKERS * CALLS / 2)?;
        let frozen = Frozen::new(mounts[round % 2].pid())?;
        let join = |worker: ScopedJoinHandle<'_, Vec<_>>| worker.join().expect("no panic");
        let mut history = Vec::from_iter(running.into_iter().flat_map(join));
        drop(frozen);
        history.extend(stopped.into_iter().flat_map(join));
        anyhow::Ok(history)
    })?;
    playground.wait_healthy()?;
    Ok(history)
}

fn work(mount: usize, at: &Path, mut random: Random, calls: &AtomicUsize) -> Vec<Operation> {
    let make_call = |_| {
        let (call, began) = (choose(&mut random), Instant::now());
        let answer = carry_out(call, at);
        calls.fetch_add(1, Ordering::Relaxed);
        Operation { mount, call, answer, began, ended: Instant::now() }
    };
    (0..CALLS).map(make_call).collect()
}

/// Adds and removes names at about the same rate, so that half of the names exist.
fn choose(random: &mut Random) -> Call {
    let count = NAMES.len() as u64;
    let first = random.below(count);
    let second = first + 1 + random.below(count - 1);
    let [from, to] = [first, second].map(|number| NAMES[(number % count) as usize]);
    match random.below(8) {
        0 => Call::Create(from),
        1 => Call::Unlink(from),
        2 => Call::Rename(from, to),
        3 => Call::RenameNoReplace(from, to),
        4 => Call::Link(from, to),
        _ => Call::LookUp(from),
    }
}

fn carry_out(call: Call, at: &Path) -> Answer {
    let found = |metadata: Metadata| Answer::Inode(metadata.ino());
    let done = |()| Answer::Done;
    let answer = match call {
        Call::LookUp(name) => fs::symlink_metadata(at.join(name)).map(found),
        Call::Create(name) => {
            File::create_new(at.join(name)).and_then(|file| file.metadata()).map(found)
        }
        Call::Unlink(name) => fs::remove_file(at.join(name)).map(done),
        Call::Rename(from, to) => fs::rename(at.join(from), at.join(to)).map(done),
        Call::RenameNoReplace(from, to) => {
            let flags = RenameFlags::RENAME_NOREPLACE;
            let renamed = renameat2(AT_FDCWD, &at.join(from), AT_FDCWD, &at.join(to), flags);
            renamed.map(done).map_err(io::Error::from)
        }
        Call::Link(from, to) => fs::hard_link(at.join(from), at.join(to)).map(done),
    };
    answer.unwrap_or_else(|error| match error.raw_os_error() {
        Some(libc::ENOENT) => Answer::Missing,
        Some(libc::EEXIST) => Answer::Exists,
        _ => {
            println!("{call:?} in {}: {error}", at.display());
            Answer::Unknown
        }
    })
}

/// The number of successful calls of each kind.
fn successes(history: &[Operation]) -> [(&'static str, usize); 6] {
    let count = |is_kind: fn(Call) -> bool| {
        let done = history.iter().filter(|o| matches!(o.answer, Answer::Inode(_) | Answer::Done));
        done.filter(|operation| is_kind(operation.call)).count()
    };
    [
        ("look up", count(|call| matches!(call, Call::LookUp(_)))),
        ("create", count(|call| matches!(call, Call::Create(_)))),
        ("unlink", count(|call| matches!(call, Call::Unlink(_)))),
        ("rename", count(|call| matches!(call, Call::Rename(..)))),
        ("rename without replacing", count(|call| matches!(call, Call::RenameNoReplace(..)))),
        ("link", count(|call| matches!(call, Call::Link(..)))),
    ]
}
