//! Keeps a backup copy of the MDS state on the device, for disaster recovery. The copy is the
//! checkpoint state of a group that Raft does not use, and that group's log has the later updates.

mod stored;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::{MdsCopy, RegisterRequest, RegisterResponse};
use curve_client::{MdsClient, MdsError, MdsErrorKind};
use curve_raft::{block_in_place, in_thread};
use curve_store::{
    Done, Group, LogEntry, LogPosition, RecoveredGroup, StateProvider, Store, StoreError,
    StoreOptions,
};
use curve_types::CopysetId;
use curve_wire::with_causes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;

use self::stored::StoredCopy;
use crate::device::{Disks, register};

/// The MDS's own group id, which is unused on a disk server's device.
const GROUP: CopysetId = CopysetId::MDS;
/// Retry interval for registering with an MDS of another cluster id, which needs operator action.
pub(crate) const ADMISSION_RETRY: Duration = Duration::from_secs(5);

/// The copy, and the log position of its last update.
#[derive(Clone, Default)]
struct Latest {
    position: Option<LogPosition>,
    copy: Arc<StoredCopy>,
}

/// Provides the latest copy to the store at every checkpoint.
struct Provider(Mutex<Latest>);

impl StateProvider for Provider {
    fn state(&self) -> (Option<LogPosition>, Bytes) {
        let Latest { position, copy } = self.0.lock().clone();
        (position, copy.to_message().encode_to_vec().into())
    }
}

/// Maintains the copy on an open device.
pub(crate) struct MdsCopyStore {
    store: Store,
    group: Group,
    provider: Arc<Provider>,
    /// Locked while an update is being written.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl MdsCopyStore {
    /// Removes the copy's group from `recovered`, so that Raft does not start it.
    pub fn open(store: &Store, recovered: &mut Vec<RecoveredGroup>) -> Result<Self, StoreError> {
        let found = recovered.extract_if(.., |found| found.group.id() == GROUP).next();
        let (group, latest) = match found {
            Some(found) => (found.group.clone(), replay(&found)),
            // The group becomes durable with the first copy, at the latest.
            None => (store.create_group(GROUP, Box::new(|_| ()))?, Latest::default()),
        };
        let provider = Arc::new(Provider(Mutex::new(latest)));
        group.set_state_provider(&(provider.clone() as Arc<dyn StateProvider>));
        purge_replayed(&group);
        Ok(Self { store: store.clone(), group, provider, writing: Arc::default() })
    }

    fn stored(&self) -> Arc<StoredCopy> {
        self.provider.0.lock().copy.clone()
    }

    /// The version of the stored copy, or 0.
    pub fn version(&self) -> u64 {
        self.stored().version()
    }

    /// The version of the newest copy that the MDS has announced, or 0.
    pub fn newest_version(&self) -> u64 {
        self.stored().newest_version()
    }

    /// The stored copy, if any.
    pub fn copy(&self) -> Option<MdsCopy> {
        self.stored().offer()
    }

    /// Updates the stored copy in the background, so that heartbeats do not wait for the disk.
    /// Updates that arrive during a write are skipped; the MDS sends them again.
    pub fn update(self: &Arc<Self>, update: MdsCopy) {
        let Ok(guard) = self.writing.clone().try_lock_owned() else { return };
        if !self.stored().is_changed_by(&update) {
            return;
        }
        let copy_store = self.clone();
        tokio::spawn(async move {
            if let Err(error) = copy_store.write(update).await {
                tracing::warn!(error = with_causes(&error), "failed to store the MDS state copy");
            }
            drop(guard);
        });
    }

    /// Returns once the update is durable. If it is too large for a log entry, the entry has only
    /// its stamp, and a checkpoint stores the rest.
    async fn write(&self, update: MdsCopy) -> Result<(), StoreError> {
        let fits = update.encoded_len() <= LogEntry::BYTES_MAX;
        let payload = match fits {
            true => update.encode_to_vec(),
            false => MdsCopy { newest: update.newest, ..MdsCopy::default() }.encode_to_vec(),
        };
        let index = self.group.log_state().last.map_or(1, |last| last.index + 1);
        let position = LogPosition { index, ..LogPosition::default() };
        let payload = Bytes::from(payload).into();
        let entry = LogEntry { position, kind: 0, header: Bytes::new(), payload };
        durable(|done| block_in_place(|| self.group.append(vec![entry], done))).await?;
        let mut copy = StoredCopy::clone(&self.stored());
        copy.apply(update);
        *self.provider.0.lock() = Latest { position: Some(position), copy: Arc::new(copy) };
        self.group.purge(position, Box::new(|_| ()))?;
        if fits { Ok(()) } else { checkpoint(&self.store).await }
    }
}

/// The entries would otherwise stay in the WAL until the next update, and a corrupt one would pin
/// its tail. A purge that the WAL has already is not recorded again, so a crash loop adds no records.
fn purge_replayed(group: &Group) {
    group.resume_purge();
    let log = group.log_state();
    let Some(last) = log.last.filter(|_| log.last != log.last_purged) else { return };
    if let Err(error) = group.purge(last, Box::new(|_| ())) {
        tracing::warn!(
            error = with_causes(&error),
            "failed to purge the log of the MDS state copy"
        );
    }
}

async fn checkpoint(store: &Store) -> Result<(), StoreError> {
    let start = |done| {
        store.checkpoint(done);
        Ok(())
    };
    durable(start).await
}

/// Reads the copy from a device that is not open.
fn read(disks: Disks) -> Result<Option<MdsCopy>, StoreError> {
    // The server may still be refused, and an older version could not read relocated entries.
    let options = StoreOptions { log_relocate_from: 17, ..StoreOptions::default() };
    let (_store, recovered) = Store::open(disks.joined()?, options)?;
    let found = recovered.iter().find(|found| found.group.id() == GROUP);
    Ok(found.and_then(|found| replay(found).copy.offer()))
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
            // An outdated MDS lacks the devices that joined later. The copy lets it find that out.
            Err(error) if error.kind == MdsErrorKind::NotFound && unread.is_some() => {}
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

/// Applies the log to the checkpoint state. A corrupt entry leaves the copy at an earlier version,
/// because the changes after it do not apply to that version.
fn replay(found: &RecoveredGroup) -> Latest {
    let mut copy = StoredCopy::default();
    copy.apply(MdsCopy::decode(found.state.clone()).unwrap_or_default());
    let first = found.applied.map_or(1, |applied| applied.index + 1);
    let last = found.log_state.last.map_or(0, |last| last.index);
    let mut updates = Vec::new();
    for update in (first..=last).rev().filter_map(|index| read_update(&found.group, index)) {
        let is_whole = update.version > 0 && update.base_version == 0;
        updates.push(update);
        if is_whole {
            break;
        }
    }
    updates.into_iter().rev().for_each(|update| copy.apply(update));
    Latest { position: found.log_state.last.max(found.applied), copy: Arc::new(copy) }
}

fn read_update(group: &Group, index: u64) -> Option<MdsCopy> {
    let entries = group.entries(index..index + 1, 1).inspect_err(|error| {
        let error = with_causes(error);
        tracing::warn!(index, error, "failed to read an update of the MDS state copy");
    });
    MdsCopy::decode(Bytes::from(entries.ok()?.pop()?.payload)).ok()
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
