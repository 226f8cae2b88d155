//! `curve fs mount --background`, and the `mount.curve` helper that mount(8) runs.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::Parser;

use super::CacheArgs;
use crate::connection::ClusterArgs;

pub const LOG_DEFAULT: &str = "/var/log/curve/mount.log";
/// Set for the process that serves a background mount, which gets the same arguments.
const SERVER: &str = "CURVE_MOUNT_SERVER";
/// Mount options that are flags of `curve fs mount`.
const FLAGS: [&str; 6] =
    ["config", "memory", "cache-dir", "cache-size", "cache-write-rate", "log-file"];
/// Options without an effect here, with or without a value.
const IGNORED: [&[&str]; 3] = [
    // For mount(8), which itself adds the `noexec`, `nosuid` and `nodev` that some of them imply.
    &[
        "", "defaults", "auto", "noauto", "nofail", "_netdev", "comment", "user", "nouser",
        "users", "nousers", "owner", "noowner", "group", "nogroup", "helper", "uhelper",
    ],
    // The defaults, and flags that the kernel does not apply to FUSE.
    &[
        "dev",
        "exec",
        "suid",
        "async",
        "atime",
        "diratime",
        "norelatime",
        "nostrictatime",
        "nolazytime",
        "symfollow",
        "iversion",
        "noiversion",
        "mand",
        "nomand",
        "silent",
        "loud",
    ],
    // Every mount has these, and a remount repeats them from the mount table.
    &["allow_other", "default_permissions", "acl", "user_xattr", "user_id", "group_id"],
];

/// Mount a Curve file system, as in `mount -t curve -o config=/etc/curve/client.toml NAME DIRECTORY`.
#[derive(Parser)]
#[command(name = "mount.curve")]
struct Helper {
    name: OsString,
    directory: OsString,
    /// Mount options, and the flags of `curve fs mount` as NAME=VALUE.
    #[arg(short, value_delimiter = ',')]
    options: Vec<String>,
    /// Do not mount.
    #[arg(short)]
    fake: bool,
    /// Ignored, as are -s and -v.
    #[arg(short, short_aliases = ['s', 'v'], action = clap::ArgAction::Count)]
    no_mtab: u8,
}

/// The arguments of this process, translated if it was started as `mount.curve`.
pub fn arguments() -> Vec<OsString> {
    let all: Vec<OsString> = std::env::args_os().collect();
    if !all.first().is_some_and(|program| Path::new(program).ends_with("mount.curve")) {
        return all;
    }
    let Helper { name, directory, options, fake, .. } = Helper::parse();
    if fake {
        std::process::exit(0);
    }
    let options = options.iter().filter(|option| !is_ignored(option));
    let flags = options.map(|option| match option.split_once('=') {
        Some((key, _)) if FLAGS.contains(&key) => format!("--{option}").into(),
        _ => format!("--options={option}").into(),
    });
    let command = ["curve", "fs", "mount", "--background"].map(OsString::from);
    command.into_iter().chain(flags).chain(["--".into(), name, directory]).collect()
}

fn is_ignored(option: &str) -> bool {
    let name = option.split_once('=').map_or(option, |(name, _)| name);
    IGNORED.iter().any(|names| names.contains(&name))
        || name.starts_with("x-")
        || name.starts_with("X-")
}

/// In the serving process, leaves the terminal's session and returns true.
pub fn enter() -> bool {
    std::env::var_os(SERVER).inspect(|_| _ = nix::unistd::setsid()).is_some()
}

/// Leaves the caller's working directory, which could not be unmounted otherwise. Relative paths
/// keep their meaning.
pub fn leave_directory(
    cluster: &mut ClusterArgs,
    directory: &mut PathBuf,
    cache: &mut CacheArgs,
) -> Result<()> {
    cluster.make_absolute().context("resolve --config")?;
    *directory = absolute(&directory).context("resolve the mount point")?;
    let cache_dir = cache.cache_dir.as_deref().map(absolute).transpose();
    cache.cache_dir = cache_dir.context("resolve --cache-dir")?;
    std::env::set_current_dir("/").context("leave the working directory")
}

/// Starts the serving process, and waits until it has mounted or failed.
pub fn start(log_file: &Path) -> Result<()> {
    let opening = || format!("open --log-file {}", log_file.display());
    log_file.parent().map(fs::create_dir_all).transpose().with_context(opening)?;
    let log = OpenOptions::new().create(true).read(true).append(true).open(log_file);
    let mut log = log.with_context(opening)?;
    curve_wire::private::close(log_file);
    let start = log.metadata()?.len();
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("curve").args(&arguments()[1..]).env(SERVER, "1");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log.try_clone()?);
    let mut server = command.spawn().context("start the mount's process")?;
    if BufReader::new(server.stdout.take().context("its output")?).lines().next().is_some() {
        return Ok(());
    }
    let status = server.wait()?;
    let _ = log.seek(SeekFrom::Start(start));
    let mut lines = BufReader::new(log).lines().map_while(Result::ok);
    match lines.find_map(|line| Some(line.strip_prefix("error: ")?.to_owned())) {
        Some(error) => bail!(error),
        None => bail!("the mount's process ended with {status}: see {}", log_file.display()),
    }
}
