//! The data objects of a series as compressed bitmaps, since a large volume has millions. Pure.

use std::collections::HashMap;
use std::time::SystemTime;

use curve_bucket::Object;
use roaring::RoaringTreemap;

use crate::format::{Key, Part};

/// The bits of a run's objects. Layers have those below the first pack's.
const FIRST_PACK_BIT: u64 = 1 << 60;
const FIRST_PAGE_BIT: u64 = 1 << 61;
const FIRST_WINDOW_BIT: u64 = 1 << 62;
const INDEX_BIT: u64 = 1 << 63;

#[derive(Default)]
pub struct Inventory {
    runs: HashMap<u64, Run>,
}

/// The objects of one run. Times are by the server's clock.
#[derive(Default)]
struct Run {
    present: RoaringTreemap,
    /// The present objects that are too old for a new backup to share.
    too_old: RoaringTreemap,
    /// Of the other objects.
    first_written: Option<SystemTime>,
    last_written: Option<SystemTime>,
}

impl Inventory {
    /// Ignores keys that Curve does not write, so that they are never collected.
    pub fn insert(&mut self, object: Object, is_too_old: bool) {
        let Some(key) = Key::parse(&object.key) else { return };
        let run = self.runs.entry(key.run).or_default();
        run.present.insert(bit(key.part));
        run.last_written = run.last_written.max(Some(object.modified));
        if is_too_old {
            run.too_old.insert(bit(key.part));
        } else if run.first_written.is_none_or(|first| object.modified < first) {
            run.first_written = Some(object.modified);
        }
    }

    pub fn contains(&self, key: Key) -> bool {
        self.runs.get(&key.run).is_some_and(|run| run.present.contains(bit(key.part)))
    }

    /// Whether a new backup may refer to the object.
    pub fn is_shareable(&self, key: Key) -> bool {
        self.contains(key) && !self.runs[&key.run].too_old.contains(bit(key.part))
    }

    /// When the run wrote the first of its shareable objects.
    pub fn first_written(&self, run: u64) -> Option<SystemTime> {
        self.runs.get(&run)?.first_written
    }

    pub fn last_written(&self, run: u64) -> Option<SystemTime> {
        self.runs.get(&run)?.last_written
    }

    pub fn remove(&mut self, key: Key) {
        if let Some(run) = self.runs.get_mut(&key.run) {
            run.present.remove(bit(key.part));
        }
    }

    /// Returns whether the run had objects.
    pub fn remove_run(&mut self, run: u64) -> bool {
        self.runs.remove(&run).is_some_and(|run| !run.present.is_empty())
    }

    /// Removes the runs that had begun when the last object of `run` was written.
    pub fn remove_runs_until(&mut self, run: u64) {
        self.remove_runs_begun_by(self.last_written(run));
    }

    pub fn remove_runs_begun_by(&mut self, end: Option<SystemTime>) {
        for objects in self.runs.values_mut().filter(|objects| objects.first_written <= end) {
            objects.present.clear();
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = String> {
        self.runs.iter().flat_map(|(run, objects)| {
            objects.present.iter().map(|bit| Key { run: *run, part: part(bit) }.to_string())
        })
    }
}

fn bit(part: Part) -> u64 {
    match part {
        Part::Layer(segment) => segment,
        Part::Pack(number) => FIRST_PACK_BIT | number,
        Part::Page(number) => FIRST_PAGE_BIT | number,
        Part::Window(number) => FIRST_WINDOW_BIT | number,
        Part::Index => INDEX_BIT,
    }
}

fn part(bit: u64) -> Part {
    match bit {
        ..FIRST_PACK_BIT => Part::Layer(bit),
        FIRST_PACK_BIT..FIRST_PAGE_BIT => Part::Pack(bit - FIRST_PACK_BIT),
        FIRST_PAGE_BIT..FIRST_WINDOW_BIT => Part::Page(bit - FIRST_PAGE_BIT),
        FIRST_WINDOW_BIT..INDEX_BIT => Part::Window(bit - FIRST_WINDOW_BIT),
        INDEX_BIT.. => Part::Index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_that_curve_writes_are_returned() {
        let run = "00000000000000a1";
        let parts = ["0", "524287", "pack.0", "page.9", "window.0", "window.2047", "index"];
        let unknown = ["007", "+7", "window.", "4611686018427387904", "index/0"];
        let mut keys = Vec::from_iter(parts.iter().chain(&unknown).map(|it| format!("{run}/{it}")));
        keys.push("A1/0".to_owned());
        let mut inventory = Inventory::default();
        for key in &keys {
            let object =
                Object { key: key.clone(), len: 0, modified: SystemTime::UNIX_EPOCH, e_tag: None };
            inventory.insert(object, key.ends_with("87"));
        }
        assert_eq!(Vec::from_iter(inventory.keys()), keys[..parts.len()]);
        assert!(!inventory.contains(Key::layer(0xa1, 7)));
        assert!(inventory.contains(Key::layer(0xa1, 524_287)));
        assert!(!inventory.is_shareable(Key::layer(0xa1, 524_287)));
        inventory.remove(Key::layer(0xa1, 0));
        assert!(inventory.is_shareable(Key::window(0xa1, 0)));
        assert_eq!(Vec::from_iter(inventory.keys()), keys[1..parts.len()]);
    }
}
