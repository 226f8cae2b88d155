//! The parts of a `CurveFileSystem` about its shared cache, lifecycle rules, trash and metadata copies.

use curve_types::DURATION_PATTERN;
use kube::KubeSchema;
use kube::core::{Message, Rule};
use serde::{Deserialize, Serialize};

use super::quantity::{Quantity, at_least};

/// A cache of the bucket that all nodes share.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = at_least("size", 16).message("size must be 16Mi or more"))]
pub struct CachePool {
    /// Name of a pool of the cluster. In another pool the cache starts empty.
    #[schemars(length(min = 1, max = 40))]
    pub name: String,
    /// Size before replication. It counts as provisioned space of the pool.
    pub size: Quantity,
}

/// Rules that move or expire old files.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileLifecycle {
    /// If several apply to a file, expiry wins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub rules: Vec<FileRule>,
    /// Bandwidth of moves. Defaults to 32Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<Quantity>,
}

/// A check whose message starts with the rule's name.
fn named(check: &str, problem: &str) -> Rule {
    Rule::new(check).message(Message::Expression(format!("'rule ' + self.name + ': {problem}'")))
}

/// One lifecycle rule.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = named("self.path.startsWith('/')", "path must be absolute, such as /runs"),
    validation = named(
        &format!("has(self.after) && self.after.matches('{DURATION_PATTERN}')"),
        "after must be an age in s, m (minutes), h, d or w, such as 30d",
    ),
)]
pub struct FileRule {
    /// A unique name.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// The files at and below this absolute path. `*` matches within a name, as in `/volumes/*/tmp`.
    #[schemars(length(max = 4096))]
    pub path: String,
    /// The age from which the rule applies, such as `12h` or `30d`. Required.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 32))]
    pub after: String,
    /// Whether the age counts from the last `modification` (the default) or `access`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^([Mm]odification|[Aa]ccess)$"))]
    pub since: Option<String>,
    /// `move` the contents from the pool to the bucket, or `expire` the file to the trash.
    #[schemars(regex(pattern = "^([Mm]ove|[Ee]xpire)$"))]
    pub action: String,
}

/// Where expired files go, and optionally removed ones.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileTrash {
    /// How long files stay in the trash. If unset, `7d`, or the longer time that was set before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    pub retention: Option<String>,
    /// `rm` moves files to the trash too.
    #[serde(default)]
    pub on_delete: bool,
}

/// Copies of the metadata in the bucket, from which any cluster can restore the file system.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MetadataCopies {
    /// The time between copies, or `"off"`, which deletes all copies. Defaults to `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), regex(pattern = format!("^([Oo]ff)$|{DURATION_PATTERN}")))]
    pub every: Option<String>,
    /// The number of copies to keep, each with the blocks of its files. Defaults to 24, or to 2 with
    /// a pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>", range(min = 1, max = 1000))]
    pub keep: Option<u32>,
}

/// The metadata copy in `data.s3` that a file system starts from.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileRestore {
    /// Name or id of the file system that made the copies. Defaults to the name of this object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 128))]
    pub from: String,
    /// Number of the copy. Defaults to the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>", range(min = 1))]
    pub copy: Option<u64>,
    /// Become the owner of the objects, and so writable. This deletes all other copies, and makes
    /// the previous owner read-only for good. It can be set later, and cannot be undone.
    #[serde(default)]
    pub take_over: bool,
    /// Leave out the files in parts of the copy that are missing or corrupt, instead of failing.
    #[serde(default)]
    pub skip_damaged: bool,
}
