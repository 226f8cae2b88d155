//! Keeps a backup copy of the MDS state on the device, for disaster recovery. The copy is the last
//! entry of a log that no Raft group uses. It is also that group's checkpoint state, so the entry
//! does not pin WAL space.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_client::{MdsClient, MdsError, MdsErrorKind};
use curve_raft::{block_in_place, in_thread};
use curve_store::{
    Done, Group, LogEntry, LogPosition, RecoveredGroup, StateProvider, Store, StoreError,
    StoreOptions, with_log,
};
use curve_types::CopysetId;
use curve_wire::proto::{MdsCopy, RegisterRequest, RegisterResponse};
use curve_wire::with_causes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::oneshot;

use crate::device::{Disks, register};

/// The MDS's own group id, which is unused on a disk server's device.
const GROUP: CopysetId = CopysetId::MDS;
/// Retry interval for registering with an MDS of another cluster id, which needs operator action.
pub(crate) const ADMISSION_RETRY: Duration = Duration::from_secs(5);

/// The encoded copy and its log position.
type StoredCopy = (Option<LogPosition>, Bytes);

/// Provides the latest copy to the store at every checkpoint.
#[derive(Default)]
struct LatestCopy(Mutex<StoredCopy>);

impl LatestCopy {
    fn lock(&self) -> MutexGuard<'_, StoredCopy> {
        self.0.lock()
    }
}

impl StateProvider for LatestCopy {
    fn state(&self) -> StoredCopy {
        self.lock().clone()
    }
}

/// Maintains the copy on an open device.
pub(crate) struct MdsCopyStore {
    group: Group,
    latest: Arc<LatestCopy>,
    /// Locked while a copy is being written.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl MdsCopyStore {
    /// Removes the copy's group from `recovered`, so that Raft does not start it.
    pub fn open(store: &Store, recovered: &mut Vec<RecoveredGroup>) -> Result<Self, StoreError> {
        let found = recovered.extract_if(.., |found| found.group.id() == GROUP).next();
        let (group, stored) = match found {
            Some(found) => (found.group.clone(), stored(&found)),
            // The group becomes durable with the first copy, at the latest.
            None => (store.create_group(GROUP, Box::new(|_| ()))?, StoredCopy::default()),
        };
        let latest = Arc::new(LatestCopy(Mutex::new(stored)));
        let provider: Arc<dyn StateProvider> = latest.clone();
        group.set_state_provider(&provider);
        Ok(Self { group, latest, writing: Arc::default() })
    }

    /// The stored copy, if any.
    pub fn copy(&self) -> Option<MdsCopy> {
        decode(self.latest.lock().1.clone())
    }

    /// Replaces the stored copy in the background, so that heartbeats do not wait for the disk.
    /// Copies that arrive during a write are skipped; the MDS sends them again.
    pub fn replace(self: &Arc<Self>, copy: MdsCopy) {
        let Ok(turn) = self.writing.clone().try_lock_owned() else { return };
        let copy_store = self.clone();
        tokio::spawn(async move {
            if let Err(error) = copy_store.write(&copy).await {
                tracing::warn!(error = with_causes(&error), "failed to store the MDS state copy");
            }
            drop(turn);
        });
    }

    /// Returns once the copy is durable.
    async fn write(&self, copy: &MdsCopy) -> Result<(), StoreError> {
        let index = self.group.log_state().last.map_or(1, |last| last.index + 1);
        let position = LogPosition { index, ..LogPosition::default() };
        let (kind, header, payload) = (0, Bytes::new(), Bytes::from(copy.encode_to_vec()));
        let entry = LogEntry { position, kind, header, payload: payload.clone().into() };
        durable(|done| block_in_place(|| self.group.append(vec![entry], done))).await?;
        *self.latest.lock() = (Some(position), payload);
        self.group.purge(position, Box::new(|_| ()))
    }
}

/// Reads the copy from a device that is not open.
fn read(Disks { data, log }: Disks) -> Result<Option<MdsCopy>, StoreError> {
    let disk = match log {
        Some(log) => with_log(data, log)?,
        None => data,
    };
    let (_store, recovered) = Store::open(disk, StoreOptions::default())?;
    let found = recovered.iter().find(|found| found.group.id() == GROUP);
    Ok(found.and_then(|found| decode(stored(found).1)))
}

/// Retries registration until the MDS accepts the device's cluster id. An MDS with another id may
/// have lost its state, so retries include the stored copy, from which it can be restored.
pub(crate) async fn register_with_copy(
    mds: &MdsClient,
    mut request: RegisterRequest,
    disks: Disks,
) -> Result<RegisterResponse, MdsError> {
    let mut unread = Some(disks);
    loop {
        match register(mds, request.clone()).await {
            Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {
                tracing::warn!(%error, "the MDS rejected the device registration; retrying");
            }
            answer => return answer,
        }
        if let Some(disks) = unread.take() {
            match in_thread(move || read(disks)).await {
                Ok(copy) => request.copy = copy,
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(error, "failed to read the MDS state copy");
                }
            }
        } else {
            tokio::time::sleep(ADMISSION_RETRY).await;
        }
    }
}

/// Returns the last log entry, or the checkpoint state if that entry is corrupt or already
/// checkpointed.
fn stored(found: &RecoveredGroup) -> StoredCopy {
    let later = found.log_state.last.filter(|last| Some(*last) > found.applied);
    let read = |last: LogPosition| found.group.entries(last.index..last.index + 1, 1);
    match later.map(read) {
        Some(Ok(entries)) if !entries.is_empty() => (later, entries[0].payload.clone().into()),
        Some(Err(error)) => {
            let error = with_causes(&error);
            tracing::warn!(error, "failed to read the latest MDS state copy; using the checkpoint");
            (found.applied, found.state.clone())
        }
        _ => (found.applied, found.state.clone()),
    }
}

/// Returns `None` for empty or invalid bytes.
fn decode(stored: Bytes) -> Option<MdsCopy> {
    MdsCopy::decode(stored).ok().filter(|copy| copy.version > 0)
}

/// Starts a store operation and waits until it is durable.
pub(crate) async fn durable(
    start: impl FnOnce(Done) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (done, durable) = oneshot::channel();
    start(Box::new(move |result| drop(done.send(result))))?;
    let ended = |_| Err(StoreError::Failed { reason: "the store has shut down".into() });
    durable.await.unwrap_or_else(ended)
}

#[cfg(test)]
mod tests {
    use curve_store::{FormatOptions, SimDisk, format};
    use curve_types::{ClusterId, DeviceId};

    use super::*;

    fn copy(version: u64, len: usize) -> MdsCopy {
        MdsCopy { version, made_unix_ms: 7, state: vec![version as u8; len].into() }
    }

    async fn checkpoint(store: &Store) {
        let wait = |done| {
            store.checkpoint(done);
            Ok(())
        };
        durable(wait).await.expect("checkpoint");
    }

    /// The disk as it would be after a power loss now.
    fn after_power_loss(disk: &SimDisk) -> Arc<SimDisk> {
        Arc::new(disk.after_crash(|| false))
    }

    fn read_alone(disk: Arc<SimDisk>) -> Result<Option<MdsCopy>, StoreError> {
        read(Disks { data: disk, log: None })
    }

    #[tokio::test]
    async fn the_latest_copy_survives_a_crash_and_pins_no_wal_space() {
        let disk = Arc::new(SimDisk::new(128 << 20));
        let (cluster, device) = (ClusterId::random(), DeviceId::random());
        let options = FormatOptions { cluster, device, name: "cs-0".into(), size: 128 << 20 };
        format(&*disk, &options).expect("format");
        assert_eq!(read_alone(disk.clone()).expect("blank"), None);
        let (store, mut recovered) =
            Store::open(disk.clone(), StoreOptions::default()).expect("open");
        let copy_store = MdsCopyStore::open(&store, &mut recovered).expect("a group");
        assert_eq!(copy_store.copy(), None);
        // Several times the size of the WAL.
        for version in 1..=40 {
            copy_store.write(&copy(version, 1 << 20)).await.expect("kept");
        }
        let found = read_alone(after_power_loss(&disk)).expect("open");
        assert_eq!(found, Some(copy(40, 1 << 20)));
        checkpoint(&store).await;
        let found = read_alone(after_power_loss(&disk)).expect("open");
        assert_eq!(found, Some(copy(40, 1 << 20)));
        copy_store.write(&copy(41, 100)).await.expect("kept");
        drop((copy_store, recovered, store));
        let (store, mut recovered) = Store::open(disk, StoreOptions::default()).expect("open");
        let copy_store = MdsCopyStore::open(&store, &mut recovered).expect("a group");
        assert!(recovered.is_empty(), "Raft must not start it");
        assert_eq!(copy_store.copy(), Some(copy(41, 100)));
        copy_store.write(&copy(42, 9000)).await.expect("kept");
        assert_eq!(copy_store.copy(), Some(copy(42, 9000)));
    }
}
