//! The settings and the progress of imports.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;

use curve_types::{ByteSize, duration_text, parse_duration};

use super::{DAY_SECS, check_path};
use crate::proto::{Bucket, DataPolicy, Import, ImportOwner, ImportPass};

/// Every user can read the files, but only root can change them in a clone.
pub const IMPORT_OWNER_DEFAULT: ImportOwner =
    ImportOwner { uid: 0, gid: 0, file_mode: 0o644, directory_mode: 0o755 };
pub const IMPORT_SNAPSHOTS_DEFAULT: u32 = 3;
const SNAPSHOTS: RangeInclusive<u32> = 1..=1000;
const REFRESH_SECS: RangeInclusive<u64> = 10..=365 * DAY_SECS;
const MODE_MAX: u32 = 0o777;
/// The paths of all imports are part of the MDS's state.
const PATH_LEN_MAX: usize = 512;
const NAME_LEN_MAX: usize = 255;

/// Parses the pause between two passes into seconds; 0 for `never`. The error names the field.
pub fn parse_refresh(field: &str, text: &str) -> Result<u64, String> {
    if ["never", "0"].contains(&text.trim()) {
        return Ok(0);
    }
    let parsed = parse_duration(text, REFRESH_SECS);
    parsed.map(|it| it.as_secs()).map_err(|error| format!("{field} is {text:?}: {error}, or never"))
}

/// Parses octal permissions. The error names the field.
pub fn parse_mode(field: &str, text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text.trim(), 8).ok().filter(|mode| *mode <= MODE_MAX);
    mode.ok_or_else(|| format!("{field} is {text:?}: expected octal permissions up to 0777"))
}

impl Import {
    /// A path without empty names or `.`, as the MDS stores it.
    pub fn normal_path(path: &str) -> String {
        let names = path.split('/').filter(|name| !["", "."].contains(name));
        format!("/{}", Vec::from_iter(names).join("/"))
    }

    pub fn validate(&self) -> Result<(), String> {
        let Self { path, keep, refresh_secs, .. } = self;
        check_path("path", path)?;
        let is_long =
            path.len() > PATH_LEN_MAX || path.split('/').any(|it| it.len() > NAME_LEN_MAX);
        if Self::normal_path(path) == "/" || is_long || path.contains(char::is_control) {
            return Err(format!(
                "path is {path:?}: expected a directory below the root, such as /images, with at \
                 most {PATH_LEN_MAX} bytes, {NAME_LEN_MAX} per name, and no control characters"
            ));
        }
        if !SNAPSHOTS.contains(keep) {
            return Err(format!("keep is {keep}: expected 1 to {}", SNAPSHOTS.end()));
        }
        if *refresh_secs != 0 {
            parse_refresh("refresh", &duration_text(*refresh_secs))?;
        }
        let ImportOwner { uid, gid, file_mode, directory_mode } = self.owner.unwrap_or_default();
        if let Some((field, id)) = [("uid", uid), ("gid", gid)].iter().find(|it| it.1 == u32::MAX) {
            return Err(format!("{field} is {id}: expected a lower number"));
        }
        parse_mode("file mode", &format!("{file_mode:o}"))?;
        parse_mode("directory mode", &format!("{directory_mode:o}")).map(drop)
    }

    /// Whether one of the two directories contains the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        Path::new(&self.path).starts_with(&other.path)
            || Path::new(&other.path).starts_with(&self.path)
    }

    /// Whether only its keys are left.
    pub fn is_removed(&self) -> bool {
        self.status.is_none()
    }

    /// The last complete pass, if it has followed the last request.
    pub fn requested_pass(&self) -> Option<&ImportPass> {
        self.status.as_ref()?.last.as_ref().filter(|last| last.request >= self.request)
    }

    /// The error of the last attempt, unless there has been a request since.
    pub fn error(&self) -> Option<&str> {
        let status = self.status.as_ref().filter(|it| it.failed_request >= self.request)?;
        Some(status.error.as_str()).filter(|error| !error.is_empty())
    }
}

impl DataPolicy {
    /// The import that has, or still has, the directory at a path.
    pub fn import_at(&self, path: &str) -> Option<&Import> {
        let path = Import::normal_path(path);
        self.imports.iter().find(|import| import.path == path && !import.is_removed())
    }
}

impl Bucket {
    /// The server, the bucket and the prefix, in one spelling and with a final slash.
    pub fn location(&self) -> String {
        let server = match self.endpoint.trim_end_matches('/') {
            "" => "s3:/".to_owned(),
            endpoint => endpoint.to_ascii_lowercase(),
        };
        match self.prefix.trim_matches('/') {
            "" => format!("{server}/{}/", self.name),
            prefix => format!("{server}/{}/{prefix}/", self.name),
        }
    }
}

impl fmt::Display for ImportPass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { files, bytes, changed, removed, skipped, .. } = self;
        write!(f, "{files} files, {}; {changed} changed, {removed} removed", ByteSize(*bytes))?;
        if *skipped == 0 { Ok(()) } else { write!(f, ", {skipped} skipped") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_of_an_import_are_refused_by_name() {
        let valid = Import { path: "/a/b/".into(), keep: 1, ..Import::default() };
        assert_eq!(valid.validate(), Ok(()));
        let with_path = |path: &str| Import { path: path.into(), ..valid.clone() };
        let owner = Some(ImportOwner { file_mode: 0o4755, ..IMPORT_OWNER_DEFAULT });
        for (import, start) in [
            (with_path("a"), "path is"),
            (with_path("//."), "path is"),
            (with_path("/a/../b"), "path is"),
            (with_path(&format!("/{}", "a".repeat(256))), "path is"),
            (Import { keep: 0, ..valid.clone() }, "keep is 0"),
            (Import { refresh_secs: 1, ..valid.clone() }, "refresh is"),
            (Import { owner, ..valid.clone() }, "file mode is \"4755\""),
        ] {
            let error = import.validate().expect_err(start);
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn a_location_has_one_spelling() {
        let location = |endpoint: &str, prefix: &str| {
            let (endpoint, prefix) = (endpoint.into(), prefix.into());
            Bucket { name: "raw".into(), endpoint, prefix, ..Bucket::default() }.location()
        };
        assert_eq!(location("", ""), "s3://raw/");
        assert_eq!(location("http://S3:1/", "/a/b"), location("http://s3:1", "a/b/"));
    }
}
