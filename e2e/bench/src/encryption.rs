//! Two playgrounds side by side: one plain, and one with encryption on the network and at rest.

use anyhow::Result;

use crate::block::Options;
use crate::device::{Device, STORAGE_NODE, compare};
use crate::fio::{self, NO_LIMIT, Target, Work};
use crate::playground::Playground;
use crate::report::median;

const NAMES: [&str; 2] = ["plain", "encrypted"];
const FLAGS: [&[&str]; 2] = [&[], &["--encrypted"]];
const METASERVERS: u32 = 3;
/// Each runs on a new mount.
const FILE_WORKS: [Work; 3] = [
    Work::new("1M write", "write", "1M", 1),
    Work::new("1M read", "read", "1M", 1),
    Work::new("4k random read", "randread", "4k", 1),
];

pub fn measure(options: &Options) -> Result<()> {
    let start = |name| {
        let size = (options.volume_size * 6).max(1 << 30);
        Playground::start(&options.curve, &options.dir.join(name), size, METASERVERS)
    };
    let playgrounds = [start(NAMES[0])?, start(NAMES[1])?];
    playgrounds[1].curve(&["encryption", "enable", "--wait"])?;
    println!("enabled encryption on the network in the playground {:?}", NAMES[1]);
    let mut devices = Vec::new();
    for (playground, flags) in playgrounds.iter().zip(FLAGS) {
        playground.curve(&[&["fs", "create", "files", "--pool", "default"], flags].concat())?;
        playground.wait_until_quiet()?;
        devices.push(Device::attach_with(playground, STORAGE_NODE, options.volume_size, flags)?);
    }
    compare(options, &Vec::from_iter(NAMES.into_iter().zip(devices.iter().map(Device::target))))?;
    drop(devices);
    compare_files(options, &playgrounds)
}

fn compare_files(options: &Options, playgrounds: &[Playground; 2]) -> Result<()> {
    let run = |work: &Work, playground: &Playground, round: u32| {
        let mount = playground.mount("files", options.dir.join("mount"), &[])?;
        let target = Target::File { path: &mount.at.join(round.to_string()), is_cached: false };
        let seconds = if work.pattern == "randread" { options.seconds } else { NO_LIMIT };
        anyhow::Ok(fio::run(work, &target, options.volume_size / 2, seconds)?.iops)
    };
    println!("\n{:14}{:>12}{:>12}", "file, IOPS", NAMES[0], NAMES[1]);
    for work in &FILE_WORKS {
        let round = |n| Ok([run(work, &playgrounds[0], n)?, run(work, &playgrounds[1], n)?]);
        let rounds = (0..options.rounds).map(round).collect::<Result<Vec<_>>>()?;
        let [plain, encrypted] = [0, 1].map(|side| median(rounds.iter().map(|round| round[side])));
        println!("{:14}{plain:12.0}{encrypted:12.0}", work.name);
    }
    Ok(())
}
