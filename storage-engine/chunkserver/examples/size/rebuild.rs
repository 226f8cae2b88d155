//! The restart after `kill -9`, and the rebuild of one copyset on an empty device.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, BufRead, BufReader};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_diskserver::DiskServer;
use curve_store::{DeviceState, Disk, FileDisk, inspect};
use curve_types::{ByteSize, CopysetId, DeviceId};
use tokio::net::TcpListener;

use crate::{Args, DONE, Worker, device, memory, peak_memory, server};

const RECEIVER: DeviceId = DeviceId::from_bytes([2; 16]);
const REBUILT: CopysetId = CopysetId(1);

/// Keeps a new device's file sparse: zeroes are not written to its data area.
struct Sparse {
    disk: Arc<FileDisk>,
    data_offset: u64,
}

impl Disk for Sparse {
    fn len(&self) -> u64 {
        self.disk.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if offset < self.data_offset {
            return self.disk.write_at(buf, offset);
        }
        // The load writes no block that starts with a zero.
        let blocks = (offset..).step_by(4096).zip(buf.chunks(4096));
        let mut written = blocks.filter(|(_, block)| block[0] != 0);
        written.try_for_each(|(offset, block)| self.disk.write_at(block, offset))
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync()
    }
}

/// Prints its address, and serves until it is killed.
pub async fn receive(args: &Args) -> Result<()> {
    let disk = device::format_sparse(args, "rebuilt", RECEIVER)?;
    let DeviceState::Formatted(superblock) = inspect(&disk)? else {
        unreachable!("just formatted")
    };
    let sparse = Sparse { disk, data_offset: superblock.data_offset() };
    let server = server::start(args, Arc::new(sparse)).await?;
    server.host().create_group(REBUILT).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    server.serve(listener.into()).await;
    Ok(())
}

pub async fn restart_and_send(args: &Args) -> Result<()> {
    let began = Instant::now();
    let disk = Arc::new(FileDisk::open(&args.dir.join(device::FULL))?);
    let server = server::start(args, disk).await?;
    let opened = began.elapsed();
    let groups = server::serving(args, &server).await?;
    let (took, peak) = (began.elapsed(), peak_memory()?);
    println!("after kill -9: open in {opened:.1?}, serving in {took:.1?}, peak {peak}");

    let mut receiver = Worker::spawn("receive")?;
    let output = receiver.0.stdout.as_mut().context("it has no output")?;
    let address = BufReader::new(output).lines().next().context("the receiver failed")??;
    server.addresses().replace(1, HashMap::from([(RECEIVER, address)]));
    let report = || server.host().reports().into_iter().find(|report| report.id == REBUILT);
    let config_index = report().and_then(|it| it.config_index).context("the copyset is missing")?;
    let (began, voters) = (Instant::now(), groups[0].members());
    groups[0].change_membership(config_index, voters, BTreeSet::from([RECEIVER])).await?;
    while !report().is_some_and(|it| it.caught_up.contains(&RECEIVER)) {
        ensure!(receiver.0.try_wait()?.is_none(), "the receiver failed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let size = ByteSize(server.store().usage().data_blocks_used * 4096 / u64::from(args.copysets));
    let (took, sender) = (began.elapsed(), peak_memory()?);
    let received = memory(receiver.0.id(), "VmHWM")?;
    println!(
        "rebuild of {size}: {took:.0?}, peak {sender} on the sender, {received} on the receiver"
    );
    drop(receiver);
    println!("{DONE}");
    Ok(())
}
