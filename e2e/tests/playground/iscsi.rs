//! The iSCSI gateway against libiscsi and QEMU. `kernel` tests it against open-iscsi.

use std::fs::File;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::{io, thread};

use anyhow::{Result, bail, ensure};
use curve_client::{AttachOptions, ClientConfig, MdsClient};
use curve_e2e::iscsi::{MUTUAL_PASSWORD, PASSWORD, TARGET, gateway, url};
use curve_e2e::journey::Journey;
use curve_e2e::length::short_or_long;
use curve_e2e::playground::{Directory, Frozen, Playground, run};
use curve_e2e::random::noise;
use curve_e2e::wait;
use curve_wire::pki::{Authority, Role};
use nix::unistd::Pid;
use serde_json::Value;

/// Replaces the volume of the previous step.
fn create_volume(playground: &Playground, more: &[&str]) -> Result<()> {
    playground.curve(&["volume", "delete", "data"])?;
    playground.curve(&[&["volume", "create", "data", "--size", "64Mi"], more].concat()).map(drop)
}

fn refused<T: std::fmt::Debug>(result: Result<T>, words: &str) -> Result<()> {
    match result {
        Err(error) if format!("{error:#}").contains(words) => Ok(()),
        other => bail!("expected {words:?}, got {other:?}"),
    }
}

#[test]
fn gateways_serve_standard_initiators() -> Result<()> {
    Journey::start("iscsi", Playground::start_with_volumes)?
        .step(the_conformance_suite_of_libiscsi_passes)?
        .step(a_login_succeeds_if_another_gateway_gets_the_volume_during_authentication)?
        .step(a_sparse_image_survives_redirects_and_the_takeover_from_a_hung_gateway)?
        .step(only_listed_initiators_with_the_password_get_an_unused_volume)?
        .finish()
}

fn the_conformance_suite_of_libiscsi_passes(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    create_volume(playground, &[])?;
    let _gateway = gateway(directory, playground, 3260, &[])?;
    let tests = short_or_long(
        "iSCSI,SCSI.Inquiry,SCSI.ModeSense6,SCSI.ReadCapacity16,SCSI.CompareAndWrite,SCSI.Unmap,\
         SCSI.Read16,SCSI.WriteSame16,SCSI.GetLBAStatus",
        "ALL",
    );
    // The second URL enables the tests with two sessions.
    let args = ["--dataloss", "--normal", "--test", tests, &url(3260), &url(3260)];
    let output = Command::new("iscsi-test-cu").args(args).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    let summaries = report.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let summaries: Vec<_> = summaries.filter(|words| words.first() == Some(&"tests")).collect();
    // The columns are total, ran, passed and failed.
    ensure!(summaries.iter().all(|row| row[3] != "0"), "{report}");
    let failed: u32 = summaries.iter().map(|row| row[4].parse::<u32>()).sum::<Result<_, _>>()?;
    // GetLBAStatus.UnmapSingle expects a first descriptor that starts behind the requested sector.
    // SBC requires that descriptor to contain the sector, and QEMU requires it to start there.
    let disagrees = report.contains("lba offset in first descriptor does not");
    ensure!(!summaries.is_empty() && failed == u32::from(disagrees), "{report}");
    println!("{summaries:?}");
    Ok(())
}

fn only_listed_initiators_with_the_password_get_an_unused_volume(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    create_volume(playground, &[])?;
    refused(playground.curve(&["iscsi", "serve", "data"]), "--chap-dir")?;
    refused(playground.curve(&["iscsi", "serve", "typo", "--no-auth"]), "typo")?;
    let _twin = gateway(directory, playground, 3261, &["--advertise", "127.0.0.1:3260"])?;
    let twin_url = url(3261);
    let mut gateway = gateway(directory, playground, 3260, &["--initiator", "IQN.2026-01.test:A"])?;
    let as_listed = |program, url: &str| run(program, &["-i", "iqn.2026-01.test:a", url]);
    let (inquire, url) = (|url: &str| as_listed("iscsi-inq", url), url(3260));

    let mut export = playground.export("data", &directory.path.join("nbd.sock"))?;
    refused(inquire(&url), "unavailable")?;
    export.stop()?;
    let mutual =
        format!("{url}?target_user=curve&target_password={MUTUAL_PASSWORD}&header_digest=crc32c");
    ensure!(inquire(&mutual)?.contains("Vendor:CURVE"));
    refused(inquire(&twin_url), "unavailable")?;
    refused(inquire(&mutual.replace(MUTUAL_PASSWORD, "another-secret")), "CHAP")?;
    refused(inquire(&url.replace(PASSWORD, "another-secret")), "Authentication failure")?;
    refused(run("iscsi-inq", &[&url]), "Authorization failure")?;
    refused(inquire(&url.replace(":data", ":other")), "not found")?;
    refused(as_listed("iscsi-ls", "iscsi://127.0.0.1"), "Authentication failure")?;
    let found = as_listed("iscsi-ls", &format!("iscsi://host%{PASSWORD}@127.0.0.1"))?;
    ensure!(found.trim() == format!("Target:{TARGET} Portal:127.0.0.1:3260,1"), "{found}");

    let runtime = tokio::runtime::Runtime::new()?;
    let publish =
        async || Ok(playground.mds()?.publish_volume("data", "node", false, false).await?);
    refused(runtime.block_on(publish()), "iSCSI gateway 127.0.0.1:3260")?;
    gateway.stop()?;
    runtime.block_on(publish())
}

fn a_sparse_image_survives_redirects_and_the_takeover_from_a_hung_gateway(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    create_volume(playground, &["--stripe-unit", "64Ki"])?;
    let image = &directory.path.join("image.raw").display().to_string();
    let file = File::create(image)?;
    file.set_len(64 << 20)?;
    file.write_all_at(&noise(5 << 20)?, 30 << 20)?;
    let config = tokio::runtime::Runtime::new()?.block_on(confined_credential(playground))?;
    let first = gateway(directory, playground, 3260, &["--config", &config])?;
    let second = gateway(directory, playground, 3261, &["--config", &config])?;
    let compare = |port, owner: &str| {
        run("qemu-img", &["compare", "-f", "raw", "-F", "raw", image, &url(port)])?;
        let shown = playground.curve(&["volume", "show", "data"])?;
        ensure!(shown.contains(owner), "{shown}");
        Ok(())
    };
    run("qemu-img", &["convert", "-n", "-f", "raw", "-O", "raw", image, &url(3260)])?;
    compare(3261, "iscsi_127.0.0.1_3260")?;
    let found = data_ranges(&url(3260))?;
    ensure!(found == [(30 << 20, 5 << 20)], "GET LBA STATUS reports {found:?}");

    let hung = Frozen::new(Pid::from_raw(first.pid()))?;
    for disk in [image, &url(3261)] {
        run("qemu-io", &["-f", "raw", "-c", "write -P 7 31M 1M", disk])?;
    }
    drop(hung);
    compare(3260, "iscsi_127.0.0.1_3261")?;

    // NBD reports the holes. Zeroes make none unless the client allows it (`-u`).
    drop((first, second));
    let socket = directory.path.join("nbd.sock");
    let _export = playground.export_with("data", &socket, &["--force"])?;
    let nbd = format!("nbd+unix:///data?socket={}", socket.display());
    run("qemu-io", &["-f", "raw", "-c", "write -z 0 2M", "-c", "write -z -u 30M 1M", &nbd])?;
    let found = data_ranges(&nbd)?;
    ensure!(found == [(0, 2 << 20), (31 << 20, 4 << 20)], "{found:?}");
    let totals = run("nbdinfo", &["--map", "--totals", &nbd])?;
    ensure!(totals.trim().starts_with(&(6 << 20).to_string()), "{totals}");
    Ok(())
}

/// Copies one direction of a connection in the background.
fn relay(one: &TcpStream, other: &TcpStream) -> Result<()> {
    let (mut from, mut to) = (one.try_clone()?, other.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        to.shutdown(Shutdown::Write)
    });
    Ok(())
}

fn a_login_succeeds_if_another_gateway_gets_the_volume_during_authentication(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    create_volume(playground, &[])?;
    let _first = gateway(directory, playground, 3260, &[])?;
    let _second = gateway(directory, playground, 3261, &[])?;
    let proxy = TcpListener::bind("127.0.0.1:0")?;
    let delayed = url(proxy.local_addr()?.port());
    thread::spawn(move || -> Result<()> {
        for (number, initiator) in proxy.incoming().enumerate() {
            let (initiator, gateway) = (initiator?, TcpStream::connect("127.0.0.1:3260")?);
            relay(&initiator, &gateway)?;
            if number == 0 {
                // The gateway's first response shows that it has found no owner.
                gateway.peek(&mut [0])?;
                run("qemu-io", &["-f", "raw", "-c", "write -P 7 0 4k", &url(3261)])?;
            }
            relay(&gateway, &initiator)?;
        }
        Ok(())
    });
    let deadline = wait::deadline().as_secs().to_string();
    run("timeout", &[&deadline, "qemu-io", "-f", "raw", "-c", "read -P 7 0 4k", &delayed])?;
    let shown = playground.curve(&["volume", "show", "data"])?;
    ensure!(shown.contains("iscsi_127.0.0.1_3261"), "{shown}");
    Ok(())
}

/// Issues the certificate that the operator gives to gateways for the volume `data`, checks what it
/// is refused, and returns the path of its client.toml.
async fn confined_credential(playground: &Playground) -> Result<String> {
    playground.curve(&["volume", "create", "other", "--size", "4Mi"])?;
    let (admin, dir) = (playground.mds()?, playground.dir().join("tls/gateway"));
    let id = curve_types::VolumeId::from_bytes(admin.get_volume("data").await?.id[..].try_into()?);
    let read = |name: &str| std::fs::read_to_string(playground.dir().join("tls").join(name));
    // As many volumes as a CurveIscsiTarget can have.
    let mut volumes = Vec::from_iter((1..256).map(|_| curve_types::VolumeId::random()));
    volumes.push(id);
    let authority = Authority::from_pem(&read("ca.crt")?, &read("ca.key")?);
    authority.issue_with_volumes((Role::Gateway, "vms"), &volumes, None)?.save(&dir)?;
    let path = dir.join("client.toml");
    std::fs::write(&path, std::fs::read_to_string(playground.config())?.replace("tls/admin", "."))?;
    let config = ClientConfig::load(&path)?;
    let mds = MdsClient::connect(&config.mds, config.certificates()?)?;

    let on = |node: &str| AttachOptions { node: node.into(), ..Default::default() };
    let own = "iscsi_127.0.0.1_3260";
    refused(mds.get_volume("other").await.map_err(Into::into), "does not list")?;
    refused(mds.attach("other", &on(own)).await.map_err(Into::into), "does not list")?;
    refused(mds.attach("data", &on("node")).await.map_err(Into::into), "only for iSCSI")?;
    let forced = AttachOptions { force: true, ..on(own) };
    refused(mds.attach("data", &forced).await.map_err(Into::into), "may not force")?;
    refused(mds.delete_volume("data").await.map_err(Into::into), "role gateway may not")?;
    refused(mds.list_volumes("", 0).await.map_err(Into::into), "role gateway may not")?;
    let session = admin.attach("data", &on("node")).await?;
    for node in ["node", ""] {
        refused(mds.unpublish_volume("data", node).await.map_err(Into::into), "only for iSCSI")?;
    }
    refused(mds.detach(session.id, id).await.map_err(Into::into), "only for iSCSI")?;
    admin.detach(session.id, id).await?;
    Ok(path.display().to_string())
}

/// Offsets and lengths.
fn data_ranges(disk: &str) -> Result<Vec<(u64, u64)>> {
    let map: Vec<Value> =
        serde_json::from_str(&run("qemu-img", &["map", "-f", "raw", "--output=json", disk])?)?;
    let data = map.iter().filter(|extent| extent["data"] == true);
    Ok(data.filter_map(|extent| extent["start"].as_u64().zip(extent["length"].as_u64())).collect())
}
