//! Progress bars and the support bundle.

use anyhow::{Result, ensure};
use curve_e2e::playground::Directory;
use serde_json::Value;

/// Runs a command on a terminal.
pub fn shows_progress(directory: &Directory, command: &str) -> Result<()> {
    let shown = directory.bash(&format!(
        "[ ! -e keys ] || . ./keys; TERM=xterm script -qec '$CURVE {command}' /dev/null"
    ))?;
    ensure!(shown.contains("% 00:"), "{command} printed {shown:?}");
    Ok(())
}

/// Needs a playground with a bucket, and the volume `data` with the claim `shop/db`.
pub fn check_bundle_and_backup(directory: &Directory) -> Result<()> {
    let plan: Value = serde_json::from_str(&directory.bash("cat playground/playground.json")?)?;
    let field = |name: &str| &plan["s3"]["bucket"][name];
    let (id, key) = (field("access_key"), field("secret_key"));
    ensure!(key.is_string(), "{plan}");
    std::fs::write(
        directory.path.join("keys"),
        format!("export AWS_ACCESS_KEY_ID={id} AWS_SECRET_ACCESS_KEY={key}"),
    )?;
    shows_progress(
        directory,
        &format!("volume backup data --bucket {} --endpoint {}", field("name"), field("endpoint")),
    )?;
    directory
        .bash(&format!(
            r#"
        test -z "$($CURVE must-gather bundle.tgz 2>&1 >/dev/null)"
        tar -xzf bundle.tgz
        cd curve-must-gather-*/
        grep -q shop volumes.json
        grep -q curve_chunkserver_serving metrics/chunkserver-0.txt
        test -s logs/mds-0.log
        ! grep -rF -e {key} -e 'PRIVATE KEY' -e "$(cat ../playground/tls/cluster.key)" \
            -e "$(cat ../playground/tls/master.key)" .
        "#
        ))
        .map(drop)
}
