//! A virtual machine with a shell on a serial port, for kernel drivers that the host may lack. It
//! is emulated, so it shows correctness and not speed. Its 127.0.0.1 is the host's.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_client::ClientConfig;
use serde_json::{Value, json};
use xtask::paths::Paths;
use xtask::progress::Step;

use crate::playground::{Directory, Playground, Running, binary};
use crate::serial::{DONE, SerialShell};

const SETUP: &str = "mount -t proc proc /proc; mount -t sysfs sys /sys
    mount -t tmpfs run /run; mount -r /dev/nvme0n2 /opt
    modprobe -a virtio_pci virtio_net; hostname vm
    echo 'echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
    ip address add 10.0.2.15/24 dev eth0; ip link set eth0 up
    ip route add default via 10.0.2.2' > /run/network.sh; sh -e /run/network.sh";

pub struct Vm {
    shell: SerialShell,
    _qemu: Running,
}

impl Vm {
    /// Boots with `curve` configured for `playground`. The console goes to `vm.log`.
    pub fn start(directory: &Directory, playground: &Playground) -> Result<Self> {
        let image = xtask::vm::image(&Paths::from_env()?, &mut Step::quiet())?;
        let (files, config) =
            (directory.path.join("vm"), ClientConfig::load(&playground.config())?);
        fs::create_dir_all(&files)?;
        fs::copy(binary()?, files.join("curve"))?;
        config.certificates()?.current().save(&files)?;
        fs::write(
            files.join("client.toml"),
            format!("mds = {}\ntls_dir = \".\"", json!(config.mds)),
        )?;
        xtask::vm::make_disk(&files, &directory.path.join("vm.ext4"))?;

        let kernel_line = format!(
            "root=/dev/nvme0n1 rw rootwait console=ttyS0 quiet panic=-1 mitigations=off \
             cryptomgr.notests PATH=/usr/sbin:/usr/bin:/opt CURVE_CONFIG=/opt/client.toml \
             init=/bin/sh -- -c \"mount -t devtmpfs dev /dev; exec </dev/ttyS1 >/dev/ttyS1 2>&1; \
             stty raw -echo; echo {DONE}0; cat | bash\""
        );
        let machine = "-nodefaults -display none -no-reboot -m 1024 -snapshot \
            -nic user,model=virtio-net-pci -serial file:vm.log -serial unix:vm.sock,server=on \
            -drive id=files,if=none,format=raw,file=vm.ext4 -device nvme,serial=1 \
            -device nvme-ns,drive=root -device nvme-ns,drive=files -drive";
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.current_dir(&directory.path).args(machine.split_whitespace());
        qemu.arg(format!("id=root,if=none,format=raw,file={}", image.root.display()));
        let qemu =
            Running::start(qemu.args(["-append", &kernel_line, "-kernel"]).arg(image.kernel))?;
        let shell = SerialShell::connect(&directory.path.join("vm.sock"))?;
        let mut vm = Self { shell, _qemu: qemu };
        vm.run(SETUP)?;
        Ok(vm)
    }

    /// Runs a script with `set -e`, and returns its trimmed stdout and stderr.
    pub fn run(&mut self, script: &str) -> Result<String> {
        self.shell.run(script)
    }

    /// Runs a script that must fail with `words` in its output.
    pub fn refused(&mut self, script: &str, words: &str) -> Result<()> {
        match self.run(script) {
            Err(error) if error.root_cause().to_string().contains(words) => Ok(()),
            other => bail!("{script}: expected {words:?}, got {other:?}"),
        }
    }

    /// Mounts a new ext4 on `device` at /mnt, and starts fio with verification there.
    pub fn start_fio(&mut self, device: &str) -> Result<()> {
        self.run(&format!(
            "mkfs.ext4 -q -b 4096 {device}; mount {device} /mnt
            fio --name=verify --filename=/mnt/file --size=8M --rw=randwrite --bsrange=4k-64k \
              --ioengine=libaio --iodepth=8 --direct=1 --fsync=32 --rate_iops=100 --verify=crc32c \
              --verify_backlog=32 --verify_fatal=1 --time_based --runtime=1h --thread --max-jobs=4 \
              --eta=never --output-format=json --output=/run/fio.json >/dev/console 2>&1 &
            echo $! > /run/fio.pid; until [ -e /mnt/file ]; do sleep 0.5; done"
        ))?;
        self.wait_for_fio(device)
    }

    /// Waits until fio has read back more blocks than it can have in flight.
    pub fn wait_for_fio(&mut self, device: &str) -> Result<()> {
        let stat = device.replace("/dev/", "/sys/block/") + "/stat";
        self.run(&format!(
            "read before _ < {stat}
            until read now _ < {stat}; ((now > before + 64)); do kill -0 $(</run/fio.pid); sleep 0.3; done"
        ))
        .map(drop)
    }

    /// Stops fio, checks that it had no error, and returns its longest IO.
    pub fn finish_fio(&mut self) -> Result<Duration> {
        let report = self.run(
            "pid=$(</run/fio.pid); kill -INT $pid; while [ -e /proc/$pid/fd/1 ]; do sleep 0.3; done
            sed -n '/^{/,$p' /run/fio.json | tr -d ' \n'",
        )?;
        let job = &serde_json::from_str::<Value>(&report).context(report)?["jobs"][0];
        ensure!(job["error"] == 0, "{job}");
        let longest = ["read", "write", "sync"].map(|kind| job[kind]["lat_ns"]["max"].as_u64());
        Ok(Duration::from_nanos(longest.into_iter().flatten().max().context("no latencies")?))
    }
}
