//! pjdfstest: the rules of POSIX for file systems.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use xtask::crates;
use xtask::paths::Paths;

const PJDFSTEST_VERSION: &str = "0.2.2";
/// What other systems have, and Linux has not, is skipped.
const PJDFSTEST_CONFIG: &str = r#"
[features]
posix_fallocate = {}
utime_now = {}
utimensat = {}
rename_ctime = {}
[settings]
naptime = 0.001
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

/// Runs all of it in a mount.
pub fn check(mount: &Path) -> Result<()> {
    let program = crates::install(&Paths::from_env()?, "pjdfstest", PJDFSTEST_VERSION)?;
    let config = mount.with_extension("toml");
    fs::write(&config, PJDFSTEST_CONFIG)?;
    let output = Command::new(program).arg("-c").arg(config).arg("-p").arg(mount).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success() && text.contains("Summary: 0 failed"), "{text}");
    Ok(())
}
