//! The NBD driver and the iSCSI initiator of Linux 6.1, in a virtual machine.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::iscsi::{MUTUAL_PASSWORD, PASSWORD, gateway, url};
use curve_e2e::length::{is_long, short_or_long};
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::vm::Vm;
use curve_e2e::wait;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

const DEVICE: &str = "/dev/nbd0";
const HEALTH: &str = "curve health agent --socket /run/curve-local/agent.sock";
const ATTACH: &str = "curve volume attach data";
const DETACH: &str = "curve volume detach data";

fn start(name: &str) -> Result<(Directory, Playground, Vm)> {
    let directory = Directory::create(name)?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "64Mi"])?;
    let vm = Vm::start(&directory, &playground)?;
    Ok((directory, playground, vm))
}

/// Moves the machine's network into the namespace `pod`, so that `curve` runs as in a container.
fn leave_host_network(vm: &mut Vm) -> Result<()> {
    vm.run(
        r#"ip netns add pod; ip link set eth0 netns pod
        printf '#!/bin/sh\nexec nsenter --net=/run/netns/pod /opt/curve "$@"' > /usr/sbin/curve
        chmod +x /usr/sbin/curve; nsenter --net=/run/netns/pod sh /run/network.sh"#,
    )
    .map(drop)
}

fn start_agent(vm: &mut Vm, args: &str) -> Result<()> {
    vm.run(&format!(
        "mkdir -p /run/curve-local; cd /run/curve-local; rm -f agent.sock
        curve agent --node vm --socket agent.sock --state-dir . --connection-dir connections \
          --host-netns /proc/1/ns/net {args} >/dev/console 2>&1 &
        echo $! > /run/agent.pid; until [ -S agent.sock ]; do sleep 0.3; done"
    ))
    .map(drop)
}

fn stop_agent(vm: &mut Vm, signal: &str) -> Result<()> {
    vm.run(&format!("kill -{signal} $(</run/agent.pid); flock /run/curve-local/lock true"))
        .map(drop)
}

/// The MDS omits the usage if a copyset is slow to reply.
fn used(playground: &Playground) -> Result<u64> {
    let ask = || -> Result<u64> {
        let volume: Value =
            serde_json::from_str(&playground.curve(&["volume", "show", "data", "-o", "json"])?)?;
        volume["used"].as_u64().with_context(|| format!("no usage in {volume}"))
    };
    wait::until("the volume's usage", || ask().map_err(|error| format!("{error:#}")))
}

#[test]
fn an_nbd_device_outlives_its_agent_and_grows_trims_and_is_fenced() -> Result<()> {
    let (directory, playground, mut vm) = start("kernel-nbd")?;
    let vm = &mut vm;
    leave_host_network(vm)?;
    start_agent(vm, "")?;
    ensure!(vm.run(ATTACH)? == DEVICE);
    ensure!(vm.run("cat /sys/block/nbd0/queue/max_sectors_kb")? == "1024");
    let report = vm.run(HEALTH)?;
    ensure!(report == "transport nbd; on a restart, volumes survive and mounts fail", "{report}");

    vm.start_fio(DEVICE)?;
    for round in 0..short_or_long(1, 10) {
        // Stopping the agent first leaves requests unanswered.
        vm.run(
            "kill -STOP $(</run/agent.pid); until grep '[1-9]' /sys/block/nbd0/inflight; do :; done",
        )?;
        stop_agent(vm, "KILL")?;
        start_agent(vm, if round % 2 == 0 { "--transport fuse-loop" } else { "" })?;
        vm.wait_for_fio(DEVICE)?;
    }
    stop_agent(vm, "TERM")?;
    start_agent(vm, "")?;
    vm.wait_for_fio(DEVICE)?;
    if is_long() {
        // Requests that outlast the kernel's timers must only wait.
        let frozen =
            [playground.freeze_child("chunkserver-0")?, playground.freeze_child("chunkserver-1")?];
        std::thread::sleep(Duration::from_secs(40));
        drop(frozen);
        vm.refused(DETACH, "is in use")?;
    }
    vm.run(&format!("curve volume resize data --size 128Mi; resize2fs {DEVICE}"))?;
    ensure!(vm.run(&format!("blockdev --getsize64 {DEVICE}"))? == (128 << 20).to_string());
    vm.wait_for_fio(DEVICE)?;
    vm.finish_fio()?;

    vm.run("dd if=/opt/curve of=/mnt/junk bs=1M count=4 conv=fsync; rm /mnt/junk; sync -f /mnt")?;
    let before = used(&playground)?;
    vm.run(&format!("fstrim /mnt; umount /mnt; e2fsck -fn {DEVICE}"))?;
    ensure!(used(&playground)? + (3 << 20) < before, "fstrim freed nothing");
    ensure!(vm.run("dmesg | grep -c 'I/O error' || true")? == "0");

    let write = format!("dd if=/dev/zero of={DEVICE} bs=4k count=1 oflag=direct");
    playground.export_with("data", &directory.path.join("nbd.sock"), &["--force"])?.stop()?;
    vm.refused(&write, "Input/output error")?;
    vm.refused(DETACH, "writes to it had failed")?;
    ensure!(vm.run(&format!("{ATTACH} --read-only"))? == DEVICE);
    vm.refused(&write, "Operation not permitted")?;
    vm.run(&format!("dumpe2fs -h {DEVICE}"))?;

    cached_writes(vm)?;

    let from_new_pod =
        format!("unshare --uts sh -c 'hostname new; {HEALTH} --replaceable /run/curve-local'");
    vm.run(&format!(
        "{from_new_pod}; {DETACH}; modprobe -a loop fuse; {ATTACH} --transport fuse-loop"
    ))?;
    vm.refused(&from_new_pod, "cannot resend FUSE requests")
}

/// The kernel must send flushes, and a cached device survives a kill, and a stop without a holder.
fn cached_writes(vm: &mut Vm) -> Result<()> {
    const HOLDER: &str = "--holder-socket /run/holder.sock";
    let write = format!(
        "head -c 8k /dev/urandom | tee /run/data | dd of={DEVICE} bs=8k oflag=direct iflag=fullblock"
    );
    let check = format!("dd if={DEVICE} bs=8k count=1 iflag=direct | cmp - /run/data");
    vm.run(DETACH)?;
    vm.refused(&format!("{ATTACH} --write-cache"), "needs a holder")?;
    stop_agent(vm, "TERM")?;
    vm.run(
        "curve holder --socket /run/holder.sock >/dev/console 2>&1 &
        echo $! > /run/holder.pid; until [ -S /run/holder.sock ]; do sleep 0.3; done",
    )?;
    start_agent(vm, HOLDER)?;
    ensure!(vm.run(&format!("{ATTACH} --write-cache"))? == DEVICE);
    ensure!(vm.run("cd /sys/block/nbd0/queue; echo $(cat write_cache fua)")? == "write back 1");
    vm.run(&write)?;
    stop_agent(vm, "KILL")?;
    start_agent(vm, HOLDER)?;
    vm.run(&format!("{check}; {write}; kill -KILL $(</run/holder.pid)"))?;
    stop_agent(vm, "TERM")?;
    start_agent(vm, "")?;
    vm.run(&check).map(drop)
}

#[test]
#[ignore = "long: repeats attach and detach"]
fn a_hundred_attachments_leak_nothing_and_a_fenced_device_is_not_resumed() -> Result<()> {
    let (directory, playground, mut vm) = start("kernel-cycles")?;
    let vm = &mut vm;
    start_agent(vm, "")?;
    let mut descriptors = Vec::new();
    for round in 0..100 {
        ensure!(vm.run(ATTACH)? == DEVICE);
        let (found, next) = (vm.run(&format!("head -c3 {DEVICE}"))?, round + 1);
        ensure!(round == 0 || found == format!("{round:03}"), "round {round} read {found:?}");
        let count =
            format!("echo {next:03} > {DEVICE}; {DETACH}; ls /proc/$(</run/agent.pid)/fd | wc -l");
        descriptors.push(vm.run(&count)?.parse::<u32>()?);
    }
    ensure!(descriptors[90..].iter().min() <= descriptors[..10].iter().max(), "{descriptors:?}");
    let left = "cat /sys/module/nbd/refcnt; ls /run/curve-local/nbd";
    ensure!(vm.run(left)? == "0");

    vm.run(ATTACH)?;
    stop_agent(vm, "KILL")?;
    playground.export_with("data", &directory.path.join("nbd.sock"), &["--force"])?.stop()?;
    vm.run(&format!(
        "(dd if=/dev/zero of={DEVICE} count=1 oflag=direct || touch /run/failed) &>/dev/null &"
    ))?;
    start_agent(vm, "")?;
    ensure!(
        vm.run(&format!("until [ -e /run/failed ]; do sleep 0.3; done; sleep 1; {left}"))? == "0"
    );

    // The CLI starts an agent for the device of a dead one.
    ensure!(vm.run(&format!("head -c3 $({ATTACH})"))? == "100");
    stop_agent(vm, "KILL")?;
    ensure!(vm.run(&format!("{DETACH}; {left}"))? == "0");
    Ok(())
}

#[test]
#[ignore = "long: the default run tests failover with libiscsi"]
fn open_iscsi_continues_on_another_gateway() -> Result<()> {
    let (directory, playground, mut vm) = start("kernel-iscsi")?;
    let _portal = gateway(&directory, &playground, 3260, &[])?;
    let owner = gateway(&directory, &playground, 3261, &[])?;
    run("iscsi-inq", &[&url(3261)])?;
    vm.run(&format!(
        "modprobe -a iscsi_tcp sd_mod; mkdir -p /run/lock; cd /etc/iscsi
        echo InitiatorName=iqn.2026-01.test:vm > initiatorname.iscsi
        for scope in node.session discovery.sendtargets; do
          printf \"$scope.auth.%s = %s\\n\" authmethod CHAP username host password {PASSWORD} \
            username_in curve password_in {MUTUAL_PASSWORD}
        done > iscsid.conf
        printf 'node.conn[0].iscsi.%sDigest = CRC32C\\n' Header Data >> iscsid.conf
        echo 'node.session.auth.chap_algs = SHA256' >> iscsid.conf
        iscsid -f >/dev/console 2>&1 &
        sleep 2; iscsiadm -m discovery -t sendtargets -p 127.0.0.1 --login
        until [ -b /dev/sda ]; do sleep 0.3; done"
    ))?;
    let connection = "cat /sys/class/iscsi_connection/*/{port,header_digest,data_digest}";
    let found = vm.run(connection)?;
    ensure!(found == "3261\n1\n1", "{found}");

    vm.start_fio("/dev/sda")?;
    kill(Pid::from_raw(owner.pid()), Signal::SIGKILL)?;
    vm.wait_for_fio("/dev/sda")?;
    ensure!(vm.run(connection)?.starts_with("3260"));
    playground.curve(&["volume", "resize", "data", "--size", "128Mi"])?;
    vm.run("until dmesg | grep -q 'Capacity data has changed'; do sleep 1; done")?;
    vm.run("iscsiadm -m session --rescan; resize2fs /dev/sda")?;
    ensure!(vm.run("blockdev --getsize64 /dev/sda")? == (128 << 20).to_string());
    let pause = vm.finish_fio()?;
    println!("longest IO: {pause:.1?}");
    ensure!(pause < Duration::from_secs(15), "IO paused for {pause:?}");
    vm.run("fstrim /mnt; umount /mnt; e2fsck -fn /dev/sda; iscsiadm -m node --logout").map(drop)
}
