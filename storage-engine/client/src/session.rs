//! The client's record of one volume attachment: identity, epoch and key.

use std::fmt;
use std::time::Duration;

use curve_api::proto;
use curve_types::{ClusterId, Epoch, PoolId, SessionId, StripeUnit, VolumeId, VolumeLimits};
use curve_wire::auth::{Credentials, Key, Principal};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A session opened by `MdsClient::attach`. It grants access to the volume until a newer session
/// fences it, so store it as a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub cluster: ClusterId,
    pub id: SessionId,
    pub volume: VolumeId,
    pub epoch: Epoch,
    pub pool: PoolId,
    /// Volume size in bytes when the session was opened.
    pub size: u64,
    pub node: String,
    pub lease_ms: u64,
    pub read_only: bool,
    /// Rate limits when the session was opened. Missing in sessions stored by older agents.
    #[serde(default)]
    pub limits: VolumeLimits,
    #[serde(default)]
    pub stripe_unit: StripeUnit,
    /// The volume's finished moves to other pools when the session was opened.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moves: u32,
    /// The volume's id in `pool`, if it has moved there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_as: Option<VolumeId>,
    /// The cluster's feature level when the session was opened. Not stored.
    #[serde(skip)]
    pub feature_level: u32,
    /// Labels the metrics until the first renewal. Not stored.
    #[serde(skip)]
    pub claim: Option<Box<proto::VolumeClaim>>,
    /// In effect until the first renewal. Not stored.
    #[serde(skip)]
    pub tenant_rates: Option<Box<proto::TenantRates>>,
    /// In effect until the first renewal. Not stored.
    #[serde(skip)]
    pub near: Box<proto::NearDevices>,
    #[serde(flatten)]
    keys: Keys,
}

/// In hexadecimal digits. The data key is not among them, so it never reaches a node's disk.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Keys {
    Plain {
        key: String,
    },
    /// It has no field `key`, so an agent that would write plain text cannot resume the session.
    Encrypted {
        session_key: String,
        key_ticket: String,
    },
}

/// The MDS sent a malformed session.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("the MDS sent a session whose {field} is malformed")]
pub struct SessionError {
    pub field: &'static str,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, volume, epoch, read_only, .. } = self;
        write!(f, "Session({id} of {volume}, epoch {epoch}, read_only {read_only})")
    }
}

impl TryFrom<proto::Session> for Session {
    type Error = SessionError;

    fn try_from(from: proto::Session) -> Result<Self, SessionError> {
        let cluster =
            from.cluster_id[..].try_into().map_err(|_| SessionError { field: "cluster_id" })?;
        let volume =
            from.volume_id[..].try_into().map_err(|_| SessionError { field: "volume_id" })?;
        let key: [u8; 32] = from.key[..].try_into().map_err(|_| SessionError { field: "key" })?;
        let stripe_unit =
            from.stripe_unit.try_into().map_err(|_| SessionError { field: "stripe_unit" })?;
        let stored_as = from.location.as_ref().map(stored_id).transpose()?;
        Ok(Self {
            moves: from.location.map_or(0, |location| location.moves),
            stored_as,
            cluster: ClusterId::from_bytes(cluster),
            id: SessionId(from.id),
            volume: VolumeId::from_bytes(volume),
            epoch: Epoch(from.epoch),
            pool: PoolId(from.pool),
            size: from.size,
            node: from.node,
            lease_ms: from.lease_ms,
            read_only: from.read_only,
            limits: from.limits.unwrap_or_default().into(),
            stripe_unit,
            feature_level: from.feature_level,
            claim: from.claim.map(Box::new),
            tenant_rates: from.tenant_rates.map(Box::new),
            near: Box::new(from.near.unwrap_or_default()),
            keys: match from.key_ticket.map(hex::encode) {
                None => Keys::Plain { key: Key(key).to_hex() },
                Some(key_ticket) => Keys::Encrypted { session_key: Key(key).to_hex(), key_ticket },
            },
        })
    }
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

fn stored_id(location: &proto::Location) -> Result<VolumeId, SessionError> {
    let raw = location.stored_as[..].try_into();
    raw.map(VolumeId::from_bytes).map_err(|_| SessionError { field: "location" })
}

impl Session {
    /// The same session after its volume has moved to `location`, where it needs `key`.
    pub(crate) fn at(&self, location: &proto::Location, key: &[u8]) -> Result<Self, SessionError> {
        let mut moved = self.clone();
        let (Keys::Plain { key: own } | Keys::Encrypted { session_key: own, .. }) = &mut moved.keys;
        *own = hex::encode(key);
        let (moves, pool) = (location.moves, PoolId(location.pool));
        Ok(Self { moves, pool, stored_as: Some(stored_id(location)?), ..moved })
    }

    /// The volume id in the keys of its chunks.
    pub(crate) fn stored_id(&self) -> VolumeId {
        self.stored_as.unwrap_or(self.volume)
    }

    /// The session for a restarted client. Opening a volume with it fences all IO that the previous
    /// incarnation left in flight. Required before a session is reopened.
    pub fn next_incarnation(mut self) -> Self {
        self.epoch = self.epoch.next_incarnation();
        self
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self.keys, Keys::Encrypted { .. })
    }

    /// Present if the volume is encrypted, and empty for a background session.
    pub(crate) fn key_ticket(&self) -> Option<Vec<u8>> {
        match &self.keys {
            Keys::Plain { .. } => None,
            Keys::Encrypted { key_ticket, .. } => Some(hex::decode(key_ticket).unwrap_or_default()),
        }
    }

    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// Credentials that authenticate this session to a chunkserver.
    pub(crate) fn credentials(&self) -> Result<Credentials, SessionError> {
        let (Keys::Plain { key } | Keys::Encrypted { session_key: key, .. }) = &self.keys;
        let key = Key::from_hex(key).ok_or(SessionError { field: "key" })?;
        let principal = Principal::Session {
            session: self.id,
            volume: self.stored_id(),
            epoch: Epoch::of_attachment(self.epoch.attachment()),
            read_only: self.read_only,
        };
        Ok(Credentials::session(principal, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_session_of_an_encrypted_volume_is_unreadable_for_earlier_agents() {
        let id = "01010101-0101-0101-0101-010101010101";
        let stored = serde_json::json!({
            "cluster": id, "id": 3, "volume": id, "epoch": 4, "pool": 1, "size": 1048576,
            "node": "node1", "lease_ms": 10000, "read_only": false,
            "session_key": "07".repeat(32), "key_ticket": "0a0b",
        });
        let session: Session = serde_json::from_value(stored).expect("a session");
        assert_eq!(session.key_ticket(), Some(vec![10, 11]));
        assert!(session.credentials().is_ok());
        let written = serde_json::json!(session);
        assert!(written.get("key").is_none() && written["key_ticket"] == "0a0b", "{written}");
    }
}
