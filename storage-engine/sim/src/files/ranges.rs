//! All nodes take shared and exclusive locks on two byte ranges of a file, in any order, and claim one
//! directory as a volume for one node. No two hold conflicting locks, and every deadlock is broken.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use anyhow::{Result, ensure};
use curve_types::Ino;
use rand::RngExt;

use super::agent::Program;
use super::calls::{File, errno};
use super::mount::Mount;
use super::world::DEADLOCKS;

const LEN: u64 = 6;
/// Stands for the directory's lock among the ranges.
const ROOT: RangeInclusive<u64> = LEN..=LEN;

pub struct Ranges {
    file: Ino,
    directory: Ino,
    /// The locks that were granted, and whose release has not begun.
    held: RefCell<Vec<Held>>,
}

struct Held {
    mount: Rc<Mount>,
    range: RangeInclusive<u64>,
    is_exclusive: bool,
}

impl Ranges {
    pub fn new(file: Ino, directory: Ino) -> Self {
        Self { file, directory, held: RefCell::default() }
    }

    fn on_granted(&self, new: Held) -> Result<()> {
        let mut held = self.held.borrow_mut();
        held.retain(|old| old.mount.keeps_locks());
        for old in held.iter().filter(|old| !Rc::ptr_eq(&old.mount, &new.mount)) {
            let overlaps =
                old.range.start() <= new.range.end() && new.range.start() <= old.range.end();
            let conflicts = overlaps && (old.is_exclusive || new.is_exclusive);
            ensure!(!conflicts || !new.mount.keeps_locks(), "{} has the lock too", old.mount.node);
        }
        held.push(new);
        Ok(())
    }

    fn on_release(&self, mount: &Rc<Mount>) {
        self.held.borrow_mut().retain(|held| !Rc::ptr_eq(&held.mount, mount));
    }

    /// The ranges do not overlap, because a second lock would replace a part of the first.
    async fn lock_twice(&self, program: &mut Program, file: File) -> Result<()> {
        let mount = program.mount.clone();
        let border = program.rng.random_range(1..LEN);
        let mut ranges = [0..=border - 1, border..=LEN - 1];
        ranges.rotate_left(program.rng.random_range(0..2));
        for range in ranges {
            let is_exclusive = program.rng.random_bool(0.6);
            match mount.lock_range(file, range.clone(), is_exclusive).await {
                Err(error) if errno(&error) == Some(libc::EDEADLK) => {
                    program.world.tally.count(DEADLOCKS);
                    return Ok(());
                }
                locked => locked?,
            }
            self.on_granted(Held { mount: mount.clone(), range, is_exclusive })?;
            program.pause(300).await;
        }
        Ok(())
    }

    async fn use_file(&self, program: &mut Program) -> Result<()> {
        let mount = program.mount.clone();
        let file = mount.open(self.file).await?;
        let locked = self.lock_twice(program, file).await;
        self.on_release(&mount);
        locked.and(mount.close(file).await)
    }

    async fn use_directory(&self, program: &mut Program) -> Result<()> {
        let mount = program.mount.clone();
        let locked = match mount.lock_root(self.directory).await {
            Ok(()) => {
                self.on_granted(Held { mount: mount.clone(), range: ROOT, is_exclusive: true })
            }
            Err(error) if errno(&error) == Some(libc::EAGAIN) => Ok(()),
            failed => failed,
        };
        program.pause(1000).await;
        self.on_release(&mount);
        locked.and(mount.unlock_root().await)
    }
}

pub async fn run(mut program: Program) {
    let world = program.world.clone();
    let ranges = &world.workloads().ranges;
    while program.pause(500).await {
        let result = match program.rng.random_bool(0.7) {
            true => ranges.use_file(&mut program).await,
            false => ranges.use_directory(&mut program).await,
        };
        world.judge("ranges", &program.mount, result);
    }
}
