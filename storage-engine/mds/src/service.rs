//! The gRPC services: authorization, request validation and replies.
//!
//! `admin`, `claims`, `device`, `file_system`, `keys`, `monitoring`, `peer`, `tenant`, `topology` and
//! `volume` implement one service each. `caller`, `scope` and `consent` decide whether a request is allowed.

mod admin;
mod caller;
mod claims;
mod consent;
mod device;
mod file_system;
mod keys;
mod lost_node;
mod monitoring;
mod moves;
mod peer;
mod recovery;
mod scope;
mod session;
mod state_copy;
mod tenant;
mod topology;
mod volume;
mod volume_reply;

use std::sync::Arc;

use bytes::Bytes;
use curve_api::proto::{VolumeRef, volume_ref};
use curve_types::VolumeId;
use curve_wire::pki::Role;
use tonic::Status;

use crate::log::WireId;
use crate::node::{Node, not_found, status};
use crate::state::Volume;

pub use caller::limit_body;
pub use peer::PeerService;

/// The roles that may make requests that change nothing and reveal no key.
const VIEWERS: [Role; 4] = [Role::Admin, Role::Operator, Role::Csi, Role::Viewer];

/// Implements all services that only the leader serves.
#[derive(Clone)]
pub struct Service(pub Arc<Node>);

impl Service {
    /// Looks up a volume that is not being deleted and applies `take` to it.
    fn volume<T>(
        &self,
        reference: Option<&VolumeRef>,
        take: impl FnOnce(VolumeId, &Volume) -> T,
    ) -> Result<T, Status> {
        let state = self.0.state.read();
        match reference.and_then(|reference| reference.by.as_ref()) {
            Some(volume_ref::By::Name(name)) => {
                let found = state.volumes.by_name(name);
                let (id, volume) = found
                    .filter(|(_, volume)| !volume.belongs_to_file_system())
                    .ok_or_else(|| not_found("volume", format_args!("{name:?}")))?;
                Ok(take(id, volume))
            }
            Some(volume_ref::By::Id(raw)) => {
                let id = volume_id(raw)?;
                Ok(take(id, state.volumes.live(id).map_err(status)?))
            }
            None => Err(Status::invalid_argument("volume is missing: expected its id or name")),
        }
    }
}

fn volume_id(raw: &Bytes) -> Result<VolumeId, Status> {
    VolumeId::from_wire(raw).ok_or_else(|| bad_id("volume id", raw))
}

fn bad_id(field: &str, raw: &[u8]) -> Status {
    let message = format!("{field} has {} bytes: expected 16 that are not all zero", raw.len());
    Status::invalid_argument(message)
}

#[cfg(test)]
mod tests;
