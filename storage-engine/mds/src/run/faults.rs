//! Fails each write and sync of an MDS's device, from its formatting on, and then starts it again.

use std::io;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use bytes::Bytes;
use curve_raft::{ReadPolicy, Resolve};
use curve_store::SimDisk;
use curve_testbed::script;
use curve_wire::auth::Key;
use prost::Message;

use super::*;
use crate::log::{Command, CreatePool, command::Kind};
use crate::state_machine::Replication;

const SIZE: u64 = 64 << 20;
const COMMANDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
const ERRORS: [i32; 2] = [5, 28]; // EIO and ENOSPC

/// A disk whose writes and syncs all fail from some point on.
struct FaultyDisk {
    content: SimDisk,
    /// Writes and syncs that still succeed.
    left: AtomicI64,
    errno: i32,
}

impl FaultyDisk {
    fn new(content: SimDisk, left: i64, errno: i32) -> Arc<Self> {
        Arc::new(Self { content, left: left.into(), errno })
    }

    fn count(&self) -> io::Result<()> {
        let succeeds = self.left.fetch_sub(1, Relaxed) > 0;
        succeeds.then_some(()).ok_or_else(|| io::Error::from_raw_os_error(self.errno))
    }

    /// The repaired disk, which has lost its unsynced writes.
    fn restart(&self) -> Arc<Self> {
        Self::new(self.content.after_crash(|| false), i64::MAX, 0)
    }
}

impl Disk for FaultyDisk {
    fn len(&self) -> u64 {
        self.content.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.content.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.count()?;
        self.content.write_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.count()?;
        self.content.sync()
    }
}

struct NoPeers;

impl Resolve for NoPeers {
    fn address(&self, _device: DeviceId) -> Option<String> {
        None
    }
}

fn create_pool(number: usize) -> Bytes {
    let name = format!("pool-{number}");
    let kind = Some(Kind::CreatePool(CreatePool { name, replicas: 3, ..CreatePool::default() }));
    Command { request_id: Bytes::new(), now_unix_ms: 1, kind }.encode_to_vec().into()
}

/// Runs a group of one that creates `count` pools, with a checkpoint after each. Returns how many
/// were acknowledged, or `None` if it never led.
async fn run_mds(disk: Arc<FaultyDisk>, state: &SharedState, count: usize) -> Option<usize> {
    let (store, recovered, _) = load_device(disk, ByteSize(0), Path::new("disk"), "mds-0").ok()?;
    let device = store.superblock().device;
    let options = HostOptions {
        device,
        store: store.clone(),
        recovered,
        suspended: Default::default(),
        peer_key: Key::random().into(),
        encryption: Default::default(),
        resolver: Arc::new(NoPeers),
        timing: Timing::default(),
        read_policy: ReadPolicy::Lease,
    };
    let host = RaftHost::start(options, factory(state.clone())).await.ok()?;
    let mut acknowledged = None;
    let work = async {
        host.initialize(CopysetId::MDS, [device].into()).await.ok()?;
        let group = RaftGroup { host: host.clone(), group: host.group(CopysetId::MDS)? };
        while group.read_barrier().await.is_err() {
            store.failure().is_none().then_some(())?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        acknowledged = Some(0);
        for number in 0..count {
            group.propose(create_pool(number)).await.ok()?;
            acknowledged = Some(number + 1);
            let (done, checkpointed) = tokio::sync::oneshot::channel();
            store.checkpoint(Box::new(move |result| drop(done.send(result))));
            checkpointed.await.ok()?.ok()?;
        }
        Some(())
    };
    tokio::time::timeout(TIMEOUT, work).await.expect("no request hangs");
    host.shutdown().await;
    acknowledged
}

#[test]
fn an_mds_keeps_what_it_acknowledged_whichever_write_or_sync_fails() {
    script::run(async || {
        for errno in ERRORS {
            for left in 0.. {
                let disk = FaultyDisk::new(SimDisk::new(SIZE), left, errno);
                let acknowledged = run_mds(disk.clone(), &SharedState::default(), COMMANDS).await;
                let has_failed = disk.left.load(Relaxed) < 0;
                let (state, case) = (SharedState::default(), format!("errno {errno} after {left}"));
                assert_eq!(run_mds(disk.restart(), &state, 0).await, Some(0), "{case}: no restart");
                let pools = state.read().pools.len();
                assert!(pools >= acknowledged.unwrap_or(0), "{case}: {pools} of {acknowledged:?}");
                if !has_failed {
                    assert_eq!((acknowledged, pools), (Some(COMMANDS), COMMANDS), "{case}");
                    break;
                }
            }
        }
    });
}
