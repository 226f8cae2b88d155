//! Playgrounds that differ in how their chunkservers reach the disk.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nix::libc::{EPERM, SYS_io_uring_setup};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use xtask::command;

use crate::block::{Options, preallocate};
use crate::device::{Device, STORAGE_NODE, compare, on_new_thread};
use crate::playground::{Playground, REPLICAS};

#[derive(Clone, Copy)]
enum Layout {
    File,
    NoIoUring,
    /// Loop devices, so that the benchmark needs no spare disks.
    BlockDevice,
    LogDevice,
}

const LAYOUTS: [(&str, Layout); 4] = [
    ("file", Layout::File),
    ("no io_uring", Layout::NoIoUring),
    ("block device", Layout::BlockDevice),
    ("log device", Layout::LogDevice),
];

pub fn measure(options: &Options) -> Result<()> {
    let playgrounds =
        Result::<Vec<_>>::from_iter(LAYOUTS.map(|(_, layout)| start(options, layout)))?;
    let attach = |playground| Device::attach(playground, STORAGE_NODE, options.volume_size);
    let devices = Result::<Vec<_>>::from_iter(playgrounds.iter().map(attach))?;
    let targets = LAYOUTS.iter().zip(&devices).map(|((name, _), device)| (*name, device.target()));
    compare(options, &Vec::from_iter(targets))
}

fn start(options: &Options, layout: Layout) -> Result<Playground> {
    let (dir, size) =
        (options.dir.join((layout as u8).to_string()), (options.volume_size * 4).max(1 << 30));
    let (mut start, mut loops) = (Command::new(&options.curve), Vec::new());
    start.args(["playground", "start"]);
    match layout {
        Layout::File | Layout::NoIoUring => {}
        Layout::LogDevice => _ = start.args(["--log-device-size", &(size / 2).to_string()]),
        Layout::BlockDevice => {
            for server in 0..REPLICAS {
                loops.push(loop_device(
                    &dir.join(format!("playground/chunkserver-{server}")),
                    size,
                )?);
            }
        }
    }
    let playground = on_new_thread(|| {
        if let Layout::NoIoUring = layout {
            block_io_uring().context("install a seccomp filter")?;
        }
        Playground::start_by(&mut start, &options.curve, &dir, size, 0)
    })?;
    playground.wait_until_quiet()?;
    print!("{}", playground.curve(&["disk", "list"])?);
    Ok(playground)
}

/// Fails `io_uring_setup` for this thread and its children, as a pod's default seccomp profile does.
fn block_io_uring() -> Result<()> {
    let (rules, refusal) =
        ([(SYS_io_uring_setup, vec![])].into(), SeccompAction::Errno(EPERM as u32));
    let arch = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, refusal, arch)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}

/// The device goes away when the returned file and the server have both closed it.
fn loop_device(dir: &Path, size: u64) -> Result<File> {
    fs::create_dir_all(dir)?;
    preallocate(&dir.join("backing"), size, 0)?;
    let path = command::output(
        Command::new("losetup")
            .args(["--find", "--show", "--direct-io=on"])
            .arg(dir.join("backing")),
    )?;
    let open = File::open(path.trim());
    command::output(Command::new("losetup").args(["--detach", path.trim()]))?;
    symlink(path.trim(), dir.join("device"))?;
    Ok(open?)
}
