//! Detects a device's content, and creates, checks, mounts, grows and trims file systems.
//!
//! `blank` decides whether a device without a signature may be formatted.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use nix::errno::Errno;
use nix::mount::MsFlags;
use thiserror::Error;
use tokio::process::Command;

use super::mount_options::{MountOptions, has_selinux};
use crate::capability::FsType;

/// Shorter free extents are not trimmed: each costs a replicated write.
const TRIM_BYTES_MIN: u64 = 64 << 10;
/// Maximum number of characters of a tool's output in an error message.
const OUTPUT_MAX: usize = 600;
/// e2fsck exit codes for a clean or fully repaired file system. 2 and 3 also request a reboot,
/// which matters only for a root file system.
const FSCK_CLEAN: [i32; 4] = [0, 1, 2, 3];

/// Why a file system cannot be used.
#[derive(Debug, Error)]
pub enum FilesystemError {
    #[error("read {device}")]
    Read { device: PathBuf, source: std::io::Error },
    #[error("{device} contains {found}: refusing to format it")]
    Foreign { device: PathBuf, found: String },
    #[error(
        "{device} has no file system signature, but data at byte {offset}: refusing to format it. \
         Attach the volume with `curve volume attach`, and repair it with e2fsck or xfs_repair, or \
         erase it with blkdiscard. Raw data needs volumeMode: Block"
    )]
    Unrecognized { device: PathBuf, offset: u64 },
    #[error("update the mark of an unfinished format on {device}")]
    Mark { device: PathBuf, source: std::io::Error },
    #[error("{device} contains {found}, but {wanted} was requested: refusing to format it")]
    OtherType { device: PathBuf, found: &'static str, wanted: &'static str },
    #[error("{device} has no file system and cannot be formatted because it is read-only")]
    BlankReadOnly { device: PathBuf },
    #[error(
        "{fs_type} on {device} was not unmounted cleanly and would lack synced data, because its \
         journal cannot be replayed on a read-only volume: mount the volume writable once, or use \
         ReadOnlyMany without csi.readOnly"
    )]
    NeedsReplay { device: PathBuf, fs_type: &'static str },
    #[error("mountOptions: {fs_type} does not accept {option:?}; see {fs_type}(5) and mount(8)")]
    MountOption { fs_type: &'static str, option: String },
    #[error("mount {fs_type} on {device} with options {options:?}: {errno}{diagnosis}")]
    Mount {
        device: PathBuf,
        fs_type: &'static str,
        options: String,
        errno: Errno,
        diagnosis: String,
    },
    #[error("commit the journal of {path}")]
    Sync { path: PathBuf, source: std::io::Error },
    #[error("start {tool}")]
    Start { tool: &'static str, source: std::io::Error },
    #[error("{tool} on {device} failed ({status}): {output}")]
    Tool { tool: &'static str, device: PathBuf, status: String, output: String },
}

/// The detected content of a device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// Nothing but zeros if `zeroed`, as in a new volume, or else what an unfinished format left.
    Blank {
        zeroed: bool,
    },
    Filesystem(FsType),
    /// Anything else, as the tools name it.
    Foreign(String),
}

/// What to do before the device can be mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Preparation {
    Format {
        fs_type: FsType,
        zeroed: bool,
    },
    Check(FsType),
    /// Mount as it is.
    Nothing(FsType),
}

/// Decides, given what was found and what is wanted (`None`: any).
pub fn plan(
    device: &Path,
    content: &Content,
    wanted: Option<FsType>,
    read_only: bool,
) -> Result<Preparation, FilesystemError> {
    let device = || device.to_owned();
    match content {
        Content::Blank { .. } if read_only => {
            Err(FilesystemError::BlankReadOnly { device: device() })
        }
        Content::Blank { zeroed } => {
            let fs_type = wanted.unwrap_or(FsType::DEFAULT);
            Ok(Preparation::Format { fs_type, zeroed: *zeroed })
        }
        Content::Foreign(found) => {
            Err(FilesystemError::Foreign { device: device(), found: found.clone() })
        }
        Content::Filesystem(found) => match wanted {
            Some(wanted) if wanted != *found => Err(FilesystemError::OtherType {
                device: device(),
                found: found.as_str(),
                wanted: wanted.as_str(),
            }),
            // A check repairs, so it needs a writable device. XFS replays its log at mount time,
            // and its checker must not run before that.
            _ if read_only || *found == FsType::Xfs => Ok(Preparation::Nothing(*found)),
            _ => Ok(Preparation::Check(*found)),
        },
    }
}

/// The content that a device's signatures name. `None` if it has none, or is unreadable.
pub async fn probe(device: &Path) -> Result<Option<Content>, FilesystemError> {
    let blkid = ["-p", "-s", "TYPE", "-s", "PTTYPE", "-o", "export"];
    let output = run("blkid", &blkid, device).await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let value = |key: &str| {
        text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).map(str::to_owned)
    };
    match (output.status.code(), value("TYPE"), value("PTTYPE")) {
        (Some(0), Some(found), _) => Ok(Some(match FsType::from_name(&found) {
            Some(fs_type) => Content::Filesystem(fs_type),
            None => Content::Foreign(found),
        })),
        (Some(0), None, Some(table)) => {
            Ok(Some(Content::Foreign(format!("a {table} partition table"))))
        }
        // 2: nothing found, or nothing that blkid's low-level probe is sure of.
        (Some(2), ..) => signatures(device).await,
        (Some(8), ..) => Ok(Some(Content::Foreign("several signatures".to_owned()))),
        _ => Err(failed("blkid", device, &output)),
    }
}

/// The second opinion: `wipefs` lists every signature, also those that `blkid` discounts.
async fn signatures(device: &Path) -> Result<Option<Content>, FilesystemError> {
    let output = run("wipefs", &["--no-act", "--parsable", "--output", "TYPE"], device).await?;
    if !output.status.success() {
        return Err(failed("wipefs", device, &output));
    }
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let found: Vec<&str> =
        text.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')).collect();
    let content = Content::Foreign(format!("the signature of {}", found.join(", ")));
    Ok((!found.is_empty()).then_some(content))
}

/// Creates a file system. Skips the discard pass: a new volume has nothing to discard, and on a
/// large one the pass takes minutes.
///
/// The engine must read a 4 KiB block to write a part of it. By default ext4 below 512 MiB has
/// blocks of 1 KiB, and XFS writes its log in sectors of 512 bytes, so both sizes are explicit.
pub async fn format(device: &Path, fs_type: FsType, zeroed: bool) -> Result<(), FilesystemError> {
    // If the device reads as zeros, mkfs can skip zeroing the inode tables.
    let extended = if zeroed { "nodiscard,assume_storage_prezeroed=1" } else { "nodiscard" };
    let (tool, arguments): (_, &[&str]) = match fs_type {
        FsType::Ext4 => ("mkfs.ext4", &["-q", "-F", "-b", "4096", "-m", "0", "-E", extended]),
        FsType::Xfs => ("mkfs.xfs", &["-q", "-f", "-K", "-s", "size=4096"]),
    };
    tracing::info!(device = %device.display(), tool, zeroed, "formatting device");
    expect_success(tool, device, run(tool, arguments, device).await?)
}

/// Checks, and repairs what can be repaired safely, before the file system is mounted.
pub async fn check(device: &Path, fs_type: FsType) -> Result<(), FilesystemError> {
    match fs_type {
        FsType::Xfs => Ok(()),
        FsType::Ext4 => {
            let output = run("e2fsck", &["-p"], device).await?;
            match output.status.code() {
                Some(code) if FSCK_CLEAN.contains(&code) => Ok(()),
                _ => Err(failed("e2fsck", device, &output)),
            }
        }
    }
}

/// Mounts the device at a directory. The kernel replays the journal, even for a read-only mount; if
/// the device is read-only too, the error is `NeedsReplay`.
pub async fn mount(
    device: &Path,
    path: &Path,
    fs_type: FsType,
    options: &MountOptions,
) -> Result<(), FilesystemError> {
    let (from, at, options) = (device.to_owned(), path.to_owned(), options.clone());
    let mounting = tokio::task::spawn_blocking(move || mount_now(&from, &at, fs_type, &options));
    let mut mounted = mounting.await.expect("does not panic");
    if let (FsType::Xfs, Err(FilesystemError::Mount { errno, diagnosis, .. })) =
        (fs_type, &mut mounted)
        && [Errno::EUCLEAN, Errno::EBADMSG].contains(errno)
    {
        // Diagnose only. An XFS repair may lose files, so an administrator must decide on it.
        let output = run("xfs_repair", &["-n"], device).await?;
        *diagnosis = format!("; xfs_repair -n says: {}", shorten(&output));
    }
    mounted
}

fn mount_now(
    device: &Path,
    path: &Path,
    fs_type: FsType,
    options: &MountOptions,
) -> Result<(), FilesystemError> {
    let mut data = options.data_for(has_selinux());
    if fs_type == FsType::Xfs {
        // A clone has the UUID of its origin, and either may be mounted first.
        data.push("nouuid".to_owned());
    }
    let fs_type = fs_type.as_str();
    let mount = |source: &Path, flags, data: &str| {
        nix::mount::mount(Some(source), path, Some(fs_type), flags, Some(data))
    };
    let Err(errno) = mount(device, options.flags, &data.join(",")) else { return Ok(()) };
    // The kernel parses the options before it opens the device. With a source that is no block
    // device, a bad option fails with EINVAL and a good one with ENOTBLK.
    let is_rejected = |option: &&String| {
        mount(Path::new("/dev/null"), MsFlags::empty(), option) == Err(Errno::EINVAL)
    };
    let device = device.to_owned();
    if errno == Errno::EROFS && options.is_read_only() {
        Err(FilesystemError::NeedsReplay { device, fs_type })
    } else if let Some(option) = data.iter().find(is_rejected) {
        Err(FilesystemError::MountOption { fs_type, option: option.clone() })
    } else {
        let (options, diagnosis) = (data.join(","), String::new());
        Err(FilesystemError::Mount { device, fs_type, options, errno, diagnosis })
    }
}

/// Grows the mounted file system to the size of its device; a no-op if it already fits. Online ext4
/// resize needs CAP_SYS_RESOURCE, which root lacks in some environments.
pub async fn grow(device: &Path, path: &Path, fs_type: FsType) -> Result<(), FilesystemError> {
    let (tool, output) = match fs_type {
        FsType::Ext4 => ("resize2fs", run("resize2fs", &[], device).await?),
        FsType::Xfs => ("xfs_growfs", run("xfs_growfs", &["-d"], path).await?),
    };
    expect_success(tool, device, output)
}

/// Grows an unmounted ext4 file system. Slower than `grow`, because it needs a full check first,
/// but it needs no extra capability.
pub async fn grow_unmounted(device: &Path) -> Result<(), FilesystemError> {
    let output = run("e2fsck", &["-f", "-p"], device).await?;
    if output.status.code().is_none_or(|code| !FSCK_CLEAN.contains(&code)) {
        return Err(failed("e2fsck", device, &output));
    }
    expect_success("resize2fs", device, run("resize2fs", &[], device).await?)
}

/// Discards the free space in a range of a mounted file system, until `stop` completes. Returns
/// only once fstrim has exited, because it keeps the file system busy.
pub async fn trim(
    path: &Path,
    offset: u64,
    len: u64,
    stop: impl Future<Output = ()>,
) -> Result<(), FilesystemError> {
    let start = |source| FilesystemError::Start { tool: "fstrim", source };
    let mut command = Command::new("fstrim");
    command.args([format!("--offset={offset}"), format!("--length={len}")]);
    command.arg(format!("--minimum={TRIM_BYTES_MIN}")).arg(path).env("LC_ALL", "C");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(start)?;
    tokio::select! {
        _ = child.wait() => {}
        () = stop => return child.kill().await.map_err(start),
    }
    let output = child.wait_with_output().await.map_err(start)?;
    // The file system has not grown to the size of its device yet.
    let is_beyond_end =
        offset > 0 && String::from_utf8_lossy(&output.stderr).contains("Invalid argument");
    if is_beyond_end { Ok(()) } else { expect_success("fstrim", path, output) }
}

/// Waits until XFS has freed the blocks of deleted files. It does so in the background, and a sync
/// does not wait for that, but the removal of speculative preallocations does.
pub async fn finish_xfs_deletions(path: &Path) -> Result<(), FilesystemError> {
    expect_success("xfs_spaceman", path, run("xfs_spaceman", &["-c", "prealloc"], path).await?)
}

/// Commits the journal of the file system at `path`, by a change of its root that keeps every value
/// but the ctime. `syncfs` would consume a write error that the unstage must report.
pub async fn commit_journal(path: &Path) -> Result<(), FilesystemError> {
    let root = path.to_owned();
    let sync = move || {
        let root = File::open(root)?;
        std::os::unix::fs::fchown(&root, None, None)?;
        root.sync_all()
    };
    let synced = tokio::task::spawn_blocking(sync).await.expect("does not panic");
    synced.map_err(|source| FilesystemError::Sync { path: path.to_owned(), source })
}

fn expect_success(
    tool: &'static str,
    device: &Path,
    output: Output,
) -> Result<(), FilesystemError> {
    if output.status.success() { Ok(()) } else { Err(failed(tool, device, &output)) }
}

async fn run(tool: &'static str, args: &[&str], last: &Path) -> Result<Output, FilesystemError> {
    let mut command = Command::new(tool);
    command.args(args).arg(last);
    // The output ends up in error messages, so keep it in English.
    command.env("LC_ALL", "C").stdin(std::process::Stdio::null());
    command.output().await.map_err(|source| FilesystemError::Start { tool, source })
}

fn failed(tool: &'static str, device: &Path, output: &Output) -> FilesystemError {
    let status = match (output.status.code(), output.status.signal()) {
        (Some(code), _) => format!("status {code}"),
        (None, signal) => format!("signal {}", signal.unwrap_or(0)),
    };
    FilesystemError::Tool { tool, device: device.to_owned(), status, output: shorten(output) }
}

fn shorten(output: &Output) -> String {
    let all = [&output.stderr[..], &output.stdout[..]].map(String::from_utf8_lossy).join(" ");
    let line = all.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(OUTPUT_MAX) {
        Some((cut, _)) => format!("{}…", &line[..cut]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_blank_writable_device_is_formatted() {
        let device = Path::new("/dev/loop3");
        let blank = Content::Blank { zeroed: true };
        let made = plan(device, &blank, Some(FsType::Xfs), false).expect("blank");
        assert_eq!(made, Preparation::Format { fs_type: FsType::Xfs, zeroed: true });
        let made = plan(device, &blank, None, false).expect("blank");
        assert_eq!(made, Preparation::Format { fs_type: FsType::Ext4, zeroed: true });
        assert!(plan(device, &blank, None, true).is_err());
        for content in [
            Content::Foreign("LVM2_member".to_owned()),
            Content::Filesystem(FsType::Ext4),
            Content::Filesystem(FsType::Xfs),
        ] {
            for wanted in [None, Some(FsType::Ext4), Some(FsType::Xfs)] {
                for read_only in [false, true] {
                    let plan = plan(device, &content, wanted, read_only);
                    assert!(!matches!(plan, Ok(Preparation::Format { .. })), "{content:?}");
                }
            }
        }
    }

    #[test]
    fn another_file_system_than_asked_for_is_refused_by_name() {
        let content = Content::Filesystem(FsType::Xfs);
        let error = plan(Path::new("/dev/x"), &content, Some(FsType::Ext4), false);
        let text = error.expect_err("refused").to_string();
        assert!(text.contains("xfs") && text.contains("ext4"), "{text}");
    }

    /// A partition table with one Linux partition, on a disk of 4 MiB.
    fn mbr() -> Vec<u8> {
        let mut disk = vec![0; 4 << 20];
        disk[446 + 4] = 0x83;
        disk[446 + 8..446 + 12].copy_from_slice(&2048_u32.to_le_bytes());
        disk[446 + 12..446 + 16].copy_from_slice(&4096_u32.to_le_bytes());
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        disk
    }

    #[tokio::test]
    async fn content_is_recognized_on_real_bytes() {
        let dir = tempfile::tempdir().expect("tempdir");
        let image = dir.path().join("image");
        File::create(&image).and_then(|file| file.set_len(400 << 20)).expect("create");
        assert_eq!(probe(&image).await.expect("probe"), None);
        for fs_type in [FsType::Ext4, FsType::Xfs] {
            format(&image, fs_type, true).await.expect("format");
            assert_eq!(probe(&image).await.expect("probe"), Some(Content::Filesystem(fs_type)));
        }
        std::fs::write(&image, mbr()).expect("write");
        assert!(matches!(probe(&image).await.expect("probe"), Some(Content::Foreign(_))));
    }
}
