//! Decides which gateway serves a volume. Gateways do not talk to each other: the owner is the one
//! with the volume's session at the MDS, and the session's node name is its address.
//!
//! The first login attaches the volume. A login at another gateway is redirected if the owner still
//! renews its session, and otherwise takes the volume over. A wrong guess costs only a reconnect,
//! because the new epoch fences the old owner.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use curve_client::{
    AttachOptions, BlockError, MdsClient, MdsError, MdsErrorKind, Volume, VolumeOptions,
};
use curve_types::{IscsiName, Portal, VolumeId};
use curve_wire::with_causes;
use futures::future::join_all;
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::{Lun, Route, Targets};

/// How often the owner renews its session, which also tells it of a new size.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// An owner that has not renewed for this long loses the volume at the next login.
const SILENCE_MAX: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(250);
/// Deadline of MDS calls; initiators retry a failed login.
const MDS_DEADLINE: Duration = Duration::from_secs(5);

#[derive(Debug, Error)]
enum RouteError {
    #[error(transparent)]
    Mds(#[from] MdsError),
    #[error("open the volume")]
    Open(#[from] BlockError),
    #[error("volume {volume:?} is published to node {node}: stop the pods that use it")]
    Published { volume: String, node: String },
    #[error(
        "another gateway with the address {0} serves the volume: give each its own --advertise"
    )]
    SameAddress(Portal),
}

/// The other gateway that has a volume's session. One with this gateway's address is its predecessor,
/// unless it is live.
enum Owner {
    None,
    Live(Portal),
    Silent(Portal),
}

struct Export {
    id: VolumeId,
    /// Locked while a login looks for the owner.
    attached: Mutex<Option<(Volume, Arc<Lun>)>>,
}

pub struct Gateway {
    mds: MdsClient,
    /// This gateway's address, which no other gateway may have.
    portal: Portal,
    exports: BTreeMap<String, Export>,
    options: VolumeOptions,
}

impl Gateway {
    pub fn new(
        mds: &MdsClient,
        portal: Portal,
        volumes: &BTreeMap<IscsiName, VolumeId>,
        options: VolumeOptions,
    ) -> Self {
        let export = |id: &VolumeId| Export { id: *id, attached: Mutex::default() };
        let exports = volumes.iter().map(|(name, id)| (name.to_string(), export(id))).collect();
        Self { mds: mds.with_deadline(MDS_DEADLINE), portal, exports, options }
    }

    /// Detaches the volumes without initiators. The sessions of the others are left to expire, which
    /// keeps pods away until the initiators have reached another gateway.
    pub async fn stop(&self) {
        join_all(self.exports.values().map(|export| async {
            let Some((volume, _)) =
                export.attached.lock().await.take_if(|(_, lun)| lun.is_unused())
            else {
                return;
            };
            volume.close();
            if let Err(error) = self.mds.detach(volume.session().id, export.id).await {
                tracing::warn!(volume = %export.id, %error, "failed to close the session; it will expire");
            }
        }))
        .await;
    }

    async fn find_or_attach(&self, export: &Export) -> Result<Route, RouteError> {
        let began = Instant::now();
        let mut attached = export.attached.lock().await;
        if let Some(lun) = serving(&mut attached) {
            return Ok(Route::Serve(lun));
        }
        match self.find_owner(export.id, began).await? {
            Owner::Live(owner) if owner == self.portal => {
                return Err(RouteError::SameAddress(owner));
            }
            Owner::Live(_) => return Ok(Route::Elsewhere),
            Owner::Silent(owner) => {
                tracing::warn!(volume = %export.id, %owner, "fencing a silent gateway");
                // Unlike a forced attach, this cannot fence a client that has come since.
                self.mds.unpublish_volume(export.id, &owner.node()).await?;
            }
            Owner::None => {}
        }
        let options = AttachOptions { node: self.portal.node(), ..AttachOptions::default() };
        let session = match self.mds.attach(export.id, &options).await {
            // Another gateway may have been faster.
            Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {
                return match self.find_owner(export.id, began).await? {
                    Owner::Live(_) => Ok(Route::Elsewhere),
                    Owner::Silent(_) | Owner::None => Err(error.into()),
                };
            }
            session => session?,
        };
        let volume = Volume::open_with(self.mds.clone(), session, self.options.clone()).await?;
        tracing::info!(volume = %export.id, epoch = %volume.session().epoch, "volume attached");
        let lun = Lun::new(Arc::new(volume.clone()), export.id);
        tokio::spawn(renew(volume.clone(), lun.clone()));
        *attached = Some((volume, lun.clone()));
        Ok(Route::Serve(lun))
    }

    /// Waits until another gateway renews its session after `since`, or counts as silent. An
    /// initiator that is redirected to a dead host would lose its whole login timeout.
    async fn find_owner(&self, id: VolumeId, since: Instant) -> Result<Owner, RouteError> {
        loop {
            let waited = since.elapsed();
            let mut volume = self.mds.get_volume(id).await?;
            if let Some(node) = volume.published_nodes.pop() {
                return Err(RouteError::Published { volume: volume.name, node });
            }
            let other = volume.sessions.iter().find_map(|session| {
                Some((Portal::of_node(&session.node)?, Duration::from_millis(session.last_seen_ms)))
            });
            match other {
                None => return Ok(Owner::None),
                Some((owner, silence)) if silence > SILENCE_MAX => return Ok(Owner::Silent(owner)),
                Some((owner, silence)) if silence < waited => return Ok(Owner::Live(owner)),
                Some(_) => sleep(POLL).await,
            }
        }
    }
}

/// The logical unit, unless it or its volume has ended.
fn serving(attached: &mut Option<(Volume, Arc<Lun>)>) -> Option<Arc<Lun>> {
    attached.take_if(|(volume, lun)| volume.is_ended() || lun.ended.is_cancelled());
    attached.as_ref().map(|(_, lun)| lun.clone())
}

/// Renews the session until it ends, and then disconnects the initiators.
async fn renew(volume: Volume, lun: Arc<Lun>) {
    while timeout(HEARTBEAT, volume.ended()).await.is_err() && !lun.ended.is_cancelled() {
        // The volume logs failures. IO continues without the MDS.
        let _ = volume.refresh_size().await;
    }
    volume.close();
    lun.ended.cancel();
}

#[async_trait]
impl Targets for Gateway {
    fn names(&self) -> Vec<String> {
        self.exports.keys().cloned().collect()
    }

    async fn owner(&self, name: &str) -> Option<Portal> {
        let (export, began) = (self.exports.get(name)?, Instant::now());
        let mut attached = export.attached.lock().await;
        if serving(&mut attached).is_none()
            && let Ok(Owner::Live(owner)) = self.find_owner(export.id, began).await
            && owner != self.portal
        {
            return Some(owner);
        }
        None
    }

    async fn route(&self, name: &str) -> Route {
        let Some(export) = self.exports.get(name) else { return Route::NotFound };
        match self.find_or_attach(export).await {
            Ok(route) => route,
            Err(error) => Route::Unavailable(with_causes(&error)),
        }
    }
}
