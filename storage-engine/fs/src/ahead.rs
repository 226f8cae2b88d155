//! In directories that are delegated to a mount, it makes, renames and removes files at once, ahead of the cluster.
//! That is told of it in the background, in order; whoever has to be certain waits for that. Once another mount
//! wants such a directory, it is given back.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use curve_client::{BlockError, Files};
use curve_types::Ino;
use curve_wire::file::TOGETHER_MAX;
use curve_wire::proto::{
    Done, FileAttributes, MakeFile, Mutation, MutationReply, RemoveFile, RenameFile, mutation::Kind,
};
use futures::future::try_join_all;
use prost::Message;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::across::Waiter;
use crate::cache::ANY;
use crate::partitions::Partition;
use crate::spool::{self, Entry, Spooled};
use crate::tree::{NAME_LEN_MAX, is_directory, refused};
use crate::{FileSystem, FsError, wait_until};

/// Changes that the cluster does not know yet. With so many, it is asked for the next.
const UNKNOWN_MAX: usize = 1024;
/// For so long a change that nobody waits for waits for others: each command is replicated and synced, however
/// few changes it has.
const LINGER: Duration = Duration::from_millis(20);
/// After that, whoever waits gets an error, as for everything else that metaservers do not answer.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
/// Several times as long as it takes to get a directory, and its names.
const DELEGATED_WITHIN: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
/// How soon a directory that another mount has is asked for again, at first and at last.
const WANTED_AGAIN_MIN: Duration = Duration::from_millis(2);
const WANTED_AGAIN_MAX: Duration = Duration::from_millis(50);

/// What this mount has done and a partition does not know.
pub struct Ahead {
    queue: Mutex<Queue>,
    /// The cluster has learnt of some.
    learnt: Notify,
    /// Some should not linger.
    hurried: Notify,
}

#[derive(Default)]
struct Queue {
    unknown: VecDeque<(Mutation, Spooled)>,
    /// Number of the last change, and of the last that the cluster knows.
    last: u64,
    known: u64,
    /// Number of the last one that somebody waits for.
    awaited: u64,
    /// Number of the last unknown change of an inode, or in a directory.
    about: HashMap<Ino, u64>,
    is_telling: bool,
}

/// Whether an earlier process can have made the change ahead.
pub fn may_be_ahead(change: &Mutation) -> bool {
    parent(change).is_some() && change.done.is_some()
}

/// The directory in which a change was made that can be made ahead.
fn parent(change: &Mutation) -> Option<u64> {
    match &change.kind {
        Some(Kind::Make(done)) => Some(done.parent),
        Some(Kind::Rename(done)) => Some(done.parent),
        Some(Kind::Unlink(done) | Kind::Rmdir(done)) => Some(done.parent),
        _ => None,
    }
}

/// The directory and the inode that a change is about which was made ahead.
pub fn about(change: &Mutation) -> [Ino; 2] {
    let parent = parent(change).expect("nothing else is done ahead");
    [parent, change.done.unwrap_or_default().ino].map(Ino)
}

impl Ahead {
    /// Of a session's incarnation: its numbers follow those of the last.
    pub fn new(incarnation: u64) -> Self {
        let last = incarnation << 32;
        let queue = Queue { last, known: last, ..Queue::default() };
        Self { queue: Mutex::new(queue), learnt: Notify::new(), hurried: Notify::new() }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there is anything that the cluster does not know.
    pub fn is_behind(&self) -> bool {
        let queue = self.queue();
        queue.known < queue.last
    }

    /// Has the cluster told at once of all that was done by now to some inodes, and in some directories. Answers with
    /// the number of the last of that.
    pub fn hurry(&self, inos: &[Ino]) -> u64 {
        let mut queue = self.queue();
        let last = inos.iter().filter_map(|ino| queue.about.get(ino)).max();
        let last = if inos.contains(&ANY) { queue.last } else { last.copied().unwrap_or(0) };
        if last > queue.awaited {
            queue.awaited = last;
            self.hurried.notify_waiters();
        }
        last
    }

    /// Returns once it knows that.
    pub async fn settled(&self, inos: &[Ino]) -> Result<(), FsError> {
        let last = self.hurry(inos);
        let waiting = wait_until(&self.learnt, || self.queue().known >= last);
        timeout(SETTLED_WITHIN, waiting).await.map_err(|_| {
            let last = "it has yet to learn of names that were changed here".to_owned();
            BlockError::Unavailable { last }.into()
        })
    }

    /// What the cluster is told next. None if it knows everything.
    async fn next(&self) -> Option<Vec<(Mutation, Spooled)>> {
        let may_go = || {
            let queue = self.queue();
            queue.awaited > queue.known || !(1..TOGETHER_MAX).contains(&queue.unknown.len())
        };
        let _ = timeout(LINGER, wait_until(&self.hurried, may_go)).await;
        let mut queue = self.queue();
        let count = queue.unknown.len().min(TOGETHER_MAX);
        queue.is_telling = count > 0;
        (count > 0).then(|| queue.unknown.drain(..count).collect())
    }

    fn note_known(&self, count: usize) {
        let mut queue = self.queue();
        queue.known += count as u64;
        let known = queue.known;
        queue.about.retain(|_, last| *last > known);
        drop(queue);
        self.learnt.notify_waiters();
    }
}

/// Has one partition do what a mount has done already, as soon as it answers.
pub async fn tell(files: &Files, changes: &[Mutation], lease: u64) -> Vec<MutationReply> {
    let mut told = Vec::with_capacity(changes.len());
    while let Err(error) = tell_rest(files, changes, lease, &mut told).await {
        let is_away = matches!(error, FsError::Block(BlockError::Unavailable { .. }));
        if !is_away || files.is_ended() {
            tracing::warn!(%error, "metadata write-back failed");
            let lost = MutationReply { errno: libc::EIO as u32, ..MutationReply::default() };
            told.resize(changes.len(), lost);
            break;
        }
        sleep(RETRY).await;
    }
    told
}

/// Those that are not in `told` yet.
async fn tell_rest(
    files: &Files,
    changes: &[Mutation],
    lease: u64,
    told: &mut Vec<MutationReply>,
) -> Result<(), FsError> {
    let partition = changes.first().map_or(0, |change| about(change)[0].partition());
    let mut waiter = Waiter::default();
    while told.len() < changes.len() {
        let left = changes[told.len()..].to_vec();
        let answers = files.change_all(partition, lease, left).await?;
        for answer in answers {
            if answer.is_put_off() {
                // If it is delegated, this mount was silent for so long that another one has got it.
                waiter.wait(files, partition, answer.delegated, answer.held_by).await?;
                break;
            }
            told.push(answer);
        }
    }
    Ok(())
}

/// Returns once a directory is no other mount's.
pub async fn want(files: &Files, directory: Ino) -> Result<(), FsError> {
    let mut pause = WANTED_AGAIN_MIN;
    loop {
        let answer = files.change(directory.partition(), Kind::Want(directory.0)).await?;
        if answer.held_by != 0 {
            // Whoever wants it meets that intent next.
            return Ok(());
        }
        if answer.delegated == 0 {
            return refused(answer.errno, ());
        }
        sleep(pause).await;
        pause = (pause * 2).min(WANTED_AGAIN_MAX);
    }
}

impl FileSystem {
    pub async fn make(&self, asked: MakeFile) -> Result<FileAttributes, FsError> {
        let parent = Ino(asked.parent);
        if (1..=NAME_LEN_MAX).contains(&asked.name.len())
            && self.may_go_ahead(parent).await
            && let Some(made) =
                self.cache(parent).make(&asked, |done, kind| self.note(done, kind))?
        {
            return Ok(made);
        }
        let partition = if is_directory(asked.mode) { self.shared.partitions.next() } else { None };
        let made = self.changed(parent, Kind::Make(MakeFile { partition, ..asked })).await?;
        self.ask_for(parent).await;
        Ok(made)
    }

    pub async fn unlink(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        self.remove(parent, name, false).await
    }

    pub async fn rmdir(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        self.remove(parent, name, true).await
    }

    async fn remove(&self, parent: Ino, name: Bytes, is_rmdir: bool) -> Result<(), FsError> {
        let asked = RemoveFile { parent: parent.0, name };
        if self.may_go_ahead(parent).await
            && self.cache(parent).remove(&asked, is_rmdir, |done, kind| self.note(done, kind))?
        {
            return Ok(());
        }
        let kind = if is_rmdir { Kind::Rmdir(asked) } else { Kind::Unlink(asked) };
        self.change_once(parent, kind).await?;
        self.ask_for(parent).await;
        Ok(())
    }

    pub async fn rename(&self, asked: RenameFile) -> Result<(), FsError> {
        let parent = Ino(asked.parent);
        if asked.parent == asked.new_parent
            && !asked.exchange
            && (1..=NAME_LEN_MAX).contains(&asked.new_name.len())
            && self.may_go_ahead(parent).await
            && self.cache(parent).rename(&asked, |done, kind| self.note(done, kind))?
        {
            return Ok(());
        }
        self.change_once(parent, Kind::Rename(asked)).await?;
        self.ask_for(parent).await;
        Ok(())
    }

    /// Whether the request may be carried out ahead in a directory. One that comes again may have been.
    async fn may_go_ahead(&self, directory: Ino) -> bool {
        let has_room = || self.ahead(directory).queue().unknown.len() < UNKNOWN_MAX;
        let may = self.asked != 0 && !self.is_again && has_room();
        if may {
            // Else those who work there at once would ask for ever, as each is in the others' way.
            self.cache(directory).quiet(directory).await;
        }
        may
    }

    /// Takes note of what is done ahead, so that it outlives this process, and the cluster is told of it.
    fn note(&self, done: Done, kind: Kind) -> io::Result<()> {
        let partition = Ino(done.ino).partition();
        let ahead = &self.partition(partition).ahead;
        let mut queue = ahead.queue();
        self.check_may_buffer()?;
        let number = queue.last + 1;
        let done = Some(Done { number, ..done });
        let change = Mutation { asked: self.asked, done, ..kind.into() };
        let about = about(&change);
        let entry = Entry { at: number, ..Entry::note(spool::Kind::Ahead, about[1], self.asked) };
        let spooled = self.shared.spool.put(entry, &change.encode_to_vec())?;
        queue.last = number;
        queue.about.extend(about.map(|ino| (ino, number)));
        queue.unknown.push_back((change, spooled));
        if queue.unknown.len() == TOGETHER_MAX {
            ahead.hurried.notify_waiters();
        }
        if !std::mem::replace(&mut queue.is_telling, true) {
            tokio::spawn(self.clone().tell_all(partition));
        }
        Ok(())
    }

    /// Until the cluster knows everything.
    async fn tell_all(self, partition: u16) {
        let Partition { ahead, cache, .. } = self.partition(partition);
        while let Some(unknown) = ahead.next().await {
            let (changes, spooled): (Vec<_>, Vec<_>) = unknown.into_iter().unzip();
            let evicts = changes.iter().any(|change| cache.outgrows_memory(about(change)[0]));
            let lease = Some(cache.lease()).filter(|_| !evicts).unwrap_or(0);
            let answers = tell(&self.shared.files, &changes, lease).await;
            for (change, answer) in changes.iter().zip(&answers) {
                let about = about(change);
                if answer.errno != 0 {
                    tracing::warn!(?change, errno = answer.errno, "a name change is lost");
                    self.shared.losses.add_name();
                    for file in about.iter().filter_map(|ino| self.opened(*ino)) {
                        file.note_failure(libc::EIO);
                    }
                }
                cache.told(about, lease, answer);
                if let (Some(Kind::Make(made)), true) = (&change.kind, evicts) {
                    let number = change.done.map(|done| done.number);
                    let is_last = || ahead.queue().about.get(&about[1]).copied() == number;
                    cache.evict(made, about[1], answer.index, is_last);
                }
            }
            for spooled in spooled {
                if let Err(error) = self.shared.spool.remove(spooled) {
                    tracing::warn!(%error, "memory of what was done ahead is not free");
                }
            }
            ahead.note_known(changes.len());
        }
    }

    /// Returns once the cluster knows all names that were changed here by now.
    pub(crate) async fn sync_names(&self) -> Result<(), FsError> {
        let used = self.shared.partitions.used();
        try_join_all(used.map(|used| self.partition(used).ahead.settled(&[ANY]))).await.map(drop)
    }

    /// Returns once all that was done to a file or in a directory is durable.
    pub async fn sync(&self, ino: Ino) -> Result<(), FsError> {
        self.ahead(ino).settled(&[ino]).await?;
        self.flush(ino).await
    }

    /// Has a directory delegated to this mount if that is the only one to change names there.
    ///
    /// The kernel begins no other change there meanwhile, which would make the answer old. It is not kept waiting for
    /// long: its own change is done, and an earlier answer is not kept for ever.
    async fn ask_for(&self, directory: Ino) {
        if !self.cache(directory).begin_asking(directory) {
            return;
        }
        let this = self.clone();
        let asking = tokio::spawn(async move {
            if this.shared.partitions.is_over() {
                return;
            }
            // If that is refused, the cluster is asked for each change as before.
            let _ = this.hand_over(&[directory], Kind::Delegate).await;
            if this.cache(directory).lacks_names(directory) {
                let _ = this.list(directory, 0, u32::MAX, false).await;
            }
        });
        let _ = timeout(DELEGATED_WITHIN, asking).await;
    }

    /// Gives back a partition's directories that are not used.
    pub(crate) async fn give_back_unused(&self, partition: u16) -> Result<(), FsError> {
        loop {
            match &self.partition(partition).cache.unused_delegations(TOGETHER_MAX)[..] {
                [] => return Ok(()),
                unused => self.give_back(unused).await?,
            }
        }
    }

    /// Lets other mounts have directories, all of one partition.
    pub(crate) async fn give_back(&self, directories: &[Ino]) -> Result<(), FsError> {
        for some in directories.chunks(TOGETHER_MAX) {
            self.hand_over(some, Kind::GiveBack).await.inspect_err(|error| {
                tracing::warn!(%error, "cannot give back directories");
            })?;
        }
        Ok(())
    }

    /// Has directories delegated to this mount, or not any more.
    async fn hand_over(&self, directories: &[Ino], kind: fn(u64) -> Kind) -> Result<(), FsError> {
        let partition = directories.first().map_or(0, |directory| directory.partition());
        let Partition { ahead, cache, .. } = self.partition(partition);
        let change = |directory: &Ino| cache.change(*directory, &kind(directory.0));
        let changing: Vec<_> = directories.iter().map(change).collect();
        // From here on, nothing is done there ahead.
        ahead.settled(directories).await?;
        let lease = cache.lease();
        let changes = directories.iter().map(|directory| kind(directory.0).into()).collect();
        let answers = self.shared.files.change_all(partition, lease, changes).await?;
        for (changing, answer) in changing.into_iter().zip(&answers) {
            changing.done(lease, answer);
        }
        for (directory, answer) in directories.iter().zip(answers) {
            // Whoever wants it asks only once.
            if let (Kind::GiveBack(_), 1..) = (kind(directory.0), answer.held_by) {
                self.change(*directory, kind(directory.0)).await?;
            }
        }
        Ok(())
    }
}
