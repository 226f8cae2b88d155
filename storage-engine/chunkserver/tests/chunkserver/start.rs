//! Restart time and memory of a chunkserver with a full device that was killed under load, with its
//! WAL at maximum length.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command as Process, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use curve_chunkserver::BlockServer;
use curve_diskserver::{DiskServer, OpenDevice};
use curve_raft::{GroupHandle, ReadPolicy, Timing, in_thread};
use curve_store::{FileDisk, FormatOptions, Store, StoreOptions, format, synthetic};
use curve_types::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, ByteSize, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId,
    Epoch, SessionId,
};
use curve_wire::auth::Key;
use curve_wire::chunk::{ChunkRange, Command, Writer};

/// The same allocator as the `curve` binary.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const COPYSETS: u32 = 8;
/// Per copyset; 100 GiB in total.
const CHUNKS: u32 = 3200;
/// Room for the chunks, the WAL and new writes.
const DEVICE_LEN: u64 = 112 << 30;
/// The largest WAL, all chunk tables, and a second read of those that do not fit in memory.
const READ_MAX: u64 = 2 << 30;
/// Two cores for the five seconds that startup may take.
const PROCESSOR_MAX: Duration = Duration::from_secs(10);
/// By then the allocator has released the memory used during startup.
const AT_REST: Duration = Duration::from_secs(15);
/// 150 MiB, and 2 GiB for each TiB.
const RESIDENT_MAX: u64 = 350 << 20;
/// In-flight writes per copyset.
const DEPTH: u64 = 32;

/// Timing for single-member groups, which elect a leader immediately.
fn timing() -> Timing {
    let ms = Duration::from_millis;
    Timing {
        heartbeat: ms(20),
        election_min: ms(250),
        election_max: ms(300),
        lease: ms(60),
        vote_delay: ms(100),
    }
}

async fn start(disk: Arc<FileDisk>) -> Result<BlockServer> {
    let (store, recovered) = in_thread(|| Store::open(disk, StoreOptions::default())).await?;
    let device = store.superblock().device;
    let opened = OpenDevice {
        device,
        peer_key: Key::random().into(),
        feature_level: 0,
        encryption: Default::default(),
        store,
        recovered,
        suspended: Default::default(),
    };
    Ok(BlockServer::start(opened, timing(), ReadPolicy::default()).await?)
}

/// Returns once every copyset would answer a read, with all that was acknowledged applied.
async fn serving(server: &BlockServer) -> Result<Vec<GroupHandle>> {
    let ids = (1..=COPYSETS).map(CopysetId);
    let groups: Option<Vec<GroupHandle>> = ids.map(|id| server.host().group(id)).collect();
    let groups = groups.context("a copyset is missing")?;
    for group in &groups {
        while group.read_barrier().await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    Ok(groups)
}

/// Creates a sparse device file whose chunks have tables but no data.
async fn make_device(path: &Path) -> Result<()> {
    File::create(path)?.set_len(DEVICE_LEN)?;
    let disk = Arc::new(FileDisk::open(path)?);
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    format(&disk, &FormatOptions { cluster, device, name: "test".into(), size: DEVICE_LEN })?;
    let server = start(disk.clone()).await?;
    for id in (1..=COPYSETS).map(CopysetId) {
        server.host().initialize(id, BTreeSet::from([device])).await?;
    }
    serving(&server).await?;
    let (answer, checkpointed) = tokio::sync::oneshot::channel();
    server.store().checkpoint(Box::new(|result| drop(answer.send(result))));
    checkpointed.await??;
    server.stop().await;
    drop(server);
    synthetic::fill(disk, CHUNKS, BLOCKS_PER_CHUNK as u16)?;
    Ok(())
}

/// Writes random blocks until killed, and prints `FULL` when it is time for the kill.
async fn write(path: &Path) -> Result<()> {
    let server = start(Arc::new(FileDisk::open(path)?)).await?;
    let written = Arc::new(AtomicU64::new(0));
    for group in serving(&server).await? {
        for session in 0..DEPTH {
            tokio::spawn(write_blocks(group.clone(), SessionId(session), written.clone()));
        }
    }
    // Stop just short of the entry count that triggers a checkpoint.
    let most = StoreOptions::default().log_pressure_entries;
    while written.load(Ordering::Relaxed) < most - most / 64 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    println!("\n{FULL} {} entries", written.load(Ordering::Relaxed));
    std::future::pending().await
}

async fn write_blocks(group: GroupHandle, session: SessionId, written: Arc<AtomicU64>) {
    let volume = synthetic::volume_of(group.id());
    let data = Bytes::from(vec![session.0 as u8 + 1; BLOCK_SIZE as usize]);
    for seq in 1..u64::MAX {
        let index = ChunkIndex(rand::random::<u32>() % CHUNKS);
        let offset = rand::random::<u32>() % BLOCKS_PER_CHUNK as u32 * BLOCK_SIZE as u32;
        let range = ChunkRange { key: ChunkKey { volume, index }, offset, len: data.len() as u32 };
        let writer = Writer { session, epoch: Epoch(1), seq, floor: seq };
        let (header, data) = Command::Write { range, writer, data: data.clone() }.encode();
        if group.propose(header, data).await.is_ok() {
            written.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// CPU time used by this process.
fn processor_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').context("a name")?;
    let ticks: Vec<u64> =
        fields.split(' ').skip(12).take(2).map(str::parse).collect::<Result<_, _>>()?;
    Ok(Duration::from_millis(ticks.iter().sum::<u64>() * 10))
}

/// Bytes that this process has read from storage.
fn bytes_read() -> Result<u64> {
    let io = std::fs::read_to_string("/proc/self/io")?;
    let line = io.lines().find_map(|line| line.strip_prefix("read_bytes: "));
    Ok(line.context("a line for it")?.parse()?)
}

/// Resident set size in bytes.
fn resident() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: u64 = line.context("a line for it")?.trim().trim_end_matches(" kB").parse()?;
    Ok(kib << 10)
}

async fn serve(path: &Path) -> Result<()> {
    let (began, read_before) = (Instant::now(), bytes_read()?);
    let server = start(Arc::new(FileDisk::open(path)?)).await?;
    let started = began.elapsed();
    let groups = serving(&server).await?;
    let (took, processor, read) = (began.elapsed(), processor_time()?, bytes_read()? - read_before);
    let reports = server.host().reports();
    let entries: u64 = reports.iter().filter_map(|report| report.applied).sum();
    println!("\n{} copysets serve after {took:?}, started after {started:?}", groups.len());
    println!("{processor:?} of processors, {} read, {entries} entries", ByteSize(read));
    tokio::time::sleep(AT_REST).await;
    let resident = resident()?;
    println!("{} in memory, for 100 GiB of data", ByteSize(resident));
    ensure!(entries > StoreOptions::default().log_pressure_entries * 9 / 10, "the log was short");
    // Check resource use, not wall time, which depends on other load on the machine.
    ensure!(read < READ_MAX && processor < PROCESSOR_MAX && resident < RESIDENT_MAX);
    Ok(())
}

const FULL: &str = "the log is full:";
/// Environment variables that pass the device path and the role to child processes.
const DEVICE: &str = "CURVE_TEST_DEVICE";
const ROLE: &str = "CURVE_TEST_ROLE";

fn spawn(path: &Path, role: &str) -> Result<Child> {
    let mut process = Process::new(std::env::current_exe()?);
    process.args(["--exact", "start::a_full_device_serves_soon_after_a_kill", "--nocapture"]);
    process.arg("--include-ignored");
    Ok(process.env(DEVICE, path).env(ROLE, role).stdout(Stdio::piped()).spawn()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_full_device_serves_soon_after_a_kill() -> Result<()> {
    if let Some(path) = std::env::var_os(DEVICE) {
        return match std::env::var(ROLE)?.as_str() {
            "write" => write(path.as_ref()).await,
            "serve" => serve(path.as_ref()).await,
            other => bail!("role {other}"),
        };
    }
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("device");
    let began = Instant::now();
    make_device(&path).await?;
    println!("made after {:?}", began.elapsed());
    let mut writer = spawn(&path, "write")?;
    let mut lines = BufReader::new(writer.stdout.take().context("its output")?).lines();
    let full = lines.find(|line| line.as_ref().is_ok_and(|line| line.starts_with(FULL)));
    writer.kill()?;
    writer.wait()?;
    println!("killed after {:?}: {}", began.elapsed(), full.context("it ended by itself")??);
    let server = spawn(&path, "serve")?.wait_with_output()?;
    println!("{}", String::from_utf8_lossy(&server.stdout));
    ensure!(server.status.success());
    println!("{:?} in all", began.elapsed());
    Ok(())
}
