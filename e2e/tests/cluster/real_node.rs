//! Pods on NBD and file volumes on a node with systemd, udev, LVM and its own kernel. The node is an
//! emulated virtual machine, so each test takes up to an hour.

mod fixture;
mod shutdowns;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use curve_e2e::{kubectl, verifier, workload};
use xtask::deploy::RELEASE_NAMESPACE;

use self::fixture::{Fixture, MOUNTING};
use crate::chart_upgrade::upgrade;

type Step = (&'static str, fn(&mut Fixture) -> Result<()>);

const STEPS: [Step; 6] = [
    ("a reboot", shutdowns::reboot_without_a_drain),
    ("a volume group in a raw volume", volume_group),
    ("online growth", growth),
    ("memory pressure", memory_pressure),
    ("a full pool", full_pool),
    ("a power cut", shutdowns::power_cut),
];

#[test]
#[ignore = "long"]
fn volumes_last_through_the_faults_of_a_node_with_linux_6_1() -> Result<()> {
    let agents: Step = ("agent restarts", agent_restarts_without_resend);
    run("6.1", [agents, ("a reboot without a network", shutdowns::reboot_without_a_network)])
}

#[test]
#[ignore = "long"]
fn volumes_last_through_the_faults_of_a_node_with_linux_6_12() -> Result<()> {
    let agents: Step = ("agent restarts", |fixture| agent_restarts(fixture, &MOUNTING));
    run("6.12", [agents, ("a graceful node shutdown", shutdowns::graceful_node_shutdown)])
}

/// Continues after a failed step, because another run takes long.
fn run(kernel: &str, more: [Step; 2]) -> Result<()> {
    let began = Instant::now();
    let mut fixture = Fixture::start(kernel)?;
    println!("the pods run after {:.0?}", began.elapsed());
    let mut failed = Vec::new();
    for (name, step) in STEPS.into_iter().chain(more) {
        let began = Instant::now();
        match step(&mut fixture) {
            Ok(()) => println!("{name}: passed in {:.0?}", began.elapsed()),
            Err(error) => {
                println!("{name}: FAILED: {error:#}\n{}", fixture.describe());
                failed.push(name);
            }
        }
        ensure!(failed.len() < 3, "failed: {failed:?}");
    }
    ensure!(failed.is_empty(), "failed: {failed:?}");
    fixture.delete_pods(&["block", "files", "raw"])?;
    fixture
        .run("for _ in $(seq 60); do ls /sys/block/nbd*/pid || exit 0; sleep 1; done; exit 1")?;
    let delete = ["-n", fixture.ns(), "delete", "--ignore-not-found", "pvc"];
    kubectl::run(&[&delete[..], &["block", "files", "raw", "filler"]].concat()).map(drop)
}

/// With the manual's filter, the node does not activate a guest's volume group.
fn volume_group(fixture: &mut Fixture) -> Result<()> {
    let device =
        fixture.run("losetup --noheadings --output BACK-FILE | xargs stat -L -c %Hr:%Lr")?;
    let name = fixture.run(&format!("basename $(readlink /sys/dev/block/{device})"))?;
    ensure!(name.starts_with("nbd"), "the raw volume is {name}");
    let unfiltered = format!("--devices /dev/{name} --config 'devices/global_filter=[\"a|.|\"]'");
    let active = fixture.run(&format!(
        "vgcreate -qq -s 1m {unfiltered} guest /dev/{name}
        lvcreate -qq {unfiltered} -an -Zn -L 4m guest 2>/dev/null
        udevadm trigger --action=add --settle --subsystem-match=block
        ls /sys/block/{name}/holders; vgs --noheadings"
    ))?;
    ensure!(active.is_empty(), "the node found {active}");
    Ok(())
}

fn growth(fixture: &mut Fixture) -> Result<()> {
    let ns = fixture.ns();
    verifier::start(ns, "block")?;
    let patch = r#"{"spec":{"resources":{"requests":{"storage":"192Mi"}}}}"#;
    kubectl::run(&["-n", ns, "patch", "pvc", "block", "--type=merge", "-p", patch])?;
    kubectl::wait_field(ns, "pvc/block", "{.status.capacity.storage}", "192Mi")?;
    let df = fixture.exec("block", "df -m --output=source,fstype,size /data | tail -n 1")?;
    let fields: Vec<&str> = df.split_whitespace().collect();
    ensure!(df.starts_with("/dev/nbd") && fields[1] == "ext4", "{df}");
    ensure!(fields[2].parse::<u32>()? > 150, "the file system has not grown: {df}");
    verifier::stop(ns, "block").map(drop)
}

/// The kernel must reclaim dirty pages through the agent, on a node that has little else to reclaim.
fn memory_pressure(fixture: &mut Fixture) -> Result<()> {
    let reclaimed = "awk '/^pgsteal/ {sum += $2} END {print sum}' /proc/vmstat";
    let before: u64 = fixture.run(reclaimed)?.parse()?;
    // This leaves a little more than the amount at which kubelet evicts pods.
    fixture.run(
        "available=$(awk '/^MemAvailable/ {print $2}' /proc/meminfo)
        mount -t tmpfs -o size=100% ballast /mnt
        fallocate -l $((available - 300 * 1024))KiB /mnt/ballast",
    )?;
    let write = "yes 0123456789abcdef | head -c 48M | tee /data/bulk | md5sum; sync /data/bulk
        dd if=/data/bulk bs=1M iflag=direct status=none | md5sum; rm /data/bulk";
    let sums = std::thread::scope(|scope| {
        let fixture = &*fixture;
        let writers = MOUNTING.map(|pod| scope.spawn(move || fixture.exec(pod, write)));
        writers.map(|writer| writer.join().expect("it does not panic"))
    });
    fixture.run("umount /mnt")?;
    for sums in sums {
        let sums = sums?;
        let (written, read) = sums.trim().split_once('\n').context("two sums")?;
        ensure!(written == read, "wrote {written} and read {read}");
    }
    let after: u64 = fixture.run(reclaimed)?.parse()?;
    ensure!(after > before, "the node was not short of memory");
    fixture.run("! dmesg | grep -E 'Out of memory|blocked for more|I/O error'").map(drop)
}

/// A pod on another node fills the pool. The NBD device's writes wait, and continue afterwards.
fn full_pool(fixture: &mut Fixture) -> Result<()> {
    let ns = fixture.ns();
    workload::claim_of(ns, ns, "filler", "Block", "1Gi")?;
    workload::pod(ns, "filler", "filler", "Block", None)?;
    workload::wait_running(ns, "filler")?;
    let fill = "dd if=/dev/urandom of=/dev/data bs=1M oflag=direct >/dev/null 2>&1 &";
    fixture.exec("filler", fill)?;
    let status = ["-n", ns, "exec", "small-mds-0", "--", "curve", "status", "-o", "json"];
    kubectl::wait_words(&status, &["is full:"])?;
    let write = "(dd if=/dev/urandom of=/data/more bs=1M count=80 oflag=direct conv=fsync; \
        echo $? >/tmp/status) >/dev/null 2>&1 &";
    fixture.exec("block", write)?;
    // Longer than the 30 s after which the block layer times a request out by default.
    std::thread::sleep(std::time::Duration::from_secs(40));
    fixture.exec("block", "test ! -e /tmp/status").context("the write did not wait")?;
    // The discard waits for no space, and ends the filler's wait too.
    fixture.exec("filler", "pkill dd; blkdiscard -f /dev/data")?;
    let status = fixture.wait_exec("block", "cat /tmp/status && rm /data/more")?;
    ensure!(status.trim() == "0", "the write failed with {status}");
    fixture.exec("files", "head -c 1M /dev/urandom >/data/more && sync /data/more")?;
    fixture.delete_pods(&["filler"])
}

/// Kills the agent and then updates it, while `pods` verify their IO.
fn agent_restarts(fixture: &mut Fixture, pods: &[&str]) -> Result<()> {
    for pod in pods {
        verifier::start(fixture.ns(), pod)?;
        fixture.wait_exec(pod, "test -s /data/load")?;
    }
    let has_resumed = |fixture: &Fixture| {
        let write = "date >/data/resumed && sync /data/resumed";
        pods.iter().try_for_each(|pod| fixture.exec(pod, write).map(drop))
    };
    fixture.run("pkill -KILL -f '^/usr/bin/curve agent'")?;
    has_resumed(fixture)?;
    let old = fixture.wait_for_agent()?;
    upgrade(&["--set", "agent.podAnnotations.updated=yes"])?;
    kubectl::run(&["-n", RELEASE_NAMESPACE, "delete", "pod", &old])?;
    has_resumed(fixture)?;
    let new = format!("pod/{}", fixture.wait_for_agent()?);
    let updated = kubectl::field(RELEASE_NAMESPACE, &new, "{.metadata.annotations.updated}")?;
    ensure!(updated == "yes", "{new} is not up to date");
    for pod in pods {
        println!("the slowest IO of {pod} took {:.1?}", verifier::stop(fixture.ns(), pod)?);
    }
    Ok(())
}

/// Before Linux 6.9, the agent says that a file volume would fail, and so it does, without hanging.
fn agent_restarts_without_resend(fixture: &mut Fixture) -> Result<()> {
    let sum = workload::write_random(fixture.ns(), "files", "/data/kept", 1)?;
    // The operator's check. It keeps running if the agent may be replaced.
    let check = "timeout 60 curve health agent --socket /run/curve/agent.sock --reserve /dev/shm/reserved \
        --replaceable /var/lib/kubelet/plugins/block.csi.curve.io/agent 2>&1; true";
    let refusal = kubectl::exec(RELEASE_NAMESPACE, &fixture.wait_for_agent()?, check)?;
    ensure!(refusal.contains("drain this node"), "the agent is replaceable: {refusal}");
    agent_restarts(fixture, &["block"])?;
    fixture
        .exec("files", "! timeout 60 touch /data/new 2>/tmp/error && grep connected /tmp/error")?;
    fixture.delete_pods(&["files"])?;
    fixture.create_pods(&["files"])?;
    ensure!(workload::sum_of(fixture.ns(), "files", "/data/kept", 1)? == sum, "the file changed");
    Ok(())
}
