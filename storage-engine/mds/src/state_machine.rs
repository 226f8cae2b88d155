//! Adapts `State` to the MDS's Raft group.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, RwLock, RwLockReadGuard};

use async_trait::async_trait;
use bytes::Bytes;
use curve_api::feature_level::{SUPPORTED, unknown_command};
use curve_raft::device::{Apply, LogPosition};
use curve_raft::{
    ChangeError, GroupHandle, GroupReport, Leadership, ProposeError, RaftHost, ReadError,
    StateMachine,
};
use curve_types::{CopysetId, DeviceId};
use prost::Message;
use tokio::sync::watch;

use crate::log::{Command, command::Kind};
use crate::state::{DecodeError, State};

const POISONED: &str = "a command panicked while it was applied";

/// The applied state, shared by all services of this process.
///
/// The lock is std's because it poisons: a half-applied command must never be read or checkpointed.
#[derive(Clone, Default)]
pub struct SharedState(Arc<RwLock<State>>);

impl SharedState {
    /// Changes the state without a command.
    #[cfg(test)]
    pub fn write(&self) -> std::sync::RwLockWriteGuard<'_, State> {
        self.0.write().expect(POISONED)
    }

    pub fn read(&self) -> RwLockReadGuard<'_, State> {
        self.0.read().expect(POISONED)
    }

    /// Applies the encoded command of log entry `index`. Fails, and changes nothing, if this build
    /// cannot apply all of it.
    pub fn apply(&self, index: u64, raw: Bytes) -> io::Result<Bytes> {
        let command = decode_command(raw).map_err(|cause| unknown_command(index, cause))?;
        Ok(self.0.write().expect(POISONED).apply(command).encode_to_vec().into())
    }

    fn replace(&self, stored: &[u8]) -> io::Result<()> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        *self.0.write().expect(POISONED) = State::decode(stored).map_err(invalid)?;
        Ok(())
    }
}

fn decode_command(raw: Bytes) -> Result<Command, String> {
    let len = raw.len();
    let command = Command::decode(raw).map_err(|error| error.to_string())?;
    // prost silently drops unknown fields, which include unknown command kinds.
    if command.encoded_len() != len {
        return Err("it has unknown fields".to_owned());
    }
    match &command.kind {
        Some(Kind::RaiseFeatureLevel(level)) if *level > SUPPORTED => {
            Err(format!("it raises the feature level to {level}"))
        }
        Some(Kind::RestorePart(part)) if part.feature_level > SUPPORTED => {
            Err(DecodeError::FeatureLevel(part.feature_level).to_string())
        }
        // A newer leader can restore a copy that this replica would refuse.
        Some(Kind::RestoreCluster(copy)) => match State::decode(copy) {
            Err(newer @ (DecodeError::Format(_) | DecodeError::FeatureLevel(_))) => {
                Err(newer.to_string())
            }
            _ => Ok(command),
        },
        _ => Ok(command),
    }
}

/// The group's state machine.
pub struct Machine(SharedState);

impl Machine {
    /// Starts from the blob of the last checkpoint.
    pub fn open(state: SharedState, stored: Option<Bytes>) -> io::Result<Self> {
        state.replace(&stored.unwrap_or_default())?;
        Ok(Self(state))
    }
}

impl StateMachine for Machine {
    fn apply(
        &mut self,
        _chunks: &Apply<'_>,
        position: LogPosition,
        header: Bytes,
        _payload: Bytes,
    ) -> io::Result<curve_raft::Answer> {
        Ok(self.0.apply(position.index, header)?.into())
    }

    fn state(&self) -> Bytes {
        self.0.read().encode()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.0.replace(&state)
    }
}

/// The MDS's own Raft group. Tests substitute an in-memory group of one.
#[async_trait]
pub trait Replication: Send + Sync + 'static {
    async fn propose(&self, command: Bytes) -> Result<Bytes, ProposeError>;
    /// After `Ok`, the applied state contains every command acknowledged before the call.
    async fn read_barrier(&self) -> Result<(), ReadError>;
    fn leadership(&self) -> watch::Receiver<Leadership>;
    /// None once the host has stopped.
    fn report(&self) -> Option<GroupReport>;
    /// See `GroupHandle::change_membership`.
    async fn change_members(
        &self,
        expected_config_index: u64,
        voters: BTreeSet<DeviceId>,
        learners: BTreeSet<DeviceId>,
    ) -> Result<u64, ChangeError>;
}

/// `Replication` backed by a `RaftHost`.
pub struct RaftGroup {
    pub host: RaftHost,
    pub group: GroupHandle,
}

#[async_trait]
impl Replication for RaftGroup {
    async fn propose(&self, command: Bytes) -> Result<Bytes, ProposeError> {
        self.group.propose(command, Bytes::new()).await
    }

    async fn read_barrier(&self) -> Result<(), ReadError> {
        self.group.read_barrier().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.group.watch()
    }

    fn report(&self) -> Option<GroupReport> {
        self.host.reports().into_iter().find(|report| report.id == CopysetId::MDS)
    }

    async fn change_members(
        &self,
        expected_config_index: u64,
        voters: BTreeSet<DeviceId>,
        learners: BTreeSet<DeviceId>,
    ) -> Result<u64, ChangeError> {
        self.group.change_membership(expected_config_index, voters, learners).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::StoredState;

    fn raise(level: u32) -> Vec<u8> {
        Command { kind: Some(Kind::RaiseFeatureLevel(level)), ..Command::default() }.encode_to_vec()
    }

    #[test]
    fn a_command_of_a_newer_version_stops_the_replica() {
        // Field 2,000, with the value 1.
        let unknown_kind = vec![0x80, 0x7d, 1];
        let unknown_field = [raise(1), unknown_kind.clone()].concat();
        let state = SharedState::default();
        for raw in [unknown_kind, unknown_field, raise(SUPPORTED + 1), vec![0xff]] {
            let error = state.apply(7, raw.into()).expect_err("it must not be skipped").to_string();
            assert!(error.contains("log entry 7") && error.contains("upgrade"), "{error}");
        }
        assert_eq!(*state.read(), State::default());
    }

    #[test]
    fn the_state_keeps_its_released_format_until_the_level_is_raised() {
        let state = SharedState::default();
        let stored = || StoredState::decode(state.read().encode()).expect("decode");
        assert_eq!((stored().format, stored().feature_level), (1, 0));
        for level in [1, 0] {
            state.apply(1, raise(level).into()).expect("apply");
            assert_eq!((stored().format, stored().feature_level), (2, 1));
        }
        let reopened = State::decode(&stored().encode_to_vec()).expect("decode");
        assert_eq!(reopened, *state.read());
        for (newer, cause) in [
            (StoredState { format: 3, ..stored() }, "format 3"),
            (StoredState { feature_level: 9, ..stored() }, "feature level 9"),
        ] {
            let error = state.replace(&newer.encode_to_vec()).expect_err("refused").to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
