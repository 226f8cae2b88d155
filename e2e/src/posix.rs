//! Runs pjdfstest, a POSIX conformance suite for file systems.

use std::env;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::crates;
use xtask::paths::Paths;

/// Of the 398 Linux cases, `link_count_max` is skipped: libc has no `LINK_MAX` for FUSE.
const PASSED_MIN: usize = 397;
/// A `mount` wrapper that precedes the system's on PATH. A plain remount would make the FUSE helper
/// start a server. Also, a superblock cannot become read-only while the kernel still references an
/// unlinked file, but a single mount can.
const MOUNT: &str = "#!/bin/sh\nexec /bin/mount --internal-only --bind \"$@\"\n";
const PJDFSTEST_CONFIG: &str = r#"
[features]
posix_fallocate = {}
utime_now = {}
utimensat = {}
rename_ctime = {}
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
[settings]
naptime = 0.001
"#;

/// Runs the whole suite in `mount`. Some cases remount it read-only, so it must have no other
/// writers.
pub fn check(mount: &Path) -> Result<()> {
    let program = crates::PJDFSTEST.install(&Paths::from_env()?)?;
    // Some cases need a directory on a second file system.
    let beside = mount.with_extension("pjdfstest");
    fs::create_dir_all(&beside)?;
    let [config, wrapper] = ["config.toml", "mount"].map(|name| beside.join(name));
    fs::write(&wrapper, MOUNT)?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", beside.display(), env::var("PATH").context("read PATH")?);
    let mut passed = 0;
    // The cases that remount run separately, because other cases leave files open for writing.
    for (allow_remount, only) in [(false, None), (true, Some("erofs"))] {
        fs::write(&config, format!("{PJDFSTEST_CONFIG}allow_remount = {allow_remount}\n"))?;
        let mut command = Command::new(&program);
        command.arg("-c").arg(&config).arg("-p").arg(mount).arg("-s").arg(&beside).args(only);
        let output = command.env("PATH", &path).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success() && text.contains("Summary: 0 failed"), "{text}");
        let mut counts = text.lines().last().unwrap_or_default().split(", ");
        let count = counts.find_map(|part| part.strip_suffix(" passed")?.parse::<usize>().ok());
        passed += count.context("pjdfstest has no summary")?;
    }
    ensure!(passed >= PASSED_MIN, "{passed} cases passed, not {PASSED_MIN}");
    Ok(())
}
