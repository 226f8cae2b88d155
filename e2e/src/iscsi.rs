//! iSCSI gateways for a playground's volume `data`.

use std::fs::{self, OpenOptions};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::playground::{Directory, Playground, Running, binary};
use crate::wait;

pub const TARGET: &str = "iqn.2026-12.io.curve:data";
pub const PASSWORD: &str = "initiator-secret";
pub const MUTUAL_PASSWORD: &str = "target-secret";

/// Starts a gateway with CHAP for the users `host` and `curve`, and waits until it listens.
pub fn gateway(
    directory: &Directory,
    playground: &Playground,
    port: u16,
    args: &[&str],
) -> Result<Running> {
    let (chap, address) =
        (directory.path.join(format!("chap-{port}")), format!("127.0.0.1:{port}"));
    fs::create_dir_all(&chap)?;
    for (file, text) in [
        ("username", "host"),
        ("password", PASSWORD),
        ("mutualUsername", "curve"),
        ("mutualPassword", MUTUAL_PASSWORD),
    ] {
        fs::write(chap.join(file), format!("{text}\n"))?;
    }
    let log = directory.path.join(format!("gateway-{port}.log"));
    let mut command = Command::new(binary()?);
    command.args(["iscsi", "serve", "data", "--listen", &address, "--chap-dir"]).arg(chap);
    command.args(args).env("CURVE_CONFIG", playground.config()).stdout(Stdio::null());
    let gateway =
        Running::start(command.stderr(OpenOptions::new().create(true).append(true).open(log)?))?;
    wait::until("the gateway to listen", || {
        TcpStream::connect(&address).map_err(|error| error.to_string())
    })?;
    Ok(gateway)
}

/// The URL for libiscsi and QEMU.
pub fn url(port: u16) -> String {
    format!("iscsi://host%{PASSWORD}@127.0.0.1:{port}/{TARGET}/0")
}
