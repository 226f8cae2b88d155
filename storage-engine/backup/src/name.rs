//! Names of series, backups and the snapshots taken for them.

use std::fmt;
use std::str::FromStr;

use crate::format::short_hash;

/// With a prefix, a key must fit into S3's 1,024 bytes.
const LEN_MAX: usize = 512;

/// Names separated by slashes. None starts with `_`, as the directories of a series do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesName(String);

/// `SERIES@NAME`, or `SERIES` for its latest backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRef {
    pub series: SeriesName,
    pub name: Option<String>,
}

pub fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

impl FromStr for SeriesName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim().trim_matches('/');
        if text.len() <= LEN_MAX && text.split('/').all(is_name) {
            return Ok(Self(text.to_owned()));
        }
        Err("expected at most 512 letters, digits, '-', '_', '.' and '/', such as db/data")
    }
}

impl SeriesName {
    /// The name of its group, which is empty at the top of the prefix.
    pub fn group(&self) -> &str {
        self.0.rsplit_once('/').map_or("", |(group, _)| group)
    }

    /// Its name within its group.
    pub fn last(&self) -> &str {
        self.0.rsplit_once('/').map_or(&self.0, |(_, last)| last)
    }
}

impl fmt::Display for SeriesName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for BackupRef {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().split_once('@') {
            None => Ok(Self { series: text.parse()?, name: None }),
            Some((series, name)) if is_name(name) && name.len() <= LEN_MAX => {
                Ok(Self { series: series.parse()?, name: Some(name.to_owned()) })
            }
            Some(_) => Err("expected SERIES or SERIES@NAME, as `curve backup list` shows them"),
        }
    }
}

/// What a standby follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Followed {
    /// `DIRECTORY/*`: the groups at and below a directory, which is empty for `*`.
    Groups(String),
    Series(SeriesName),
}

impl FromStr for Followed {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim().trim_matches('/');
        let parsed = match text.trim_end_matches("/*") {
            "*" => Ok(Self::Groups(String::new())),
            series if series == text => series.parse().map(Self::Series),
            directory => directory.parse().map(|SeriesName(name)| Self::Groups(name)),
        };
        parsed.or(Err("expected SCHEDULE/NAMESPACE/*, SCHEDULE/*, or the name of one series"))
    }
}

/// How the names of the snapshots start that are taken for one destination or schedule.
pub fn snapshot_prefix(owner: &str) -> String {
    format!("backup-{:08x}-", short_hash(owner) >> 32)
}
