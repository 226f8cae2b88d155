//! The messages, keys and names of recovery points, and which of them expire. Pure.

use std::collections::HashSet;
use std::fmt;

use bytes::Bytes;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use prost::Message;

use crate::{Backup, Keep};

/// With milliseconds, because a name that is taken would select the earlier snapshot.
const NAME_FORMAT: &str = "%Y%m%d-%H%M%S%.3f";

/// The name of the backups, and of the point, of a run that takes its snapshots next.
pub fn new_name() -> String {
    Timestamp::now().strftime(NAME_FORMAT).to_string()
}

/// The Unix milliseconds in a name from `new_name`.
pub fn time_of(name: &str) -> Option<u64> {
    let time = Offset::UTC.to_timestamp(DateTime::strptime(NAME_FORMAT, name).ok()?).ok()?;
    time.as_millisecond().try_into().ok()
}

#[derive(Clone, PartialEq, Message)]
pub struct Point {
    #[prost(message, repeated, tag = "1")]
    pub members: Vec<Member>,
    /// The names of the series that the run has failed to back up.
    #[prost(string, repeated, tag = "2")]
    pub missing: Vec<String>,
    /// The highest of its members' manifests.
    #[prost(uint64, tag = "3")]
    pub continues_unix_ms: u64,
    /// The ID of its request, a space and a random word. Its manifests have that as their request ID.
    #[prost(string, tag = "4")]
    pub attempt: String,
}

/// One backup of a point.
#[derive(Clone, PartialEq, Message)]
pub struct Member {
    /// The last part of its series' name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The point's name, unless the source is a snapshot.
    #[prost(string, tag = "2")]
    pub backup: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub source_id: Bytes,
    /// Of the volume, or of all files.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// As in a manifest.
    #[prost(bytes = "bytes", tag = "5")]
    pub claim: Bytes,
}

impl Member {
    pub fn of(name: &str, Backup { name: backup, manifest }: &Backup) -> Self {
        Self {
            name: name.to_owned(),
            backup: backup.clone(),
            source_id: manifest.volume_id.clone(),
            size: manifest.size,
            claim: manifest.claim.clone(),
        }
    }
}

impl Point {
    pub fn shares_a_source<'a>(&self, others: impl IntoIterator<Item = &'a Member>) -> bool {
        let own = HashSet::<&Bytes>::from_iter(self.members.iter().map(|it| &it.source_id));
        others.into_iter().any(|other| own.contains(&other.source_id))
    }
}

/// What a listing tells of a point. The order is that of the runs, whatever their clocks said.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PointKey {
    pub sequence: u64,
    pub name: String,
    pub is_complete: bool,
    pub generation: u64,
}

impl PointKey {
    /// Accepts only the spelling that `Display` produces.
    pub fn parse(text: &str) -> Option<Self> {
        let [sequence, name, state, generation] = Vec::from_iter(text.split('_'))[..] else {
            return None;
        };
        let key = Self {
            sequence: sequence.parse().ok()?,
            name: time_of(name).map(|_| name.to_owned())?,
            is_complete: state == "complete",
            generation: u64::from_str_radix(generation, 16).ok()?,
        };
        (key.to_string() == text).then_some(key)
    }

    /// Just before its snapshots.
    pub fn time_unix_ms(&self) -> u64 {
        time_of(&self.name).unwrap_or_default()
    }
}

impl fmt::Display for PointKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sequence, name, is_complete, generation } = self;
        let state = if *is_complete { "complete" } else { "partial" };
        write!(f, "{sequence:08}_{name}_{state}_{generation:016x}")
    }
}

/// The latest complete point of each generation, newest first. `keys` are sorted.
pub fn latest_complete(keys: &[PointKey]) -> Vec<&PointKey> {
    let mut seen = HashSet::new();
    keys.iter().rev().filter(|key| key.is_complete && seen.insert(key.generation)).collect()
}

/// The points to delete once `current` is among the sorted `keys`. The policy applies to the complete
/// points by themselves too, so that no number of failing runs displaces them.
pub fn expired<'a>(
    keys: &'a [PointKey],
    current: &PointKey,
    keep: Option<&Keep>,
    held: &HashSet<String>,
) -> Vec<&'a PointKey> {
    let Some(keep) = keep else { return Vec::new() };
    let mut own =
        Vec::from_iter(keys.iter().rev().filter(|key| key.generation == current.generation));
    let complete = Vec::from_iter(own.iter().copied().filter(|key| key.is_complete));
    let mut kept = HashSet::<&String>::from_iter(held);
    for points in [&own, &complete] {
        let selected = keep.select(points.iter().map(|key| key.time_unix_ms()));
        kept.extend(points.iter().zip(selected).filter(|it| it.1).map(|(key, _)| &key.name));
    }
    own.retain(|key| !kept.contains(&key.name));
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run is its generation's letter, in upper case if it is complete. Returns those that stay.
    fn retained(runs: &str, held: Option<usize>) -> String {
        let name = |run: usize| format!("20260101-0000{run:02}.000");
        let (keep, mut keys) = (Keep { last: 2, ..Keep::default() }, Vec::new());
        for (run, letter) in runs.chars().enumerate() {
            let (is_complete, generation) =
                (letter.is_uppercase(), letter.to_ascii_lowercase().into());
            let key = PointKey { sequence: run as u64, name: name(run), is_complete, generation };
            assert_eq!(PointKey::parse(&key.to_string()), Some(key.clone()));
            keys.push(key.clone());
            let held = held.map(name).into_iter().collect();
            let gone =
                Vec::from_iter(expired(&keys, &key, Some(&keep), &held).into_iter().cloned());
            keys.retain(|key| !gone.contains(key));
        }
        let stays = |run: usize| keys.iter().any(|key| key.name == name(run));
        runs.chars().enumerate().map(|(run, it)| if stays(run) { it } else { '.' }).collect()
    }

    #[test]
    fn neither_failing_runs_nor_new_volumes_displace_the_complete_points() {
        assert_eq!(retained("AAAA", None), "..AA");
        assert_eq!(retained("AAAaaaa", None), ".AA..aa");
        assert_eq!(retained("AAABBB", None), ".AA.BB");
        assert_eq!(retained("AAAAA", Some(1)), ".A.AA");
    }

    #[test]
    fn a_name_tells_its_time() {
        assert_eq!(time_of("19700102-000001.500"), Some(86_401_500));
        assert_eq!((time_of("monday"), time_of(&new_name()).is_some()), (None, true));
    }
}
