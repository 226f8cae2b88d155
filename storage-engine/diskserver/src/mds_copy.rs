//! Keeps a copy of the MDS's state on the device (docs/failures.md). It is the last entry of a log that
//! no Raft group uses, and that group's state in checkpoints, so that the entry holds up nobody's room
//! in the log.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use curve_client::{MdsClient, MdsError, MdsErrorKind};
use curve_raft::{in_thread, patiently};
use curve_store::{
    Done, Group, LogEntry, LogPosition, RecoveredGroup, StateProvider, Store, StoreError,
    StoreOptions, with_log,
};
use curve_types::CopysetId;
use curve_wire::proto::{MdsCopy, RegisterRequest, RegisterResponse};
use prost::Message;
use tokio::sync::oneshot;

use crate::device::{Disks, register};

/// Free on a chunkserver's device: this group is the MDS's own.
const GROUP: CopysetId = CopysetId::MDS;
/// Between two requests to be admitted by the MDS of another cluster: a person has to do something.
pub(crate) const ADMISSION_PAUSE: Duration = Duration::from_secs(5);

/// What is kept, encoded, with its place in the log.
type Kept = (Option<LogPosition>, Bytes);

/// The store asks it at every checkpoint.
#[derive(Default)]
struct Newest(Mutex<Kept>);

impl Newest {
    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StateProvider for Newest {
    fn state(&self) -> Kept {
        self.lock().clone()
    }
}

/// The copy on an open device.
pub(crate) struct CopyKeeper {
    group: Group,
    newest: Arc<Newest>,
    /// Held while one is written.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl CopyKeeper {
    /// Takes its group out of those that Raft is to start.
    pub fn open(store: &Store, recovered: &mut Vec<RecoveredGroup>) -> Result<Self, StoreError> {
        let found = recovered.extract_if(.., |found| found.group.id() == GROUP).next();
        let (group, kept) = match found {
            Some(found) => (found.group.clone(), kept(&found)),
            // Durable with the first copy at the latest.
            None => (store.create_group(GROUP, Box::new(|_| ()))?, Kept::default()),
        };
        let newest = Arc::new(Newest(Mutex::new(kept)));
        let provider: Arc<dyn StateProvider> = newest.clone();
        group.set_state_provider(&provider);
        Ok(Self { group, newest, writing: Arc::default() })
    }

    /// What is kept.
    pub fn copy(&self) -> Option<MdsCopy> {
        decode(self.newest.lock().1.clone())
    }

    /// Puts this copy in the place of the one that is there, in the background: a heartbeat does not
    /// wait for the disk. While one is being written others are left out; they come again.
    pub fn replace(self: &Arc<Self>, copy: MdsCopy) {
        let Ok(turn) = self.writing.clone().try_lock_owned() else { return };
        let keeper = self.clone();
        tokio::spawn(async move {
            if let Err(error) = keeper.write(&copy).await {
                tracing::warn!(%error, "no newer copy of the MDS's state is kept");
            }
            drop(turn);
        });
    }

    /// Returns when it is durable.
    async fn write(&self, copy: &MdsCopy) -> Result<(), StoreError> {
        let index = self.group.log_state().last.map_or(1, |last| last.index + 1);
        let position = LogPosition { index, ..LogPosition::default() };
        let (kind, header, payload) = (0, Bytes::new(), Bytes::from(copy.encode_to_vec()));
        let entry = LogEntry { position, kind, header, payload: payload.clone().into() };
        durable(|done| patiently(|| self.group.append(vec![entry], done))).await?;
        *self.newest.lock() = (Some(position), payload);
        self.group.purge(position, Box::new(|_| ()))
    }
}

/// What is kept on a device that is not in service.
fn read(Disks { data, log }: Disks) -> Result<Option<MdsCopy>, StoreError> {
    let disk = match log {
        Some(log) => with_log(data, log)?,
        None => data,
    };
    let (_store, recovered) = Store::open(disk, StoreOptions::default())?;
    let found = recovered.iter().find(|found| found.group.id() == GROUP);
    Ok(found.and_then(|found| decode(kept(found).1)))
}

/// Asks until the MDS are those of the device's cluster. They may have been, and have lost all that
/// they knew: then they need what is kept here.
pub(crate) async fn ask_with_copy(
    mds: &MdsClient,
    mut request: RegisterRequest,
    disks: Disks,
) -> Result<RegisterResponse, MdsError> {
    let mut unread = Some(disks);
    loop {
        match register(mds, request.clone()).await {
            Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {
                tracing::warn!(%error, "waiting to be admitted");
            }
            answer => return answer,
        }
        if let Some(disks) = unread.take() {
            match in_thread(move || read(disks)).await {
                Ok(copy) => request.copy = copy,
                Err(error) => tracing::warn!(%error, "no copy of the MDS's state can be read"),
            }
        } else {
            tokio::time::sleep(ADMISSION_PAUSE).await;
        }
    }
}

/// The last entry, or, if it is damaged or in the checkpoint, what that has.
fn kept(found: &RecoveredGroup) -> Kept {
    let later = found.log_state.last.filter(|last| Some(*last) > found.applied);
    let read = |last: LogPosition| found.group.entries(last.index..last.index + 1, 1);
    match later.map(read) {
        Some(Ok(entries)) if !entries.is_empty() => (later, entries[0].payload.clone().into()),
        Some(Err(error)) => {
            tracing::warn!(%error, "the newest copy of the MDS's state is damaged");
            (found.applied, found.state.clone())
        }
        _ => (found.applied, found.state.clone()),
    }
}

/// None of no bytes, or of others than were kept.
fn decode(kept: Bytes) -> Option<MdsCopy> {
    MdsCopy::decode(kept).ok().filter(|copy| copy.version > 0)
}

/// Starts something, and waits until it is on the device.
pub(crate) async fn durable(
    start: impl FnOnce(Done) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (done, durable) = oneshot::channel();
    start(Box::new(move |result| drop(done.send(result))))?;
    let ended = |_| Err(StoreError::Failed { reason: "it has ended".into() });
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

    /// What a process finds that starts after the power was lost at this moment.
    fn after_power_loss(disk: &SimDisk) -> Arc<SimDisk> {
        Arc::new(disk.after_crash(|| false))
    }

    fn read_alone(disk: Arc<SimDisk>) -> Result<Option<MdsCopy>, StoreError> {
        read(Disks { data: disk, log: None })
    }

    #[tokio::test]
    async fn the_newest_copy_outlives_a_crash_and_holds_up_no_room_in_the_log() {
        let disk = Arc::new(SimDisk::new(128 << 20));
        let (cluster, device) = (ClusterId::random(), DeviceId::random());
        let options = FormatOptions { cluster, device, name: "cs-0".into(), size: 128 << 20 };
        format(&*disk, &options).expect("format");
        assert_eq!(read_alone(disk.clone()).expect("blank"), None);
        let (store, mut recovered) =
            Store::open(disk.clone(), StoreOptions::default()).expect("open");
        let keeper = CopyKeeper::open(&store, &mut recovered).expect("a group");
        assert_eq!(keeper.copy(), None);
        // Several times what the log holds.
        for version in 1..=40 {
            keeper.write(&copy(version, 1 << 20)).await.expect("kept");
        }
        let found = read_alone(after_power_loss(&disk)).expect("open");
        assert_eq!(found, Some(copy(40, 1 << 20)));
        checkpoint(&store).await;
        let found = read_alone(after_power_loss(&disk)).expect("open");
        assert_eq!(found, Some(copy(40, 1 << 20)));
        keeper.write(&copy(41, 100)).await.expect("kept");
        drop((keeper, recovered, store));
        let (store, mut recovered) = Store::open(disk, StoreOptions::default()).expect("open");
        let keeper = CopyKeeper::open(&store, &mut recovered).expect("a group");
        assert!(recovered.is_empty(), "Raft must not start it");
        assert_eq!(keeper.copy(), Some(copy(41, 100)));
        keeper.write(&copy(42, 9000)).await.expect("kept");
        assert_eq!(keeper.copy(), Some(copy(42, 9000)));
    }
}
