//! The names of the directories in a trash: `MINUTE[.CAUSE][.VERSION]`.
//!
//! Version 0.2.0 writes no cause, and reads only the minute, so it lists and purges all batches.

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

const MINUTE_FORMAT: &str = "%Y-%m-%dT%H%MZ";
const BATCH_SECS: i64 = 60;

/// Identifies the work of one command such as `rm -r` by its start, in Unix microseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RemovalId(pub i64);

/// Why the contents of a batch are in the trash.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Cause {
    /// The files of a removal.
    Unlink(RemovalId),
    /// The directories of a removal that had no files, and those with a quota.
    Rmdir(RemovalId),
    /// Files that a program wrote and then removed itself, such as journals and lock files.
    Temporary,
    Expired,
    /// Written by version 0.2.0.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Batch {
    /// The end of its minute, in Unix seconds.
    pub end_secs: i64,
    pub cause: Cause,
}

impl Batch {
    /// The name of a batch without its version.
    pub fn name(now: Timestamp, cause: Cause) -> String {
        let minute = now.strftime(MINUTE_FORMAT);
        match cause {
            Cause::Unlink(RemovalId(id)) => format!("{minute}.rm-{id}"),
            Cause::Rmdir(RemovalId(id)) => format!("{minute}.rmdir-{id}"),
            Cause::Temporary => format!("{minute}.temporary"),
            Cause::Expired => format!("{minute}.expired"),
            Cause::Unknown => minute.to_string(),
        }
    }

    /// `None` if this is not the name of a batch.
    pub fn parse(name: &[u8]) -> Option<Self> {
        let name = String::from_utf8_lossy(name);
        let mut parts = name.split('.');
        let start = DateTime::strptime(MINUTE_FORMAT, parts.next()?).ok()?;
        let end_secs = TimeZone::UTC.to_timestamp(start).ok()?.as_second() + BATCH_SECS;
        let cause = parts.next().unwrap_or_default();
        let (word, id) = cause.split_once('-').unwrap_or((cause, ""));
        let cause = match (word, id.parse().map(RemovalId)) {
            ("rm", Ok(id)) => Cause::Unlink(id),
            ("rmdir", Ok(id)) => Cause::Rmdir(id),
            ("temporary", _) => Cause::Temporary,
            ("expired", _) => Cause::Expired,
            _ => Cause::Unknown,
        };
        Some(Self { end_secs, cause })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_format() {
        let now = Timestamp::from_second(3725).unwrap();
        for (name, cause) in [
            ("1970-01-01T0102Z", Cause::Unknown),
            ("1970-01-01T0102Z.rm-3725000001", Cause::Unlink(RemovalId(3_725_000_001))),
            ("1970-01-01T0102Z.rmdir-3725000001", Cause::Rmdir(RemovalId(3_725_000_001))),
            ("1970-01-01T0102Z.temporary", Cause::Temporary),
            ("1970-01-01T0102Z.expired", Cause::Expired),
        ] {
            assert_eq!(Batch::name(now, cause), name);
            for version in ["", ".2", ".0a1b2c3d"] {
                let parsed = Batch::parse(format!("{name}{version}").as_bytes());
                assert_eq!(parsed, Some(Batch { end_secs: 3780, cause }));
            }
        }
        assert_eq!([&b"1970-01-01"[..], b"keep"].map(Batch::parse), [None, None]);
    }
}
