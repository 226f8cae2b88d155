//! All nodes append to one file. No record is torn, repeated or lost, and `open` sees all that were
//! closed before it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_api::file::INLINE_LEN_MAX;
use curve_fs::Position;
use curve_testbed::network;
use curve_types::Ino;
use rand::RngExt;

use super::agent::Program;
use super::calls::File;
use super::mount::Mount;
use super::world::{World, pattern};

/// Keeps the file within one read.
const BYTES_MAX: usize = 900 << 10;
/// A record begins with its number and its length.
const HEADER_LEN: usize = 8;

pub struct Log {
    ino: Ino,
    records: Cell<u32>,
    bytes: Cell<usize>,
    closed: RefCell<Vec<Closed>>,
}

#[derive(Clone)]
struct Closed {
    number: u32,
    /// With `writeback`: the mount whose queue may still have it, and since when.
    queued: Option<(Rc<Mount>, Duration)>,
}

fn record(number: u32, len: usize) -> Bytes {
    let header = [number, len as u32].map(u32::to_le_bytes);
    [header.as_flattened(), &pattern(number.into(), len)].concat().into()
}

fn parse(mut data: &[u8]) -> Result<BTreeSet<u32>> {
    let mut numbers = BTreeSet::new();
    while let Some((header, _)) = data.split_first_chunk::<HEADER_LEN>() {
        let (fields, _) = header.as_chunks();
        let number = u32::from_le_bytes(fields[0]);
        let len = u32::from_le_bytes(fields[1]) as usize;
        let is_whole = (1..data.len()).contains(&len) && data.starts_with(&record(number, len));
        ensure!(is_whole, "record {number} is torn, {} bytes before the end", data.len());
        ensure!(numbers.insert(number), "record {number} is repeated");
        data = &data[HEADER_LEN + len..];
    }
    ensure!(data.is_empty(), "the last record is torn");
    Ok(numbers)
}

impl Log {
    pub fn new(ino: Ino) -> Self {
        Self { ino, records: Cell::new(0), bytes: Cell::new(0), closed: RefCell::default() }
    }

    pub async fn check(&self, world: &World, mount: &Mount) -> Result<()> {
        let closed = self.closed.borrow().clone();
        let found = parse(&mount.read_file(self.ino).await?).context("appends")?;
        for Closed { number, queued } in closed {
            let is_due = queued.is_none_or(|(mount, since)| world.is_visible(&mount, since));
            ensure!(found.contains(&number) || !is_due, "appends: record {number} is missing");
        }
        Ok(())
    }

    async fn append(&self, program: &mut Program) -> Result<()> {
        let mount = program.mount.clone();
        let began = network::now();
        mount.may_conflict.set(mount.may_conflict.get() || mount.has_writeback);
        let file = mount.open(self.ino).await?;
        let written = self.write_records(program, file).await;
        let closed = mount.close(file).await;
        let numbers = written?;
        closed?;
        let queued = mount.has_writeback.then_some((mount, began));
        let closed = numbers.into_iter().map(|number| Closed { number, queued: queued.clone() });
        self.closed.borrow_mut().extend(closed);
        Ok(())
    }

    async fn write_records(&self, program: &mut Program, file: File) -> Result<Vec<u32>> {
        let mut numbers = Vec::new();
        for _ in 0..program.rng.random_range(1..4) {
            let len_max = if program.rng.random_bool(0.05) { 2 * INLINE_LEN_MAX } else { 300 };
            let data = record(self.records.get(), program.rng.random_range(1..len_max));
            if self.bytes.get() + data.len() > BYTES_MAX {
                break;
            }
            numbers.push(self.records.replace(self.records.get() + 1));
            self.bytes.set(self.bytes.get() + data.len());
            program.mount.write(file, Position::Append, data).await?;
        }
        Ok(numbers)
    }
}

pub async fn run(mut program: Program) {
    let world = program.world.clone();
    let log = &world.workloads().log;
    while program.pause(800).await {
        // A node that appends alone for a while gets a delegation.
        for _ in 0..program.rng.random_range(1..4) {
            let result = log.append(&mut program).await;
            world.judge("appends", &program.mount, result);
        }
        if program.rng.random_bool(0.15) {
            world.judge("appends", &program.mount, log.check(&world, &program.mount).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_and_repeated_records_are_found() {
        let whole = [record(0, 20), record(1, 5000)].concat();
        assert_eq!(parse(&whole).unwrap(), BTreeSet::from([0, 1]));
        assert!(parse(&whole[..whole.len() - 1]).is_err());
        assert!(parse(&[&whole[..], &[0; 40]].concat()).is_err());
        assert!(parse(&[&whole[..], &record(0, 20)].concat()).is_err());
    }
}
