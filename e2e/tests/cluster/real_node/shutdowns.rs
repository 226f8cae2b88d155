//! The node goes down, in several ways, while its pods write.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_e2e::wait;

use super::fixture::{Fixture, MOUNTING};

/// systemd waits 90 s for each process and mount that hangs.
const PROMPT: Duration = Duration::from_secs(85);
/// The pods' 35 s, and the 60 s that a file system may wait for its cluster.
const WITHOUT_CLUSTER: Duration = Duration::from_secs(180);
/// Prints the number of files that the log names, if all of them have the right contents.
const CHECK: &str = "cd /data && cat $(cat /log/$HOSTNAME) </dev/null | tr -d ' ' | \
    cmp - /log/$HOSTNAME && wc -l </log/$HOSTNAME";

/// Makes the pods write files, and log each one that they have closed, and synced if `sync`.
fn start_writers(fixture: &Fixture, sync: bool) -> Result<()> {
    let sync = if sync { "sync" } else { "true" };
    let writer = format!(
        r#"cd /data; rm -f last [0-9]*; sync -f .; : >/log/$HOSTNAME; n=0
        (while n=$((n + 1)); printf '%8192s\n' $n >$n && {sync} $n .; do
            echo $n >>/log/$HOSTNAME; {sync} /log/$HOSTNAME; sleep 0.3
        done) >/dev/null 2>&1 &"#
    );
    for pod in MOUNTING {
        fixture.exec(pod, &writer)?;
    }
    for pod in MOUNTING {
        fixture.wait_exec(pod, "grep -qx 10 /log/$HOSTNAME")?;
    }
    Ok(())
}

fn check_files(fixture: &Fixture, has_last: bool) -> Result<()> {
    for pod in MOUNTING {
        fixture.wait_exec(pod, "true")?;
        let count = fixture.exec(pod, CHECK).with_context(|| format!("{pod} has lost files"))?;
        ensure!(count.trim().parse::<u32>()? >= 10, "{pod} logged only {count} files");
        if has_last {
            let last = fixture.exec(pod, "grep -x last /log/$HOSTNAME");
            last.with_context(|| format!("{pod} could not write while it stopped"))?;
        }
    }
    Ok(())
}

fn reboot(fixture: &mut Fixture, limit: Duration) -> Result<()> {
    let began = Instant::now();
    fixture.run("(sleep 1; reboot) >/dev/console 2>&1 &")?;
    let ended = wait::until("the end of the shutdown", || match fixture.vm.is_running() {
        true => Err(fixture.vm.console()),
        false => Ok(()),
    });
    let took = began.elapsed();
    println!("the shutdown took {took:.0?}");
    // QEMU also exits after a kernel panic.
    let console = fixture.vm.console();
    fixture.boot().and(ended)?;
    ensure!(console.contains("reboot: Restarting system"), "{console}");
    ensure!(took < limit, "the shutdown took {took:.0?}: {console}");
    Ok(())
}

pub fn reboot_without_a_drain(fixture: &mut Fixture) -> Result<()> {
    start_writers(fixture, false)?;
    // The device stays open, so this stays in the page cache.
    fixture.exec("raw", "echo before the reboot >/dev/data")?;
    let rebooted = reboot(fixture, PROMPT);
    check_files(fixture, true)?;
    let raw = fixture.wait_exec("raw", "head -n 1 /dev/data | head -c 100")?;
    ensure!(raw.trim() == "before the reboot", "the raw volume has {raw:?}");
    // The agent must not have been stopped with the other containers.
    fixture.run("grep -h 'is_signalled.:false' /var/log/pods/*curve-agent*/*/*.log")?;
    rebooted
}

pub fn power_cut(fixture: &mut Fixture) -> Result<()> {
    start_writers(fixture, true)?;
    fixture.vm.cut_power()?;
    fixture.boot()?;
    // The node's own ext4 can have stored the log's new size without the line that was being synced.
    let trim = r"od -c /log/$HOSTNAME | tail -n 3; sed -i '/\x00/d' /log/$HOSTNAME";
    for pod in MOUNTING {
        println!("the log of {pod} ends with\n{}", fixture.wait_exec(pod, trim)?);
    }
    check_files(fixture, false)
}

/// Unsynced data is lost, as in a power cut, but the shutdown must end.
pub fn reboot_without_a_network(fixture: &mut Fixture) -> Result<()> {
    start_writers(fixture, true)?;
    fixture.vm.cut_network()?;
    reboot(fixture, WITHOUT_CLUSTER)?;
    for pod in MOUNTING {
        fixture.wait_exec(pod, "sed -i /last/d /log/$HOSTNAME")?;
    }
    check_files(fixture, false)
}

/// Kubelet stops the pods, and then the agent, before systemd begins.
pub fn graceful_node_shutdown(fixture: &mut Fixture) -> Result<()> {
    fixture.run(
        "echo 'shutdownGracePeriod: 60s' >>/var/lib/kubelet/config.yaml
        echo 'shutdownGracePeriodCriticalPods: 30s' >>/var/lib/kubelet/config.yaml
        systemctl restart kubelet
        until systemd-inhibit --list | grep -q kubelet; do sleep 3; done",
    )?;
    // Kubelet deletes the log with the agent's pod.
    fixture.run(
        "ln -f $(ls -t /var/log/pods/*curve-agent*/*/*.log | head -n 1) /var/closed/agent.log",
    )?;
    fixture.wait_exec("block", "true")?;
    start_writers(fixture, false)?;
    reboot(fixture, PROMPT + Duration::from_secs(60))?;
    let log = fixture.run("cat /var/closed/agent.log")?;
    ensure!(log.contains("released all volumes and mounts"), "the agent's log is {log}");
    // Kubelet has ended them for good.
    fixture.delete_pods(&["block", "files", "raw"])?;
    fixture.create_pods(&MOUNTING)?;
    check_files(fixture, true)
}
