//! The names of the directories in a trash: `MINUTE[.CAUSE][.VERSION]`.
//!
//! Version 0.3.0 needs a number after `rm` and `rmdir`, by which it groups the batches.

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

const MINUTE_FORMAT: &str = "%Y-%m-%dT%H%MZ";
const BATCH_SECS: i64 = 60;

/// Why the contents of a batch are in the trash.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Cause {
    Unlink,
    /// Copies of removed directories, and the originals of those with a quota.
    Rmdir,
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
        let id = now.as_second() / BATCH_SECS * BATCH_SECS * 1_000_000;
        match cause {
            Cause::Unlink => format!("{minute}.rm-{id}"),
            Cause::Rmdir => format!("{minute}.rmdir-{id}"),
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
        let cause = match cause.split_once('-').map_or(cause, |(word, _)| word) {
            "rm" => Cause::Unlink,
            "rmdir" => Cause::Rmdir,
            "temporary" => Cause::Temporary,
            "expired" => Cause::Expired,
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
            ("1970-01-01T0102Z.rm-3720000000", Cause::Unlink),
            ("1970-01-01T0102Z.rmdir-3720000000", Cause::Rmdir),
            ("1970-01-01T0102Z.temporary", Cause::Temporary),
            ("1970-01-01T0102Z.expired", Cause::Expired),
        ] {
            assert_eq!(Batch::name(now, cause), name);
            for version in ["", ".2", ".0a1b2c3d"] {
                let parsed = Batch::parse(format!("{name}{version}").as_bytes());
                assert_eq!(parsed, Some(Batch { end_secs: 3780, cause }));
            }
        }
        let released = Batch::parse(b"1970-01-01T0102Z.rm-3725000001");
        assert_eq!(released, Some(Batch { end_secs: 3780, cause: Cause::Unlink }));
        assert_eq!([&b"1970-01-01"[..], b"keep"].map(Batch::parse), [None, None]);
    }
}
