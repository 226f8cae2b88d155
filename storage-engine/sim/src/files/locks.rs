//! All nodes increment a counter in a file, under a lock. The lock has one holder at a time, and
//! each holder sees what the previous one wrote, though both keep the file open.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_fs::Position;
use curve_types::Ino;
use rand::RngExt;

use super::agent::Program;
use super::calls::File;
use super::mount::Mount;

pub struct Counter {
    ino: Ino,
    is_flock: bool,
    /// The mount that has taken the lock last, and whether it has begun to release it.
    holder: RefCell<Option<(Rc<Mount>, bool)>>,
    /// The highest value that was written.
    written: Cell<u64>,
    /// The highest value that was unlocked and synced.
    durable: Cell<u64>,
}

impl Counter {
    pub fn new(ino: Ino, is_flock: bool) -> Self {
        Self { ino, is_flock, holder: RefCell::default(), written: 0.into(), durable: 0.into() }
    }

    async fn read(&self, mount: &Mount, file: File) -> Result<u64> {
        let durable = self.durable.get();
        let data = mount.read(file, 0, 8).await?;
        let value = data.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let written = self.written.get();
        ensure!(
            (durable..=written).contains(&value),
            "locks: {value} is not {durable} to {written}"
        );
        Ok(value)
    }

    pub async fn check(&self, mount: &Mount) -> Result<()> {
        let file = mount.open(self.ino).await?;
        self.read(mount, file).await?;
        mount.release(file).await
    }

    async fn increment(&self, program: &mut Program, file: File) -> Result<()> {
        let mount = program.mount.clone();
        mount.lock(file, self.is_flock, false).await?;
        // The reply may have waited for so long that the lock has expired.
        mount.fsync(file.ino).await?;
        let previous = self.holder.replace(Some((mount.clone(), false)));
        let previous = previous.filter(|(other, _)| other.keeps_locks() && mount.keeps_locks());
        let expected = self.written.get();
        if let Some((other, has_released)) = &previous {
            ensure!(has_released, "{} has the lock too", other.node);
        }
        let value = self.read(&mount, file).await;
        let result = async {
            let value = value?;
            let is_exact =
                previous.is_some_and(|(other, _)| other.keeps_locks() && mount.keeps_locks());
            let is_exact = is_exact && !program.world.has_been_full.get();
            ensure!(value == expected || !is_exact, "the counter is {value}, not {expected}");
            let value = self.written.get() + 1;
            self.written.set(value);
            mount
                .write(file, Position::Offset(0), Bytes::copy_from_slice(&value.to_le_bytes()))
                .await?;
            let ms_max = if program.rng.random_bool(0.2) { 3000 } else { 50 };
            program.pause(ms_max).await;
            Ok(value)
        };
        let result = result.await;
        if let Some((_, has_released)) =
            self.holder.borrow_mut().as_mut().filter(|(it, _)| Rc::ptr_eq(it, &mount))
        {
            *has_released = true;
        }
        mount.lock(file, self.is_flock, true).await?;
        let value = result?;
        mount.fsync(file.ino).await?;
        self.durable.set(self.durable.get().max(value));
        Ok(())
    }

    async fn use_file(&self, program: &mut Program) -> Result<()> {
        let file = program.mount.open(self.ino).await?;
        let mut result = Ok(());
        while result.is_ok() && program.pause(600).await {
            result = self.increment(program, file).await;
        }
        let closed = program.mount.flush(file).await;
        result.and(closed).and(program.mount.release_locked(file).await)
    }
}

pub async fn run(mut program: Program) {
    let world = program.world.clone();
    while program.pause(600).await {
        let result = world.workloads().counter.use_file(&mut program).await;
        world.judge("locks", &program.mount, result);
    }
}
