//! An attached device, as pods use it, in alternating runs with other targets.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, unshare};
use xtask::command;

use crate::archive;
use crate::block::{Options, Part, WORKS, fill_target};
use crate::ceph::Ceph;
use crate::fio::{self, Target, Work};
use crate::playground::Playground;
use crate::report::median;
use crate::{postgres, processes};

/// The node of a playground's first chunkserver.
pub const STORAGE_NODE: &str = "host-1";
const ARCHIVED_FILES: u32 = 8000;
pub const DATABASE_SIZE: u64 = 2 << 30;

/// A new volume with an agent of its own. Detached and deleted on drop.
pub struct Device<'a> {
    playground: &'a Playground,
    name: &'a str,
    state: String,
    link: PathBuf,
}

impl<'a> Device<'a> {
    pub fn attach(playground: &'a Playground, node: &'a str, size: u64) -> Result<Self> {
        Self::attach_with(playground, node, size, &[])
    }

    /// `flags` are those of `curve volume create`.
    pub fn attach_with(
        playground: &'a Playground,
        node: &'a str,
        size: u64,
        flags: &[&str],
    ) -> Result<Self> {
        Self::attach_named(playground, node, node, size, (flags, &[]))
    }

    /// A volume with one replica, on the node that attaches it.
    fn attach_local(playground: &'a Playground, size: u64) -> Result<Self> {
        playground.curve(&["pool", "create", "local", "--replicas=1", "--allow-single-replica"])?;
        let flags = ["--pool=local", "--host", STORAGE_NODE];
        Self::attach_named(playground, "local", STORAGE_NODE, size, (&flags, &[]))
    }

    fn attach_cached(playground: &'a Playground, size: u64) -> Result<Self> {
        Self::attach_named(playground, "cached", STORAGE_NODE, size, (&[], &["--write-cache"]))
    }

    fn attach_named(
        playground: &'a Playground,
        name: &'a str,
        node: &str,
        size: u64,
        (flags, attach_flags): (&[&str], &[&str]),
    ) -> Result<Self> {
        playground
            .curve(&[&["volume", "create", name, "--size", &size.to_string()], flags].concat())?;
        let link = playground.dir().join(name);
        let device =
            Self { playground, name, state: format!("--state-dir={}.agent", link.display()), link };
        let path = in_namespace(CloneFlags::CLONE_NEWUTS, || {
            nix::unistd::sethostname(node)?;
            playground.curve(&[&["volume", "attach", name, &device.state], attach_flags].concat())
        })?;
        symlink(path.trim(), &device.link)?;
        Ok(device)
    }

    pub fn target(&self) -> Target<'_> {
        Target::Device(&self.link)
    }
}

impl Drop for Device<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.link);
        let detached = self.playground.curve(&["volume", "detach", self.name, &self.state]);
        if let Err(error) =
            detached.and_then(|_| self.playground.curve(&["volume", "delete", self.name]))
        {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Runs `work` on a thread in a new namespace, which its sockets and child processes keep.
pub fn in_namespace<T: Send>(
    kind: CloneFlags,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    on_new_thread(|| {
        unshare(kind).context("create a namespace, which needs root")?;
        work()
    })
}

/// For work that changes its thread's namespaces or seccomp filter.
pub fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).map_err(|_| anyhow!("a thread panicked"))?
}

pub fn measure(options: &Options, playground: &Playground, raw: &Path) -> Result<()> {
    let device = Device::attach(playground, STORAGE_NODE, options.volume_size)?;
    let local = Device::attach_local(playground, options.volume_size)?;
    let ceph = options.parts.contains(&Part::Ceph).then(|| Ceph::start(options)).transpose()?;
    let mut targets = vec![
        ("raw file", Target::RawFile(raw)),
        ("attached device", device.target()),
        ("local volume", local.target()),
    ];
    targets.extend(ceph.iter().map(|ceph| ("Ceph RBD", ceph.image("bench"))));
    compare(options, &targets)
}

/// Fills the targets, and prints the medians of each work.
pub fn compare(options: &Options, targets: &[(&str, Target<'_>)]) -> Result<()> {
    targets.iter().try_for_each(|(_, target)| fill_target(options, target))?;
    let names = String::from_iter(targets.iter().map(|(name, _)| format!("{name:>24}")));
    println!(
        "\n{:14}{names}\n{:14}{}",
        "",
        "work",
        "      IOPS p99 us CPU us".repeat(targets.len())
    );
    for work in &WORKS {
        let round = |_| targets.iter().map(|(_, target)| run(options, work, target)).collect();
        let rounds: Vec<Vec<_>> = (0..options.rounds).map(round).collect::<Result<_>>()?;
        let cells = (0..targets.len()).map(|target| {
            let [iops, p99, cpu] =
                [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[target][at])));
            format!("{iops:10.0} {p99:6.0} {cpu:6.0}")
        });
        println!("{:14}{}", work.name, String::from_iter(cells));
    }
    Ok(())
}

/// IOPS, p99 latency, and the machine's CPU time per operation.
fn run(options: &Options, work: &Work, target: &Target<'_>) -> Result<[f64; 3]> {
    let before = processes::machine_cpu_us()?;
    let figures = fio::run(work, target, options.volume_size, options.seconds)?;
    let cpu_us = processes::machine_cpu_us()? - before;
    if let Target::RawFile(raw) = target {
        // Otherwise the next target's first sync would flush these writes.
        File::open(raw)?.sync_all()?;
    }
    Ok([figures.iops, figures.p99_us, cpu_us / figures.ios])
}

/// ext4 on a device. Unmounted on drop.
struct Ext4(PathBuf);

impl Ext4 {
    fn mount(device: &Device<'_>) -> Result<Self> {
        // PostgreSQL's user cannot enter the playground's directory.
        let at = device.playground.dir().with_file_name(format!("{}.ext4", device.name));
        command::output(Command::new("mkfs.ext4").arg(&device.link))?;
        command::output(Command::new("mount").arg("--mkdir").args([&device.link, &at]))?;
        Ok(Self(at))
    }
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        if let Err(error) = command::output(Command::new("umount").arg(&self.0)) {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Compares a volume with and without the write cache: raw, and with an untar and pgbench on ext4.
pub fn measure_cache(options: &Options, playground: &Playground) -> Result<()> {
    let plain = Device::attach(playground, STORAGE_NODE, DATABASE_SIZE)?;
    let cached = Device::attach_cached(playground, DATABASE_SIZE)?;
    compare(options, &[("attached device", plain.target()), ("write cache", cached.target())])?;
    let mounts = [Ext4::mount(&plain)?, Ext4::mount(&cached)?];
    let archive = archive::make(playground.dir(), ARCHIVED_FILES)?;
    let rates = |at: &Path| -> Result<[f64; 2]> {
        let began = Instant::now();
        let untar = ["-ec", "tar -xf \"$0\"; sync -f tree"];
        command::output(Command::new("sh").args(untar).arg(&archive).current_dir(at))?;
        let files = f64::from(ARCHIVED_FILES) / began.elapsed().as_secs_f64();
        fs::remove_dir_all(at.join("tree"))?;
        let rates = [files, postgres::rates(at)?[0]];
        nix::unistd::syncfs(File::open(at)?)?;
        Ok(rates)
    };
    let round = |_| mounts.iter().map(|mount| rates(&mount.0)).collect();
    let rounds: Vec<Vec<_>> = (0..options.rounds).map(round).collect::<Result<_>>()?;
    println!("\nper second            volume  write cache  ratio");
    for (at, work) in ["untar, files", postgres::WORKS[0]].iter().enumerate() {
        let [plain, cached] = [0, 1].map(|side| median(rounds.iter().map(|round| round[side][at])));
        println!("{work:20} {plain:7.0} {cached:12.0} {:6.2}", cached / plain);
    }
    Ok(())
}

pub fn measure_postgres(options: &Options, playground: &Playground) -> Result<()> {
    let replicated = Device::attach(playground, STORAGE_NODE, DATABASE_SIZE)?;
    let local = Device::attach_local(playground, DATABASE_SIZE)?;
    let mounts = [Ext4::mount(&replicated)?, Ext4::mount(&local)?];
    let directories = [&options.dir, &mounts[0].0, &mounts[1].0];
    let round = |_| directories.iter().map(|directory| postgres::rates(directory)).collect();
    let rounds: Vec<Vec<_>> = (0..options.rounds).map(round).collect::<Result<_>>()?;
    println!("\nper second              disk  volume  ratio  local volume  ratio");
    for (at, work) in postgres::WORKS.iter().enumerate() {
        let [disk, volume, local] =
            [0, 1, 2].map(|side| median(rounds.iter().map(|round| round[side][at])));
        let ratios = [volume / disk, local / disk];
        println!(
            "{work:20} {disk:7.0} {volume:7.0} {:6.2} {local:13.0} {:6.2}",
            ratios[0], ratios[1]
        );
    }
    Ok(())
}
