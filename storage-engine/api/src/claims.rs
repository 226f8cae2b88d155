//! The paths by which file claims are known; see `claims.proto`.

use crate::proto::VolumeClaim;

/// Snapshots per request for their exclusive bytes.
pub const EXCLUSIVE_OF_MAX: usize = 64;

/// The one form of the path of a directory. With a snapshot, `directory` starts at its top.
pub fn path_of(snapshot: Option<&str>, directory: &str) -> String {
    let names = Vec::from_iter(directory.split('/').filter(|name| !name.is_empty())).join("/");
    match snapshot {
        Some(snapshot) => format!("@{snapshot}/{names}"),
        None => format!("/{names}"),
    }
}

/// The snapshot and the directory of a path.
pub fn split_path(path: &str) -> (Option<&str>, &str) {
    let (snapshot, directory) = path.split_at(path.find('/').unwrap_or(path.len()));
    (snapshot.strip_prefix('@'), directory)
}

/// Whether `path` is the directory `outer`, or is below it.
pub fn is_within(path: &str, outer: &str) -> bool {
    let rest = path.strip_prefix(outer.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl VolumeClaim {
    /// `NAMESPACE/NAME`
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    pub fn is_of_files(&self) -> bool {
        !self.path.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_one_form_and_lies_only_within_its_ancestors() {
        assert_eq!([path_of(None, ""), path_of(None, "a//b/")], ["/", "/a/b"]);
        assert_eq!(split_path(&path_of(Some("v1"), "/a")), (Some("v1"), "/a"));
        assert_eq!(split_path("/@a"), (None, "/@a"));
        assert!(["/", "/a", "/a/b"].iter().all(|outer| is_within("/a/b", outer)));
        assert!(!is_within("/ab", "/a") && !is_within("@v1/a", "/"));
    }
}
