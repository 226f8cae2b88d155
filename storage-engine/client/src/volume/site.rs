//! What an open volume knows of the copysets that store it. A move to another pool replaces all of
//! it, and the requests that the old copysets have not served start again in the new ones.

use std::sync::Arc;

use curve_api::proto::Location;
use curve_types::{ChunkIndex, ChunkKey, VolumeId};
use curve_wire::auth::SharedKey;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use super::Shared;
use super::follower_reads::FollowerReads;
use super::sequence::Sequence;
use super::submit::Submitter;
use crate::session::SessionError;
use crate::{BlockError, MdsClient, Session};

pub(super) struct Site {
    /// See `Session::moves`.
    pub moves: u32,
    stored_as: VolumeId,
    /// Authenticates new connections. Renewals keep it current.
    pub session_key: SharedKey,
    pub submitter: Submitter,
    pub sequence: Sequence,
    pub followers: Mutex<FollowerReads>,
}

impl Site {
    /// `renew_now` is notified while the volume may have moved away.
    pub fn new(
        mds: &MdsClient,
        session: &Session,
        retries: Counter,
        renew_now: Arc<Notify>,
    ) -> Result<Arc<Self>, SessionError> {
        let credentials = session.credentials()?;
        Ok(Arc::new(Self {
            moves: session.moves,
            stored_as: session.stored_id(),
            session_key: credentials.key.clone(),
            submitter: Submitter::new(
                session.pool,
                mds.topology(),
                credentials,
                retries,
                renew_now,
            ),
            sequence: Sequence::default(),
            followers: Mutex::default(),
        }))
    }

    pub fn key(&self, index: ChunkIndex) -> ChunkKey {
        ChunkKey { volume: self.stored_as, index }
    }
}

impl Shared {
    pub(super) fn site(&self) -> Arc<Site> {
        self.site.read().clone()
    }

    /// Runs a request, and repeats it if it fails because the volume has moved. A write that the old
    /// copysets have applied without a reply has been copied, so repeating it is an ordinary retry.
    pub(super) async fn at_site<T, F>(
        &self,
        request: impl Fn(Arc<Site>) -> F,
    ) -> Result<T, BlockError>
    where
        F: Future<Output = Result<T, BlockError>>,
    {
        loop {
            let site = self.site();
            let moves = site.moves;
            match request(site).await {
                Err(_) if self.site.read().moves > moves => {}
                result => return result,
            }
        }
    }

    /// Switches to a location from the MDS, unless a newer one is known.
    pub(super) fn follow(&self, location: &Location, key: &[u8]) -> Result<(), SessionError> {
        let mut site = self.site.write();
        if location.moves <= site.moves {
            return Ok(());
        }
        let (session, retries) = (self.session.at(location, key)?, self.metrics.retries.clone());
        let new = Site::new(&self.mds, &session, retries, self.renew_now.clone())?;
        std::mem::replace(&mut *site, new).submitter.abandon();
        tracing::info!(volume = %session.volume, "following the volume to another pool");
        Ok(())
    }
}
