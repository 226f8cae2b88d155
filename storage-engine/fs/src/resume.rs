//! How a process goes on with the mounts of one that has died: the kernel asks it again what that has not
//! answered, whether it was done or not.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use curve_client::{Files, MdsClient, Session, VolumeOptions};
use curve_types::{SessionId, VolumeId};
use curve_wire::file::TOGETHER_MAX;
use curve_wire::proto::{Mutation, MutationReply};
use futures::future::try_join_all;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::blocks::Blocks;
use crate::open::Opened;
use crate::spool::{Entry, Kind, Spool, Spooled};
use crate::tree::malformed;
use crate::{FileSystem, FsError, across, ahead, partitions};

/// What an attached file system may be changed with. Whoever has it and its spool can go on with it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sessions {
    files: Session,
    /// None if the data lie in a bucket.
    data: Option<Session>,
}

impl Sessions {
    /// The same for all that go on with it.
    pub fn id(&self) -> SessionId {
        self.files.id
    }

    pub fn file_system(&self) -> VolumeId {
        self.files.volume
    }

    /// For whoever goes on next: each process has an incarnation of its own, so that what the one before had
    /// under way is refused.
    pub fn next(&self) -> Self {
        let next = |session: &Session| session.clone().next_incarnation();
        Self { files: next(&self.files), data: self.data.as_ref().map(next) }
    }
}

/// What an earlier process was told last, by what it had asked.
#[derive(Default)]
pub struct Answered(Mutex<HashMap<u64, VecDeque<MutationReply>>>);

impl Answered {
    fn new(answers: Vec<MutationReply>) -> Self {
        let mut all: HashMap<_, VecDeque<_>> = HashMap::new();
        // Room may have been made since: it is asked for once more.
        let had_no_room = |answer: &MutationReply| answer.errno == libc::EDQUOT as u32;
        for answer in answers.into_iter().filter(|answer| !had_no_room(answer)) {
            all.entry(answer.asked).or_default().push_back(answer);
        }
        Self(Mutex::new(all))
    }

    fn all(&self) -> MutexGuard<'_, HashMap<u64, VecDeque<MutationReply>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Each once, as a request may take several changes.
    pub fn take(&self, asked: u64) -> Option<MutationReply> {
        self.all().get_mut(&asked)?.pop_front()
    }

    pub fn has(&self, asked: u64) -> bool {
        self.all().get(&asked).is_some_and(|answers| !answers.is_empty())
    }
}

/// What a process begins with.
pub struct Taken {
    pub spool: Spool,
    pub open: Opened,
    pub answered: Answered,
    /// Memory of what waits to be written.
    pub waiting: usize,
}

impl Taken {
    fn new(spool: Spool) -> Self {
        let (open, answered) = (Opened::default(), Answered::default());
        Self { spool, open, answered, waiting: 0 }
    }

    /// From nobody.
    pub fn nothing() -> Result<Self, FsError> {
        Ok(Self::new(Spool::new()?))
    }

    fn over(
        spool: Spool,
        found: Vec<Spooled>,
        answers: Vec<MutationReply>,
    ) -> Result<Self, FsError> {
        let (mut taken, mut waiting) = (Self::new(spool), Vec::new());
        for found in found {
            if found.entry.kind == Kind::Handle {
                let file = taken.open.files.entry(found.entry.ino).or_default();
                file.add_handle();
                file.note_lock();
                taken.open.handles.insert(found.entry.id, found);
            } else if found.entry.kind == Kind::Locker {
                taken.open.lockers.insert((found.entry.id, found.entry.at), found);
            } else {
                waiting.push(found);
            }
        }
        let done = answers.iter().filter(|answer| answer.errno == 0).map(|answer| answer.asked);
        let done: HashSet<u64> = done.collect();
        for found in waiting {
            let Some(file) = taken.open.files.get_mut(&found.entry.ino) else {
                // It died while it closed the file.
                taken.spool.remove(found)?;
                continue;
            };
            let file = Arc::get_mut(file).expect("nobody else knows it yet");
            if found.entry.kind == Kind::Lost {
                file.note_failure(found.entry.id as i32);
            }
            let (dirty, is_in) = (file.dirty.get_mut(), done.contains(&found.entry.batch));
            let before = dirty.memory();
            dirty.resume(&taken.spool, found, is_in)?;
            taken.waiting += dirty.memory() - before;
        }
        taken.answered = Answered::new(answers);
        Ok(taken)
    }
}

/// Tells the cluster what the earlier process had done ahead. What is lost of that is noted in `found`.
async fn tell_left(
    files: &Files,
    spool: &Spool,
    mut ahead: Vec<Spooled>,
    found: &mut Vec<Spooled>,
) -> Result<Vec<MutationReply>, FsError> {
    ahead.sort_unstable_by_key(|done| (done.entry.ino.partition(), done.entry.at));
    let change = |done| {
        let change = Mutation::decode(spool.read(done)?).ok();
        change.filter(ahead::may_be_ahead).ok_or_else(malformed)
    };
    let changes: Vec<_> = ahead.iter().map(change).collect::<Result<_, FsError>>()?;
    let mut answers = Vec::new();
    let partition = |change: &Mutation| ahead::about(change)[0].partition();
    let by_partition = changes.chunk_by(|one, next| partition(one) == partition(next));
    let together: Vec<_> = by_partition.flat_map(|all| all.chunks(TOGETHER_MAX)).collect();
    for some in together {
        let told = ahead::tell(files, some, 0).await;
        // Before the next ones: the partition remembers only the last that it has refused.
        for (change, answer) in some.iter().zip(&told).filter(|(_, answer)| answer.errno != 0) {
            tracing::warn!(?change, errno = answer.errno, "a name change is lost");
            for ino in ahead::about(change) {
                found.push(spool.put(Entry::note(Kind::Lost, ino, libc::EIO as u64), &[])?);
            }
        }
        answers.extend(told);
    }
    ahead.into_iter().try_for_each(|done| spool.remove(done))?;
    Ok(answers)
}

impl FileSystem {
    /// For whoever goes on with it.
    pub fn sessions(&self) -> Sessions {
        let data = self.shared.blocks.session().cloned();
        Sessions { files: self.shared.files.session().clone(), data }.next()
    }

    /// What it has and the cluster has not lasts as long as this is open somewhere.
    pub fn spool(&self) -> Arc<File> {
        self.shared.spool.descriptor()
    }

    /// Counts a spool's uncommitted writes and name changes. Fails if this build cannot read every
    /// entry. Changes nothing.
    pub fn uncommitted_in(spool: &File) -> std::io::Result<usize> {
        let (_, found) = Spool::resume(Arc::new(spool.try_clone()?), 0)?;
        let kinds = found.iter().map(|found| found.entry.kind);
        Ok(kinds
            .filter(|kind| matches!(kind, Kind::Written | Kind::Appended | Kind::Ahead))
            .count())
    }

    /// Fails if this process has lost an acknowledged change.
    pub fn check_losses(&self) -> Result<(), FsError> {
        self.shared.losses.check()
    }

    /// Goes on with what a process had that has died.
    pub async fn resume(
        mds: &MdsClient,
        sessions: &Sessions,
        spool: Arc<File>,
    ) -> Result<Self, FsError> {
        let Sessions { files: session, data } = sessions.clone();
        let described = mds.get_file_system(session.volume).await?;
        let blocks = Blocks::open(mds, &described, data).await?;
        let incarnation = session.epoch.incarnation();
        let count = partitions::count(&described);
        let files = Files::resume(mds.clone(), session, count, VolumeOptions::default());
        let (files, mut answers) = files.await?;
        let (spool, mut found) = Spool::resume(spool, incarnation)?;
        // Else what is asked again would wait for what the earlier process has begun.
        try_join_all((0..count).map(|partition| across::settle_all(&files, partition, 0))).await?;
        // First: all else may depend on it.
        let ahead = found.extract_if(.., |found| found.entry.kind == Kind::Ahead).collect();
        let told = tell_left(&files, &spool, ahead, &mut found).await?;
        let lost = told.iter().filter(|answer| answer.errno != 0).count();
        answers.extend(told);
        let taken = Taken::over(spool, found, answers)?;
        let resumed = Self::new(mds.clone(), &described, files, blocks, taken);
        (0..lost).for_each(|_| resumed.shared.losses.add_name());
        Ok(resumed)
    }
}
