//! File locks conflict as in Linux, and can be broken once their owner is gone.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::{Expired, KeepLocks, LockFile, Mutation, mutation::Kind};
use curve_metaserver::{
    ABANDONED_LOCK_TIMEOUT_NS, Errno, LOCK_TIMEOUT_NS, conflicting_lock, try_set,
};
use curve_types::Ino;
use proptest::prelude::*;

use crate::tree::memory::{Memory, refusal};

const LEN: u64 = 12;

/// For each (session, owner) and byte: whether it is locked, and whether exclusively.
type Model = BTreeMap<(u64, u64), [Option<bool>; LEN as usize]>;

#[derive(Clone, Debug)]
struct Step {
    session: u64,
    owner: u64,
    range: std::ops::RangeInclusive<u64>,
    exclusive: bool,
    release: bool,
}

fn step() -> impl Strategy<Value = Step> {
    let range = (0..LEN, 0..LEN).prop_map(|(a, b)| a.min(b)..=a.max(b));
    (1u64..3, 1u64..3, range, any::<bool>(), prop::bool::weighted(0.3)).prop_map(
        |(session, owner, range, exclusive, release)| Step {
            session,
            owner,
            range,
            exclusive,
            release,
        },
    )
}

fn conflicts(model: &Model, step: &Step) -> bool {
    let others = model.iter().filter(|(owner, _)| **owner != (step.session, step.owner));
    let mut held = others.flat_map(|(_, bytes)| step.range.clone().map(|at| bytes[at as usize]));
    held.any(|held| held.is_some_and(|exclusive| exclusive || step.exclusive))
}

fn request(ino: Ino, step: &Step) -> LockFile {
    let Step { owner, exclusive, release, .. } = *step;
    let (first, last) = (*step.range.start(), *step.range.end());
    LockFile { ino: ino.0, owner, first, last, exclusive, release, ..LockFile::default() }
}

proptest! {
    #[test]
    fn ranges_exclude_each_other_byte_by_byte(steps in prop::collection::vec(step(), 1..60)) {
        let mut memory = Memory::new();
        let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
        let mut model = Model::new();
        for step in &steps {
            memory.session = step.session;
            let in_the_way = conflicts(&model, step);
            let found = conflicting_lock(&memory, &request(ino, step), |_| Duration::ZERO);
            prop_assert_eq!(refusal(found).expect("look").is_some(), in_the_way);
            let done = memory.change(Kind::Lock(request(ino, step))).map(|_| ());
            if in_the_way && !step.release {
                prop_assert_eq!(done, Err(Errno::EAGAIN));
                continue;
            }
            prop_assert_eq!(done, Ok(()));
            let held = model.entry((step.session, step.owner)).or_default();
            for at in step.range.clone() {
                held[at as usize] = (!step.release).then_some(step.exclusive);
            }
        }
    }
}

#[test]
fn a_session_without_keep_alives_loses_its_locks_and_is_fenced() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
    let whole = LockFile {
        ino: ino.0,
        last: i64::MAX as u64,
        whole: true,
        exclusive: true,
        ..LockFile::default()
    };
    let lock = |memory: &mut Memory, session| {
        memory.session = session;
        memory.change(Kind::Lock(whole)).map(|_| ())
    };
    assert_eq!(lock(&mut memory, 1), Ok(()));
    // `fcntl` and `flock` locks do not conflict.
    memory.session = 2;
    let range = LockFile { whole: false, ..whole };
    memory.change(Kind::Lock(range)).expect("no range is locked");

    memory.now_ns += LOCK_TIMEOUT_NS - 10;
    assert_eq!(lock(&mut memory, 2), Err(Errno::EAGAIN));
    memory.session = 1;
    memory.change(Kind::KeepLocks(KeepLocks {})).expect("alive");
    memory.now_ns += LOCK_TIMEOUT_NS - 10;
    assert_eq!(lock(&mut memory, 2), Err(Errno::EAGAIN), "it was heard of");

    memory.now_ns += 10;
    assert_eq!(lock(&mut memory, 2), Ok(()));
    memory.session = 1;
    let late = memory.make(Ino::ROOT, "late", libc::S_IFREG | 0o644);
    assert_eq!(late, Err(Errno::ESTALE));
    assert_eq!(lock(&mut memory, 1), Err(Errno::ESTALE));
    assert_eq!(lock(&mut memory, 3), Err(Errno::EAGAIN));
}

/// Shared locks do not conflict, so no request breaks them individually.
#[test]
fn shared_locks_of_mounts_that_died_do_not_lock_others_out() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
    let shared = |owner| {
        Kind::Lock(LockFile {
            ino: ino.0,
            owner,
            last: u64::MAX,
            whole: true,
            ..Default::default()
        })
    };
    memory.session = 1;
    (0..1024).for_each(|owner| drop(memory.change(shared(owner)).expect("lock")));
    memory.session = 2;
    assert_eq!(memory.change(shared(0)).map(drop), Err(Errno::ENOLCK));
    memory.now_ns += LOCK_TIMEOUT_NS;
    assert_eq!(memory.change(shared(0)).map(drop), Err(Errno::ENOLCK), "it may only be cut off");
    memory.now_ns += ABANDONED_LOCK_TIMEOUT_NS;
    memory.change(shared(0)).expect("they are gone");
    memory.session = 1;
    assert_eq!(memory.change(shared(0)).map(drop), Err(Errno::ESTALE), "it may not have noticed");
}

/// The metaservers may have been down for longer than the keep-alive timeout.
#[test]
fn a_mount_does_not_break_its_own_locks() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
    let exclusive = |owner| {
        let all = LockFile { ino: ino.0, owner, last: u64::MAX, ..Default::default() };
        Kind::Lock(LockFile { whole: true, exclusive: true, ..all })
    };
    memory.change(exclusive(1)).expect("lock");
    memory.now_ns += LOCK_TIMEOUT_NS;
    assert_eq!(memory.change(exclusive(2)).map(drop), Err(Errno::EAGAIN));
}

/// Tries a request as the leader does, and then executes it with the leader's decision.
fn lock_after_silence(memory: &mut Memory, request: LockFile, seconds: u64) -> Result<(), Errno> {
    lock_at_level(memory, request, 2, seconds)
}

fn lock_at_level(
    memory: &mut Memory,
    request: LockFile,
    level: u32,
    seconds: u64,
) -> Result<(), Errno> {
    let tried = try_set(memory, &request, level, |_| Duration::from_secs(seconds));
    let (expired, predicted) = refusal(tried).expect("try");
    let mutation = Mutation { expired: Some(expired), ..Kind::Lock(request).into() };
    let done = crate::tree::memory::done(memory.execute(mutation)).map(drop);
    assert_eq!(done.err(), predicted);
    done
}

#[test]
fn a_file_takes_more_than_1024_locks_from_level_3_on() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
    let shared = |owner| LockFile { ino: ino.0, owner, whole: true, ..LockFile::default() };
    (0..1024).for_each(|owner| drop(memory.change(Kind::Lock(shared(owner))).expect("lock")));
    assert_eq!(lock_at_level(&mut memory, shared(1024), 2, 0), Err(Errno::ENOLCK));
    assert_eq!(lock_at_level(&mut memory, shared(1024), 3, 0), Ok(()));
    assert_eq!(lock_at_level(&mut memory, shared(1025), 3, 0), Ok(()));
    // A new leader may not have heard of the level yet.
    let unlock = LockFile { release: true, ..shared(0) };
    assert_eq!(lock_at_level(&mut memory, unlock, 2, 0), Ok(()));
}

#[test]
fn a_step_of_the_clock_neither_breaks_nor_keeps_a_lock() {
    for step_ns in [2 * ABANDONED_LOCK_TIMEOUT_NS, -2 * ABANDONED_LOCK_TIMEOUT_NS] {
        let mut memory = Memory::new();
        let [full, locked] = ["full", "locked"]
            .map(|name| memory.make(Ino::ROOT, name, libc::S_IFREG | 0o644).expect("make"));
        let shared = |owner| LockFile { ino: full.0, owner, last: 9, ..LockFile::default() };
        let exclusive = LockFile { ino: locked.0, exclusive: true, ..shared(0) };
        (0..1024).for_each(|owner| drop(memory.change(Kind::Lock(shared(owner))).expect("lock")));
        memory.session = 2;
        memory.change(Kind::Lock(exclusive)).expect("lock");
        memory.now_ns += step_ns;
        memory.session = 3;
        for (seconds, is_held) in [(59, true), (60, false)] {
            let found = conflicting_lock(&memory, &exclusive, |_| Duration::from_secs(seconds));
            assert_eq!(refusal(found).expect("look").is_some(), is_held);
        }
        assert_eq!(lock_after_silence(&mut memory, exclusive, 59), Err(Errno::EAGAIN));
        assert_eq!(lock_after_silence(&mut memory, exclusive, 60), Ok(()));
        assert_eq!(lock_after_silence(&mut memory, shared(0), 3599), Err(Errno::ENOLCK));
        assert_eq!(lock_after_silence(&mut memory, shared(0), 3600), Ok(()));
    }
}

/// The delegation may be returned before the request is applied.
#[test]
fn the_leader_finds_a_conflict_in_a_file_that_is_delegated() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
    let request = LockFile { ino: ino.0, exclusive: true, ..LockFile::default() };
    memory.change(Kind::Lock(request)).expect("lock");
    memory.change(Kind::Delegate(ino.0)).expect("delegate");
    memory.session = 2;
    let tried = refusal(try_set(&memory, &request, 2, |_| Duration::ZERO));
    assert_eq!(tried, Ok((Expired::default(), Some(Errno::EAGAIN))));
}
