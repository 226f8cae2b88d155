//! External merge sort of fixed-size rows. Blocks its thread.
//!
//! Sorted runs go to one temporary file, which has no name and so disappears with the process. An
//! input that fits into memory needs no file.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

pub type Row = [u64; 4];
const ROW_LEN: usize = size_of::<Row>();
/// Of each read and write, unless memory allows less. Larger ones would be no faster.
const IO_LEN: usize = 256 << 10;
/// Sorting this many rows takes less than a millisecond.
const SMALL_ROWS_MAX: usize = 8192;

#[derive(Clone)]
pub struct Limits {
    /// Rows in memory, which is also the length of a run.
    pub rows_max: usize,
    pub directory: PathBuf,
}

pub struct Sorter {
    limits: Limits,
    rows: Vec<Row>,
    file: Option<File>,
    spilled_rows: u64,
}

pub enum Sorted {
    InMemory(Vec<Row>),
    /// All runs but the last have `run_rows` rows.
    Spilled {
        file: File,
        rows: u64,
        run_rows: usize,
    },
}

impl Sorter {
    pub fn new(limits: Limits) -> Self {
        Self { limits, rows: Vec::new(), file: None, spilled_rows: 0 }
    }

    /// Whether that many rows can be added without IO.
    pub fn has_room_for(&self, count: usize) -> bool {
        self.rows.len() + count <= self.limits.rows_max
    }

    pub fn is_small(&self) -> bool {
        self.file.is_none() && self.rows.len() <= SMALL_ROWS_MAX
    }

    pub fn push(&mut self, row: Row) -> io::Result<()> {
        if self.rows.len() == self.limits.rows_max {
            self.spill()?;
        }
        self.rows.push(row);
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.limits.directory)?),
        };
        self.rows.sort_unstable();
        self.spilled_rows += self.rows.len() as u64;
        let mut writer = BufWriter::with_capacity(IO_LEN, file);
        for row in self.rows.drain(..) {
            writer.write_all(row.map(u64::to_ne_bytes).as_flattened())?;
        }
        writer.flush()
    }

    pub fn finish(mut self) -> io::Result<Sorted> {
        if self.file.is_some() {
            self.spill()?;
        }
        let Self { limits, mut rows, file, spilled_rows } = self;
        rows.sort_unstable();
        Ok(match file {
            Some(file) => Sorted::Spilled { file, rows: spilled_rows, run_rows: limits.rows_max },
            None => Sorted::InMemory(rows),
        })
    }
}

impl Sorted {
    pub fn is_small(&self) -> bool {
        matches!(self, Self::InMemory(rows) if rows.len() <= SMALL_ROWS_MAX)
    }

    /// Visits all rows in ascending order, until the first error.
    pub fn try_for_each(&self, mut visit: impl FnMut(Row) -> io::Result<()>) -> io::Result<()> {
        let (file, rows, run_rows) = match self {
            Self::InMemory(rows) => return rows.iter().copied().try_for_each(visit),
            Self::Spilled { file, rows, run_rows } => (file, *rows, *run_rows),
        };
        // Together, the buffers take no more memory than one run.
        let buffer_rows = (run_rows as u64 / rows.div_ceil(run_rows as u64)).max(1) as usize;
        let open = |first: u64| Run {
            reader: BufReader::with_capacity(
                IO_LEN.min(buffer_rows * ROW_LEN),
                ReadAt { file, offset: first * ROW_LEN as u64 },
            ),
            rows_left: (rows - first).min(run_rows as u64),
        };
        let mut runs: Vec<_> = (0..rows).step_by(run_rows).map(open).collect();
        let mut heads = BinaryHeap::new();
        for (number, run) in runs.iter_mut().enumerate() {
            heads.extend(run.next_row()?.map(|row| Reverse((row, number))));
        }
        while let Some(Reverse((row, number))) = heads.pop() {
            visit(row)?;
            heads.extend(runs[number].next_row()?.map(|row| Reverse((row, number))));
        }
        Ok(())
    }
}

struct Run<'a> {
    reader: BufReader<ReadAt<'a>>,
    rows_left: u64,
}

impl Run<'_> {
    fn next_row(&mut self) -> io::Result<Option<Row>> {
        let Some(rows_left) = self.rows_left.checked_sub(1) else { return Ok(None) };
        self.rows_left = rows_left;
        let mut raw = [[0; 8]; 4];
        self.reader.read_exact(raw.as_flattened_mut())?;
        Ok(Some(raw.map(u64::from_ne_bytes)))
    }
}

/// A reader with its own position in a shared file.
struct ReadAt<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for ReadAt<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read_at(buffer, self.offset)?;
        self.offset += len as u64;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_rows_is_sorted_within_the_limit_and_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        for count in [0, 1, 63, 64, 65, 128, 129, 1000, 10_000u64] {
            let row = |n: u64| [n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56, n % 3, 0, u64::MAX];
            let mut rows: Vec<Row> = (0..count).map(row).collect();
            let mut sorter =
                Sorter::new(Limits { rows_max: 64, directory: directory.path().into() });
            rows.iter().for_each(|row| sorter.push(*row).unwrap());
            assert!(sorter.rows.capacity() <= 64);
            let sorted = sorter.finish().unwrap();
            assert_eq!(matches!(sorted, Sorted::InMemory(_)), count <= 64);
            assert_eq!(directory.path().read_dir().unwrap().count(), 0);
            rows.sort_unstable();
            for _ in 0..2 {
                let mut found = Vec::new();
                let collect = |row| {
                    found.push(row);
                    Ok(())
                };
                sorted.try_for_each(collect).unwrap();
                assert_eq!(found, rows);
            }
        }
    }

    #[test]
    fn a_failed_write_is_an_error_and_loses_no_rows_silently() {
        let read_only = tempfile::NamedTempFile::new().unwrap();
        let mut sorter = Sorter::new(Limits { rows_max: 64, directory: PathBuf::new() });
        sorter.file = Some(File::open(read_only.path()).unwrap());
        sorter.push([0; 4]).unwrap();
        assert!(sorter.finish().is_err());
    }
}
