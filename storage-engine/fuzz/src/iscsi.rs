//! Fuzzes the iSCSI target with one initiator's bytes.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use curve_iscsi::{Access, Authentication, Lun, Route, Server, Targets};
use curve_types::VolumeId;

use crate::device::Zeroes;

/// A connection that lasts longer is considered hung.
const CONNECTION_MAX: Duration = Duration::from_secs(10);
const CHAP_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/chap");

#[async_trait]
impl Targets for Zeroes {
    fn names(&self) -> Vec<String> {
        vec!["iqn.t".into()]
    }

    async fn route(&self, _: &str) -> Route {
        Route::Serve(Lun::new(Arc::new(Zeroes), VolumeId::from_bytes([1; 16])))
    }
}

/// The first byte selects whether the target requires CHAP.
pub fn iscsi(data: &[u8]) {
    let Some((first, rest)) = data.split_first() else { return };
    let authentication =
        if first % 2 == 0 { Authentication::None } else { Authentication::Chap(CHAP_DIR.into()) };
    let access = Access { authentication, initiators: Vec::new() };
    let server = Server {
        targets: Arc::new(Zeroes),
        access,
        portals: Vec::new(),
        memory: Default::default(),
    };
    let (read, write) = (Box::new(Cursor::new(rest.to_vec())), Box::new(tokio::io::sink()));
    let served = server.serve_connection(read, write, "gateway".parse().expect("a host name"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let ended = runtime
        .expect("a runtime")
        .block_on(async { tokio::time::timeout(CONNECTION_MAX, served).await });
    // Any result is fine: the input may violate the protocol.
    let _ = ended.expect("the connection ends");
}
