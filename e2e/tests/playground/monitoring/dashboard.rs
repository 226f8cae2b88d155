//! `curve dashboard` in headless Chromium, and the commands that show the same data.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Result, ensure};
use curve_e2e::playground::{Directory, Playground, Running, binary, run};
use curve_e2e::wait;
use serde_json::Value;

use super::{items, start_volume};

const ROOT: &str = "http://127.0.0.1:19043/";
const CLAIM: &str = "<img src=x>";
const CHROMIUM: &str = "timeout $DEADLINE chromium --headless --disable-gpu --disable-quic \
    --no-first-run --disable-background-networking --disable-component-update --disable-sync \
    --user-data-dir=browser";

fn curl(url: &str, args: &[&str]) -> Result<String> {
    run("curl", &[&["-si", "--noproxy", "*", url], args].concat())
}

fn wait_for(url: &str, words: &[&str]) -> Result<()> {
    wait::until(&format!("{words:?}"), || match curl(url, &[]) {
        Ok(page) if words.iter().all(|word| page.contains(word)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
}

fn browser_shows(directory: &Directory, url: &str, words: &[&str]) -> Result<()> {
    wait_for(url, words)?;
    // Chromium's sandbox refuses to run as root.
    let sandbox = if nix::unistd::geteuid().is_root() { "--no-sandbox" } else { "" };
    let dom = wait::until("the browser to show the same", || {
        match directory.bash(&format!("{CHROMIUM} {sandbox} --dump-dom {url}paused")) {
            Ok(dom) if !words.iter().all(|word| dom.contains(word)) => Err(dom),
            shown => Ok(shown),
        }
    })??;
    ensure!(dom.contains("shop/&lt;img src=x&gt;") && !dom.contains("<img"), "{dom}");
    Ok(())
}

#[test]
fn the_page_shows_a_healthy_a_degraded_and_an_unreachable_cluster() -> Result<()> {
    let directory = Directory::create("dashboard")?;
    let playground = Playground::start(
        &directory,
        &["--device-size", "512Mi", "--mds", "1", "--out-after-secs", "5"],
    )?;
    playground.curve(&["volume", "create", "a-small-one", "--size", "4Mi"])?;
    let _load = start_volume(&playground, CLAIM)?;
    let mut command = Command::new(binary()?);
    command.args(["dashboard", "--port", "19043", "--config"]).arg(playground.config());
    let printed = directory.path.join("url");
    let mut dashboard = Running::start(command.stdout(File::create(&printed)?))?;
    let url = wait::until("the URL", || match fs::read_to_string(&printed) {
        Ok(line) if line.ends_with('\n') => Ok(line),
        other => Err(format!("{other:?}")),
    })?;
    let url = url.trim();
    for path in ["", "paused", &format!("{:032}/", 0)] {
        ensure!(curl(&format!("{ROOT}{path}"), &[])?.starts_with("HTTP/1.1 403"), "{path:?}");
    }
    wait_for(url, &[">Healthy<", "chunkserver-2", " ms</b> write", "KiB/s</b> read"])?;
    ensure!(curl(url, &["-H", "Host: example.com"])?.starts_with("HTTP/1.1 403"));
    ensure!(curl(url, &["-X", "POST"])?.starts_with("HTTP/1.1 405"));

    let json = |args: &[&str]| -> Result<Value> {
        Ok(serde_json::from_str(&playground.curve(&[args, &["-o", "json"]].concat())?)?)
    };
    directory.bash(&format!(
        "soon holds '.[0] | .claims[0].name == \"{CLAIM}\" and .rates.writes > 0' top"
    ))?;
    for (name, copysets, nodes) in [(CLAIM, 8, 1), ("a-small-one", 1, 0)] {
        let found = json(&["volume", "locate", name])?;
        let counts = ["copysets", "nodes", "servers"].map(|key| items(&found[key]).count());
        ensure!(counts == [copysets, nodes, 3], "{found}");
    }

    let frozen = playground.freeze_child("chunkserver-1")?;
    browser_shows(
        &directory,
        url,
        &[">Degraded<", "Bring back chunkserver-1 on host-2", "8 replicas left"],
    )?;
    drop(frozen);
    let frozen = playground.freeze_child("mds-0")?;
    wait_for(url, &[">Unreachable<", "s old"])?;
    drop(frozen);
    wait_for(url, &[">Healthy<"])?;
    dashboard.stop()
}
