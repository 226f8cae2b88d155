//! pjdfstest: the rules of POSIX for file systems.

use std::env;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::crates;
use xtask::paths::Paths;

/// Of its 398 cases for Linux, `link_count_max` is skipped: the C library knows no `LINK_MAX` of FUSE.
const PASSED_MIN: usize = 397;
/// Found before the system's. That would have FUSE's helper start a server for a remount, and a whole file system
/// cannot become read-only while the kernel has yet to let go of a removed file; one mount of it can.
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

/// Runs all of it in a mount, in which nobody else writes: it is read-only at times.
pub fn check(mount: &Path) -> Result<()> {
    let program = crates::PJDFSTEST.install(&Paths::from_env()?)?;
    // In another file system, which some cases need.
    let beside = mount.with_extension("pjdfstest");
    fs::create_dir_all(&beside)?;
    let [config, wrapper] = ["config.toml", "mount"].map(|name| beside.join(name));
    fs::write(&wrapper, MOUNT)?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", beside.display(), env::var("PATH").context("read PATH")?);
    let mut passed = 0;
    // Those that remount by themselves: other cases leave files open for writing.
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
