//! Changes that need records of several partitions. The metaservers decide, and know at any time how far such an
//! *intent* has come; a mount carries the records to and fro. If it dies, whoever finds them held goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_client::Files;
use curve_types::Ino;
use curve_wire::file::{BORROWED_MAX, now_ns};
use curve_wire::proto::{
    FileRecord, IntentRecords, Mutation, MutationReply, mutation::Kind, query,
};
use futures::TryFutureExt;
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::tree::refused;
use crate::{FileSystem, FsError, ahead};

/// An intent that is in the way for so long is settled. Longer than it may have to wait for a lease to end.
const PATIENCE: Duration = Duration::from_secs(2);
/// Before a change is asked for again, at most: at first about as long as an intent lasts.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(32);
/// No longer than a partition keeps its answer, which a successor of this process would need.
const RELEASED_WITHIN: Duration = Duration::from_millis(100);

/// Somebody who was put off, and asks again.
#[derive(Default)]
pub struct Waiter {
    /// Intents that were in the way lately, and since when.
    met: BTreeMap<u64, Instant>,
    pause: Duration,
}

impl Waiter {
    /// Returns once it is worth asking again. `delegated` and `held_by` are what the partition has answered.
    pub async fn wait(
        &mut self,
        files: &Files,
        partition: u16,
        delegated: u64,
        held_by: u64,
    ) -> Result<(), FsError> {
        if delegated != 0 {
            return ahead::want(files, Ino(delegated)).await;
        }
        let since = *self.met.entry(held_by).or_insert_with(Instant::now);
        self.met.retain(|_, since| since.elapsed() < 2 * PATIENCE);
        if since.elapsed() >= PATIENCE {
            self.met.remove(&held_by);
            let decided = settle(files, held_by).await?;
            finish(files, held_by, [partition].into(), decided).await;
            return Ok(());
        }
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        // As good as random: two that were in each other's way must not come back together.
        let thousandths = (now_ns() / 1000).rem_euclid(1000) as u32;
        sleep(self.pause * thousandths / 1000).await;
        Ok(())
    }
}

fn by_partition(records: Vec<FileRecord>) -> BTreeMap<u16, Vec<FileRecord>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in records {
        all.entry(Ino(record.ino).partition()).or_default().push(record);
    }
    all
}

async fn step(files: &Files, partition: u16, kind: Kind) -> Result<MutationReply, FsError> {
    let answer = files.change(partition, kind).await?;
    refused(answer.errno, answer)
}

/// Has all that was decided written, and these partitions let go of what they hold.
async fn release(
    files: &Files,
    intent: u64,
    holders: BTreeSet<u16>,
    decided: Vec<FileRecord>,
) -> Result<(), FsError> {
    let mut all = by_partition(decided);
    for holder in holders {
        all.entry(holder).or_default();
    }
    let released = all.into_iter().map(|(partition, records)| {
        step(files, partition, Kind::Release(IntentRecords { intent, records }))
    });
    join_all(released).await.into_iter().try_for_each(|released| released.map(drop))
}

/// The last steps of an intent that is decided or given up. They go on by themselves if they take long, and if they
/// fail, metaservers see to them: nobody sees the records before.
async fn finish(files: &Files, intent: u64, holders: BTreeSet<u16>, decided: Vec<FileRecord>) {
    let (files, (releasing, released)) = (files.clone(), oneshot::channel::<()>());
    let steps = async move {
        release(&files, intent, holders, decided).await?;
        drop(releasing);
        step(&files, Ino(intent).partition(), Kind::ForgetIntent(intent)).await
    };
    tokio::spawn(steps.inspect_err(move |error| {
        tracing::warn!(%error, intent, "a change is left to others to finish");
    }));
    let _ = timeout(RELEASED_WITHIN, released).await;
}

/// What somebody's intent has to write. If that is not decided yet, it is given up.
async fn settle(files: &Files, intent: u64) -> Result<Vec<FileRecord>, FsError> {
    let decided = step(files, Ino(intent).partition(), Kind::Settle(intent)).await?.records;
    tracing::info!(intent, written = decided.len(), "settles a change across partitions");
    Ok(decided)
}

/// Settles the intents that a partition has known for so many seconds. Mounts that are alive begin theirs anew.
pub async fn settle_all(files: &Files, partition: u16, age_s: u32) -> Result<(), FsError> {
    for intent in files.ask(partition, query::Kind::Unfinished(age_s)).await?.intents {
        release(files, intent, [partition].into(), settle(files, intent).await?).await?;
        step(files, Ino(intent).partition(), Kind::ForgetIntent(intent)).await?;
    }
    Ok(())
}

impl FileSystem {
    /// Goes on with a change of an inode's partition, which has answered that it needs records of others. Returns the
    /// last answer, and which partition gave it. After an error, the intent may be left to whoever finds it.
    pub(crate) async fn change_across(
        &self,
        ino: Ino,
        change: Mutation,
        mut answer: MutationReply,
    ) -> Result<(u16, MutationReply), FsError> {
        let (intent, mut holders, mut from) = (answer.intent, BTreeSet::new(), ino.partition());
        let mut change = Mutation { intent, ..change };
        // Without a lease, so that what this mount knows of held inodes is forgotten.
        let holding = Self::of(self.shared.clone());
        'borrowing: while answer.intent != 0 {
            let mut needs = std::mem::take(&mut answer.needs);
            needs.retain(|need| change.borrowed.iter().all(|has| has.key != need.key));
            if needs.is_empty() || change.borrowed.len() + needs.len() > BORROWED_MAX {
                // The answer says EXDEV, at which programs copy.
                tracing::warn!(%ino, "a change needs too many records of other partitions");
                break;
            }
            for (partition, records) in by_partition(needs) {
                let hold = Kind::Hold(IntentRecords { intent, records });
                let held = match holding.send_change(Ino::new(partition, 0), hold.into()).await {
                    Ok(held) => held,
                    Err(error) => {
                        // Nothing is decided, and the others need not wait for that partition.
                        finish(&self.shared.files, intent, holders, Vec::new()).await;
                        return Err(error);
                    }
                };
                if held.errno != 0 {
                    (from, answer) = (partition, held);
                    break 'borrowing;
                }
                holders.insert(partition);
                change.borrowed.extend(held.records);
            }
            answer = self.send_change(ino, change.clone()).await?;
        }
        finish(&self.shared.files, intent, holders, std::mem::take(&mut answer.records)).await;
        Ok((from, answer))
    }
}
