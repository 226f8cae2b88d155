//! Mount options, in `mount -o` syntax.

use std::time::Duration;

use nix::mount::MsFlags;
use serde::{Deserialize, Serialize};

use crate::fuse::Ttl;

/// Option names and their flags.
const FLAGS: [(&str, MsFlags); 12] = [
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
    ("lazytime", MsFlags::MS_LAZYTIME),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", MsFlags::MS_DIRSYNC),
    ("nosymfollow", MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW)),
];

/// Mutually exclusive.
const ATIME: MsFlags =
    MsFlags::MS_NOATIME.union(MsFlags::MS_RELATIME).union(MsFlags::MS_STRICTATIME);
/// Seconds. Well below the grace period of orphan inodes, so that a kernel with a stale directory
/// entry can still open the file.
const ACTIMEO_MAX: u64 = 60;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    /// `MsFlags` bits.
    flags: u64,
    /// Seconds for which the kernel caches entries and attributes without invalidation, as in NFS.
    actimeo: Option<u64>,
    /// `close` and changes of names may return before the commit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) writeback: bool,
    /// Selects nothing here. An agent of 0.3.0 that takes the mount over drops stale pages only if the
    /// saved options have this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    exclusive: bool,
    /// Seconds after which a call or an unmount stops waiting for the storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    io_deadline_secs: Option<u64>,
}

impl Options {
    /// The error names the invalid option and lists the valid ones.
    pub fn parse<T: AsRef<str>>(words: &[T]) -> Result<Self, String> {
        let mut options = Self::default();
        for word in words.iter().map(AsRef::as_ref).filter(|word| *word != "rw") {
            let seconds = word.strip_prefix("actimeo=").and_then(|seconds| seconds.parse().ok());
            if let Some(text) = word.strip_prefix("io-deadline=") {
                let deadline = curve_types::parse_io_deadline(text)
                    .map_err(|error| format!("mount option io-deadline is {text:?}: {error}"))?;
                options.io_deadline_secs = Some(deadline.as_secs());
                continue;
            }
            match (FLAGS.iter().find(|(name, _)| *name == word), seconds) {
                (Some((_, flag)), _) => options.flags |= flag.bits(),
                _ if word == "writeback" => options.writeback = true,
                _ if word == "exclusive" => options.exclusive = true,
                (_, Some(..=ACTIMEO_MAX)) => options.actimeo = seconds,
                _ => {
                    let names = FLAGS.map(|(name, _)| name).join(", ");
                    return Err(format!(
                        "{word:?} is not a supported mount option: expected rw, {names}, \
                         writeback, exclusive, io-deadline=DURATION, actimeo=SECONDS \
                         (0 to {ACTIMEO_MAX})"
                    ));
                }
            }
        }
        Ok(options)
    }

    /// Fills in the file system's default options where `self` does not override them.
    pub fn or<T: AsRef<str>>(self, defaults: &[T]) -> Result<Self, String> {
        let defaults = Self::parse(defaults)?;
        let replaced = if self.flags().intersects(ATIME) { ATIME.bits() } else { 0 };
        let flags = self.flags | defaults.flags & !replaced;
        Ok(Self {
            flags,
            actimeo: self.actimeo.or(defaults.actimeo),
            writeback: self.writeback || defaults.writeback,
            exclusive: self.exclusive || defaults.exclusive,
            io_deadline_secs: self.io_deadline_secs,
        })
    }

    /// How long to wait for storage that is unavailable or full; `None` for as long as it takes.
    pub fn io_deadline(self) -> Option<Duration> {
        self.io_deadline_secs.map(Duration::from_secs)
    }

    /// These options with other flags.
    pub(super) fn with_flags(self, flags: MsFlags) -> Self {
        Self { flags: flags.bits(), ..self }
    }

    /// The flags of a mount, from its options in the mount table.
    pub(super) fn flags_in_table(words: &[String]) -> MsFlags {
        let listed = FLAGS.iter().filter(|(name, _)| words.iter().any(|word| word == name));
        let flags = listed.fold(MsFlags::empty(), |all, (_, flag)| all | *flag);
        if flags.intersects(ATIME) { flags } else { flags | MsFlags::MS_STRICTATIME }
    }

    /// These options with `ro`.
    pub fn read_only(self) -> Self {
        self.with_flags(self.flags() | MsFlags::MS_RDONLY)
    }

    /// These options as an agent must save them for a mount that it makes. They do not fit a mount
    /// that an older agent has made, whose kernel may still revalidate pages.
    pub fn for_successor(self) -> Self {
        Self { exclusive: true, ..self }
    }

    /// These options for a snapshot. Nothing in it changes, so the timeout only bounds how long
    /// names and attributes outlast its deletion.
    pub(super) fn for_snapshot(self) -> Self {
        Self { actimeo: self.actimeo.or(Some(ACTIMEO_MAX)), ..self.read_only() }
    }

    pub fn is_read_only(self) -> bool {
        self.flags().contains(MsFlags::MS_RDONLY)
    }

    pub(super) fn flags(self) -> MsFlags {
        MsFlags::from_bits_retain(self.flags)
    }

    /// Cache timeouts for an inode of this type. On a writable mount only directories have their
    /// entries cached, because opening a file by a stale name could overwrite the wrong file.
    pub(super) fn ttl(self, mode: u32) -> Ttl {
        let may_be_old = mode & libc::S_IFMT == libc::S_IFDIR || self.is_read_only();
        let attributes = self.cached_for();
        Ttl { name: if may_be_old { attributes } else { Duration::ZERO }, attributes }
    }

    pub(super) fn cached_for(self) -> Duration {
        Duration::from_secs(self.actimeo.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_has_an_io_deadline_only_if_it_asks_for_one() {
        assert_eq!(Options::default().io_deadline(), None);
        let options = Options::parse(&["io-deadline=10m"]).expect("valid");
        let options = options.or(&["noatime".to_owned()]).expect("valid");
        assert_eq!(options.io_deadline(), Some(Duration::from_secs(600)));
        for wrong in ["io-deadline=", "io-deadline=0s", "io-deadline=10"] {
            let error = Options::parse(&[wrong]).expect_err("invalid");
            assert!(error.contains("io-deadline is") && error.contains("such as 10m"), "{error}");
        }
    }

    #[test]
    fn an_unknown_mount_option_is_refused_with_the_known_ones() {
        let options = Options::parse(&["noatime", "rw", "nodev"]).expect("known");
        assert_eq!(options.flags(), MsFlags::MS_NOATIME | MsFlags::MS_NODEV);
        for wrong in ["nolock", "actimeo=61", "actimeo=soon"] {
            let error = Options::parse(&["noatime", wrong]).expect_err("unknown");
            assert!(error.contains(wrong) && error.contains("nosuid"), "{error}");
        }
    }

    #[test]
    fn a_mount_has_the_options_of_its_file_system_unless_it_says_otherwise() {
        let with = |words: &[&str]| Options::parse(words)?.or(&["noatime", "nodev", "actimeo=5"]);
        assert_eq!(with(&["ro"]), Options::parse(&["ro", "noatime", "nodev", "actimeo=5"]));
        assert_eq!(
            with(&["relatime", "actimeo=0"]),
            Options::parse(&["relatime", "nodev", "actimeo=0"])
        );
    }
}
