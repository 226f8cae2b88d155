//! Write ordering after a retried write, against a scripted server.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_client::{BlockDevice, MdsClient, Volume};
use curve_types::{DeviceId, VolumeId};
use curve_wire::auth::Key;
use curve_wire::chunk::{Command, Writer, encode_reply};
use curve_wire::pki::{Authority, Role};
use curve_wire::rpc::{Replier, Request, Service, serve};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::copysets::mds::FakeMds;
use crate::copysets::rig::{session, topology};
use crate::copysets::{BLOCK, SIZE};

/// The server never answers the first request to `FORGOTTEN`, and defers all requests to `HELD`.
const FORGOTTEN: u32 = 0;
const HELD: u32 = 64 * BLOCK as u32;

#[derive(Default)]
struct Script {
    seen: Mutex<HashMap<u32, Vec<Writer>>>,
    held: Mutex<Vec<Replier>>,
}

impl Script {
    fn seen(&self, offset: u32) -> Vec<Writer> {
        self.seen.lock().get(&offset).cloned().unwrap_or_default()
    }

    fn answer_held(&self) {
        let held = std::mem::take(&mut *self.held.lock());
        for replier in held {
            accept(replier);
        }
    }
}

fn accept(replier: Replier) {
    let (head, data) = encode_reply(&Ok(Bytes::new()));
    replier.reply(head, data);
}

impl Service for Script {
    fn on_request(&self, request: Request, replier: Replier) {
        let (header, payload) = Command::split(&request.frame.body).expect("a header");
        let command = Command::decode_parts(&header, payload);
        let Ok(Command::Write { range, writer, .. }) = command else { return };
        let mut seen = self.seen.lock();
        let writers = seen.entry(range.offset).or_default();
        writers.push(writer);
        match (range.offset, writers.len()) {
            (HELD, _) => self.held.lock().push(replier),
            (FORGOTTEN, 1) => {}
            _ => accept(replier),
        }
    }
}

/// A duplicate of a retried write may arrive long after the write was acknowledged. The copyset
/// rejects it once it has seen a higher floor; until then the range must not be overwritten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overlapping_write_waits_until_a_duplicate_cannot_apply() -> Result<()> {
    let (peer_key, device, script) = (Key::random(), DeviceId::random(), Arc::<Script>::default());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(serve(
        listener.into(),
        device,
        peer_key.clone(),
        Default::default(),
        script.clone(),
    ));
    let authority = Authority::generate("test")?;
    let mds = Arc::new(FakeMds::new(topology(vec![(device, address)])));
    mds.set_size(SIZE);
    let endpoint = mds.serve(&authority.issue(Role::Mds, "mds-0")?).await?;
    let mds = MdsClient::connect(&[endpoint], &authority.issue(Role::Admin, "test")?)?;
    let volume = Volume::open(mds, session(&peer_key, 1, VolumeId::random(), SIZE)?).await?;
    let write = |offset: u32| {
        let volume = volume.clone();
        tokio::spawn(
            async move { volume.write(u64::from(offset), Bytes::from(vec![1; BLOCK])).await },
        )
    };

    let older = write(HELD);
    while script.seen(HELD).is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    write(FORGOTTEN).await??;
    let [first, again] = script.seen(FORGOTTEN)[..] else { panic!("it was to be sent twice") };
    ensure!(first == again && first.floor < first.seq, "{first:?}, {again:?}");

    let mut over = write(FORGOTTEN);
    write(BLOCK as u32).await??;
    let early = tokio::time::timeout(Duration::from_millis(200), &mut over).await;
    ensure!(early.is_err(), "written while the other copy could still take effect");
    ensure!(script.seen(FORGOTTEN).len() == 2, "sent, if not answered");
    script.answer_held();
    older.await??;
    over.await??;
    let last = script.seen(FORGOTTEN)[2];
    ensure!(last.floor > first.seq, "{last:?} lets {first:?} take effect again");
    Ok(())
}
