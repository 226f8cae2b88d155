//! The order of writes after a retry, against a scripted server.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use curve_client::BlockDevice;
use curve_testbed::script;
use curve_wire::chunk::{Command, Writer, encode_reply};
use curve_wire::encryption::Encryption;
use curve_wire::net;
use curve_wire::pki::Role;
use curve_wire::rpc::{Replier, Request, Service, serve};
use curve_wire::tls::Certificates;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{BLOCK, Chunk, NAMES, filled};
use crate::probes::MDS_ONLY;

/// The server never answers the first request to `FORGOTTEN`, and defers all requests to `HELD`.
const FORGOTTEN: u32 = 0;
const HELD: u32 = 64 * BLOCK as u32;

#[derive(Default)]
struct ScriptedServer {
    seen: Mutex<HashMap<u32, Vec<Writer>>>,
    held: Mutex<Vec<Replier>>,
}

impl ScriptedServer {
    fn seen(&self, offset: u32) -> Vec<Writer> {
        self.seen.lock().get(&offset).cloned().unwrap_or_default()
    }
}

fn accept(replier: Replier) {
    let (head, data) = encode_reply(&Ok(Bytes::new()));
    replier.reply(head, data);
}

impl Service for ScriptedServer {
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
#[test]
fn an_overlapping_write_waits_until_a_duplicate_cannot_apply() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, leader, .. } = Chunk::store(stage, 1).await?;
        for name in NAMES {
            script::kill(name).await;
        }
        let (options, server) = (stage.options(leader), Arc::<ScriptedServer>::default());
        let encryption = Encryption::new(Certificates::load(&options.tls_dir)?, Role::Chunkserver);
        let (device, key, service) = (servers.device(leader), servers.peer_key(), server.clone());
        let main = async move {
            let listener = net::bind(options.listen).await.expect("a free port");
            serve(listener, device, key, encryption, service).await;
        };
        script::start(leader, main).await;
        let write = |offset: u32| {
            let volume = volume.clone();
            tokio::spawn(async move { volume.write(offset.into(), filled(1, BLOCK)).await })
        };

        let older = write(HELD);
        script::until_true("the held write", || !server.seen(HELD).is_empty()).await;
        write(FORGOTTEN).await??;
        let [first, again] = server.seen(FORGOTTEN)[..] else { panic!("it was not sent twice") };
        ensure!(first == again && first.floor < first.seq, "{first:?}, {again:?}");

        let mut overwrite = write(FORGOTTEN);
        write(BLOCK as u32).await??;
        ensure!(timeout(Duration::from_secs(1), &mut overwrite).await.is_err());
        assert_eq!(server.seen(FORGOTTEN).len(), 2, "sent while the duplicate could still apply");
        server.held.lock().drain(..).for_each(accept);
        older.await??;
        overwrite.await??;
        let last = server.seen(FORGOTTEN)[2];
        ensure!(last.floor > first.seq, "{last:?} lets {first:?} take effect again");
        Ok(())
    });
}
