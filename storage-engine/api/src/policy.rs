//! Parses and validates tenants and data policies, alike for the CLI, the operator and the MDS.
//! Errors are messages for users.

mod copies;
mod imports;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use curve_types::{ByteSize, LimitKind, duration_text, is_dns_label, parse_duration};

pub use self::imports::{
    IMPORT_OWNER_DEFAULT, IMPORT_SNAPSHOTS_DEFAULT, parse_mode, parse_refresh,
};
use crate::proto::{
    Lifecycle, LifecycleRule, LifecycleRun, Tenant, TenantQuota, TenantUsage, Trash, Warmup,
    WarmupProgress,
};

/// Owns everything that no other tenant does. Stored and sent as an empty name.
pub const DEFAULT_TENANT: &str = "default";
/// The paths of all unfinished warm-ups, which are part of the MDS's state.
pub const WARMUP_PATH_BYTES_MAX: usize = 1 << 20;
/// The ages of lifecycle rules and of files in the trash.
pub const AGES_SECS: RangeInclusive<u64> = 1..=36_500 * DAY_SECS;
const RULES_MAX: usize = 64;
const NAMESPACES_MAX: usize = 1000;
const PATH_LEN_MAX: usize = 4096;
const DAY_SECS: u64 = 86_400;
const RETENTION_SECS_DEFAULT: u64 = 7 * DAY_SECS;
const MOVE_RATE_DEFAULT: u64 = 32 << 20;

/// A stored tenant name as users see it.
pub fn tenant_name(stored: &str) -> &str {
    if stored.is_empty() { DEFAULT_TENANT } else { stored }
}

/// The name of the volume that a restore fills. The MDS deletes it if the restore is killed.
pub fn staging_volume(number: u64) -> String {
    format!("restoring-{number:016x}")
}

pub fn is_staging_volume(name: &str) -> bool {
    let number = name.rsplit_once('-').and_then(|(_, hex)| u64::from_str_radix(hex, 16).ok());
    number.is_some_and(|number| staging_volume(number) == name)
}

/// Parses an age into seconds. The error names the field.
pub fn parse_age(field: &str, text: &str) -> Result<u64, String> {
    match parse_duration(text, AGES_SECS) {
        Ok(age) => Ok(age.as_secs()),
        Err(error) if text.trim().is_empty() => Err(format!("{field} is missing: {error}")),
        Err(error) => Err(format!("{field} is {text:?}: {error}")),
    }
}

/// Requires a path from the root of the file system.
pub fn check_path(field: &str, path: &str) -> Result<(), String> {
    if path.len() > PATH_LEN_MAX {
        return Err(format!("{field} has {} bytes: expected at most {PATH_LEN_MAX}", path.len()));
    }
    if !path.starts_with('/') || path.contains('\0') || path.split('/').any(|name| name == "..") {
        return Err(format!(
            "{field} is {path:?}: expected an absolute path within the file system, without \"..\", \
             such as /datasets/images"
        ));
    }
    Ok(())
}

pub fn check_rate(field: &str, bytes_per_second: u64) -> Result<(), String> {
    LimitKind::BytesPerSecond.check(bytes_per_second).map_err(|error| format!("{field} {error}"))
}

/// A lifecycle rule as a user wrote it.
#[derive(Clone, Copy)]
pub struct RuleText<'a> {
    pub name: &'a str,
    pub path: &'a str,
    pub after: &'a str,
    pub since: &'a str,
    pub action: &'a str,
}

impl RuleText<'_> {
    pub fn parse(self) -> Result<LifecycleRule, String> {
        let named = |problem| format!("rule {:?}: {problem}", self.name);
        let is_second =
            |field, text: &str, [first, second]: [&str; 2]| match text.trim().to_lowercase() {
                text if text == first || text == second => Ok(text == second),
                _ => Err(named(format!("{field} is {text:?}: expected {first} or {second}"))),
            };
        let rule = LifecycleRule {
            name: self.name.to_owned(),
            path: self.path.to_owned(),
            after_secs: parse_age("after", self.after).map_err(named)?,
            by_access: is_second("since", self.since, ["modification", "access"])?,
            expires: is_second("action", self.action, ["move", "expire"])?,
        };
        rule.validate().map(|()| rule)
    }
}

impl LifecycleRule {
    pub fn action(&self) -> &'static str {
        if self.expires { "expire" } else { "move" }
    }

    pub fn since(&self) -> &'static str {
        if self.by_access { "access" } else { "modification" }
    }

    fn validate(&self) -> Result<(), String> {
        let Self { name, path, after_secs, .. } = self;
        let named = |problem| format!("rule {name:?}: {problem}");
        if !(1..=63).contains(&name.len()) || name.contains(char::is_control) {
            return Err(named("expected a name of 1 to 63 printable characters".to_owned()));
        }
        check_path("path", path).map_err(named)?;
        if path.contains("**") || path.contains(['?', '[', '{']) || path.trim() != path {
            return Err(named(format!(
                "path is {path:?}: expected no trailing space, and no wildcard but a single *; a \
                 directory includes everything below it"
            )));
        }
        parse_age("after", &duration_text(*after_secs)).map(drop).map_err(named)
    }
}

impl Lifecycle {
    /// `can_move`: the file system has both a pool and a bucket.
    pub fn validate(&self, can_move: bool) -> Result<(), String> {
        if self.rules.len() > RULES_MAX {
            return Err(format!("{} rules: expected at most {RULES_MAX}", self.rules.len()));
        }
        let mut names = BTreeSet::new();
        for rule in &self.rules {
            rule.validate()?;
            if !names.insert(&rule.name) {
                return Err(format!("rule {:?} is listed twice: expected unique names", rule.name));
            }
            if !rule.expires && !can_move {
                return Err(format!(
                    "rule {:?}: action is move, which needs a file system with both a pool and a \
                     bucket",
                    rule.name
                ));
            }
        }
        check_rate("the rate of moves", self.bytes_per_second)
    }

    /// Bytes per second.
    pub fn move_rate(&self) -> u64 {
        if self.bytes_per_second == 0 { MOVE_RATE_DEFAULT } else { self.bytes_per_second }
    }
}

impl fmt::Display for LifecycleRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { moved_files, moved_bytes, expired_files, failed_files, error, .. } = self;
        write!(
            f,
            "moved {moved_files} files ({}), expired {expired_files}",
            ByteSize(*moved_bytes)
        )?;
        if error.is_empty() { Ok(()) } else { write!(f, ", failed {failed_files}: {error}") }
    }
}

impl Warmup {
    pub fn has_ended(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.has_ended)
    }
}

impl fmt::Display for WarmupProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bytes, total) = (ByteSize(self.bytes), ByteSize(self.total_bytes));
        write!(f, "{} of {} files, {bytes} of {total}", self.files, self.total_files)
    }
}

impl Trash {
    pub fn kept_secs(&self) -> u64 {
        if self.retention_secs == 0 { RETENTION_SECS_DEFAULT } else { self.retention_secs }
    }
}

/// Of the pools that a tenant may be held to.
const POOLS_MAX: usize = 64;
const POOL_NAME_LEN_MAX: usize = 128;

impl Tenant {
    /// The common name in the tenant's certificates.
    pub fn subject(&self) -> String {
        format!("{}/{}", self.name, self.id)
    }

    /// Checks the pool of new storage.
    pub fn check_pool(&self, pool: &str) -> Result<(), String> {
        if self.pools.is_empty() || self.pools.iter().any(|it| it == pool) {
            return Ok(());
        }
        let (name, allowed) = (&self.name, self.pools.join(", "));
        Err(format!("tenant {name:?} may not use pool {pool:?}: expected one of {allowed}"))
    }

    /// Checks the encryption of a new volume or file system.
    pub fn check_encryption(&self, what: &str, is_encrypted: bool) -> Result<(), String> {
        if is_encrypted || !self.requires_encryption {
            return Ok(());
        }
        Err(format!("tenant {:?} requires encryption, but {what:?} is not encrypted", self.name))
    }

    pub fn validate(&self) -> Result<(), String> {
        let label = "lower-case letters, digits and '-'";
        if !is_dns_label(&self.name) || self.name.len() > 40 || self.name == DEFAULT_TENANT {
            return Err(format!(
                "name is {:?}: expected 1 to 40 {label}, and not {DEFAULT_TENANT:?}",
                self.name
            ));
        }
        if self.namespaces.len() > NAMESPACES_MAX {
            let count = self.namespaces.len();
            return Err(format!("{count} namespaces: expected at most {NAMESPACES_MAX}"));
        }
        if let Some(bad) = self.namespaces.iter().find(|namespace| !is_dns_label(namespace)) {
            return Err(format!("namespace is {bad:?}: expected 1 to 63 {label}"));
        }
        if self.pools.len() > POOLS_MAX {
            return Err(format!("{} pools: expected at most {POOLS_MAX}", self.pools.len()));
        }
        if let Some(bad) =
            self.pools.iter().find(|pool| !(1..=POOL_NAME_LEN_MAX).contains(&pool.len()))
        {
            return Err(format!(
                "pool is {bad:?}: expected a name of 1 to {POOL_NAME_LEN_MAX} bytes"
            ));
        }
        let limits = self.limits.unwrap_or_default();
        for (field, rate) in
            [("iops", limits.iops), ("metadata operations", limits.metadata_operations)]
        {
            LimitKind::Iops.check(rate).map_err(|error| format!("{field} {error}"))?;
        }
        check_rate("bytes per second", limits.bytes)?;
        check_rate("file bytes per second", limits.file_bytes)
    }
}

/// One resource of a tenant.
pub struct Resource {
    pub name: &'static str,
    pub used: u64,
    pub quota: Option<u64>,
}

impl Resource {
    pub fn all(usage: TenantUsage, quota: Option<TenantQuota>) -> [Self; 4] {
        let quota = quota.unwrap_or_default();
        [
            ("bytes", usage.bytes, quota.bytes),
            ("volumes", usage.volumes, quota.volumes),
            ("snapshots", usage.snapshots, quota.snapshots),
            ("inodes", usage.inodes, quota.inodes),
        ]
        .map(|(name, used, quota)| Self { name, used, quota })
    }

    pub fn text(&self, amount: u64) -> String {
        if self.name == "bytes" { ByteSize(amount).to_string() } else { amount.to_string() }
    }
}

/// `3` or `3 of 10`.
impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(self.used))?;
        self.quota.map_or(Ok(()), |quota| write!(f, " of {}", self.text(quota)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: RuleText<'_> = RuleText {
        name: "old",
        path: "/runs/*/logs/",
        after: "30d",
        since: "Access",
        action: "move",
    };

    #[test]
    fn ages_are_read_as_people_write_them() {
        for (text, shown) in [
            ("30d", "30d"),
            (" 30 days", "30d"),
            ("2w", "14d"),
            ("1h30m", "90m"),
            ("720h", "30d"),
            ("1.5h", "90m"),
            ("61s", "61s"),
        ] {
            assert_eq!(parse_age("after", text).map(duration_text).as_deref(), Ok(shown));
        }
    }

    #[test]
    fn a_rule_that_could_be_misread_is_refused_by_name() {
        assert!(RULE.parse().is_ok_and(|rule| rule.by_access && !rule.expires));
        let ages = ["", "30", "0d", "-3d", "3d ago", "6M", "6mo", "1y", "30x", "99999d"];
        let paths = ["", "logs", "./logs", "/a/../b", "/a/**/b", "/a?", "/{a,b}", "/a "];
        let ages = ages.map(|after| (RuleText { after, ..RULE }, "after is"));
        let paths = paths.map(|path| (RuleText { path, ..RULE }, "path is"));
        let others = [
            (RuleText { action: "", ..RULE }, "action is"),
            (RuleText { since: "ctime", ..RULE }, "since is"),
        ];
        for (rule, field) in ages.into_iter().chain(paths).chain(others) {
            let error = rule.parse().expect_err(rule.after);
            assert!(error.starts_with(&format!("rule \"old\": {field}")), "{error}");
        }
    }
}
