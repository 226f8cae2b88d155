//! Creates the files of a backup, or changes those of an earlier one.
//!
//! `Creator` starts a request for each inode and each part, which waits only for the inode that it
//! needs. `Finisher` awaits these in order. When it reaches the end of a file or directory, all its
//! contents exist, so it can set the times, the ACLs and the flags, which would otherwise be changed,
//! inherited or in the way. An existing inode first loses these.

use std::collections::VecDeque;
use std::mem::take;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::proto::{
    FileName, LinkFile, MakeFile, RemoveFile, SetAttributes, SetQuota, SetXattr,
};
use curve_fs::FsError;
use curve_types::Ino;
use futures::future::Shared;
use futures::{FutureExt, TryStreamExt};
use tokio::sync::{mpsc, oneshot};

use super::compare::{self, Pass};
use super::download::{self, Batch, Item};
use super::format::{Limits, Node, PART_LEN, Xattr};
use super::links::Links;
use super::{Budget, Change, STEPS_IN_FLIGHT, Target, Task, path_of};
use crate::{BackupError, Manifest, Series};

/// Resolves once an inode exists. If it fails, the error of that creation comes earlier in the queue.
type Created = Shared<oneshot::Receiver<Ino>>;
type Request<T = ()> = Task<Result<T, FsError>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Created,
    Updated,
    Removed,
}

enum Step {
    /// The start of an inode, with its creation.
    Open(Node, Fate, Request<Ino>),
    /// A write to the open file, which ends at this offset.
    Write(Request, u64),
    Link(Node),
    LostData(String),
    LostPage(String),
}

/// Fills the empty directory `top`. Leaves out the files that are damaged, warns of each, and then
/// fails. Returns the flags of `top`, which must be renamed before it gets them.
pub async fn run(
    series: &Series,
    manifest: &Manifest,
    target: Arc<dyn Target>,
    top: Ino,
) -> Result<u32, BackupError> {
    let download = |batches| download::run(series, manifest, batches);
    Ok(apply(series, manifest, target, top, download).await?.0)
}

/// Turns the directory `top`, which has exactly the backup `old`, into the backup `new`. Returns the
/// flags that `top` lacks, and the bytes that it has written.
pub async fn update(
    series: &Series,
    [old, new]: [&Manifest; 2],
    target: Arc<dyn Target>,
    top: Ino,
) -> Result<(u32, u64), BackupError> {
    let pass = |pass| move |batches| compare::run(series, [old, new], pass, batches);
    apply(series, old, target.clone(), top, pass(Pass::Remove)).await?;
    apply(series, new, target, top, pass(Pass::Update)).await
}

/// Applies the items that `list` sends.
async fn apply<F: Future<Output = Result<u64, BackupError>>>(
    series: &Series,
    manifest: &Manifest,
    target: Arc<dyn Target>,
    top: Ino,
    list: impl FnOnce(mpsc::Sender<Batch>) -> F,
) -> Result<(u32, u64), BackupError> {
    let links = Links::new(manifest.tree.unwrap_or_default().linked_files);
    let links = links.map_err(BackupError::LinkTable)?;
    let (batch_sender, batches) = download::queue();
    let (sender, steps) = mpsc::channel(STEPS_IN_FLIGHT);
    let creator = Creator {
        target: target.clone(),
        steps: sender,
        budget: Budget::new(),
        top,
        open: Vec::new(),
        part: Vec::new(),
    };
    let mut finisher = Finisher {
        series,
        target,
        links,
        open: Vec::new(),
        linking: VecDeque::new(),
        finishing: VecDeque::new(),
        quotas: Vec::new(),
        top_flags: 0,
        lost_page: None,
        damage: None,
    };
    let (written, ..) =
        tokio::try_join!(list(batch_sender), creator.run(batches), finisher.run(steps))?;
    match finisher.damage {
        None => Ok((finisher.top_flags, written)),
        Some((count, first)) => Err(BackupError::Damaged { count, first }),
    }
}

struct Creator {
    target: Arc<dyn Target>,
    steps: mpsc::Sender<Step>,
    budget: Budget,
    top: Ino,
    /// The last inode and its ancestors, from the top down.
    open: Vec<Created>,
    /// The data so far of one part of the last inode.
    part: Vec<(u64, Bytes)>,
}

async fn created(inode: Option<Created>) -> Result<Ino, FsError> {
    let cancelled = || FsError::Refused(libc::ECANCELED);
    inode.ok_or_else(cancelled)?.await.map_err(|_| cancelled())
}

impl Creator {
    async fn run(mut self, batches: mpsc::Receiver<Batch>) -> Result<(), BackupError> {
        let mut items = pin!(download::items(batches));
        while let Some(item) = items.try_next().await? {
            let part = self.part.first().map(|(at, _)| at / PART_LEN);
            if !matches!(&item, Item::Data(at, _) if part == Some(at / PART_LEN)) {
                self.write_part().await?;
            }
            let step = match item {
                Item::Data(at, data) => {
                    self.part.push((at, data));
                    continue;
                }
                Item::Node(node) if node.is_link => Step::Link(node),
                Item::Node(node) => self.create(node),
                Item::Existing { old, new } => self.reopen(*old, new),
                Item::Hole(range) => self.punch(range),
                Item::LostData(why) => Step::LostData(why),
                Item::LostPage(why) => Step::LostPage(why),
            };
            self.send(step).await?;
        }
        self.write_part().await
    }

    async fn send(&self, step: Step) -> Result<(), BackupError> {
        self.steps.send(step).await.map_err(|_| BackupError::Cancelled)
    }

    fn create(&mut self, node: Node) -> Step {
        self.open.truncate(node.depth as usize);
        let (parent, target, top) = (self.open.last().cloned(), self.target.clone(), self.top);
        let (sender, inode) = oneshot::channel();
        self.open.push(inode.shared());
        let make = MakeFile {
            name: node.name.clone(),
            // Without set-group-ID, which the entries of a directory would inherit.
            mode: node.kind() | 0o700,
            uid: node.uid,
            gid: node.gid,
            device: node.device,
            target: node.target.clone(),
            ..MakeFile::default()
        };
        let has_quota = node.quota.is_some();
        let create = async move {
            let ino = match parent {
                None => top,
                parent => {
                    target.make(MakeFile { parent: created(parent).await?.0, ..make }).await?
                }
            };
            if has_quota {
                // Only an empty directory can get a quota. Its limits follow once it is complete.
                target
                    .change(Change::Quota(SetQuota { ino: ino.0, ..SetQuota::default() }))
                    .await?;
            }
            // Nothing waits for a file without data.
            let _ = sender.send(ino);
            Ok(ino)
        };
        Step::Open(node, Fate::Created, Task::spawn(create))
    }

    fn reopen(&mut self, old: Node, new: Option<Node>) -> Step {
        self.open.truncate(old.depth as usize);
        let (parent, target, top) = (self.open.last().cloned(), self.target.clone(), self.top);
        let (sender, inode) = oneshot::channel();
        self.open.push(inode.shared());
        let (node, fate) = new.map_or((old.clone(), Fate::Removed), |new| (new, Fate::Updated));
        let reopen = async move {
            let (ino, flags) = match parent {
                None => (top.0, old.flags),
                parent => {
                    let found = target.look_up(created(parent).await?, old.name.clone()).await?;
                    (found.ino, found.flags)
                }
            };
            if flags != 0 {
                let set = SetAttributes { ino, flags: Some(0), ..SetAttributes::default() };
                target.change(Change::Attributes(set)).await?;
            }
            if fate == Fate::Updated {
                unfinish(&*target, old, ino).await?;
            }
            let _ = sender.send(Ino(ino));
            Ok(Ino(ino))
        };
        Step::Open(node, fate, Task::spawn(reopen))
    }

    fn punch(&self, range: Range<u64>) -> Step {
        let (file, target) = (self.open.last().cloned(), self.target.clone());
        let punch = async move { target.change(Change::Punch(created(file).await?, range)).await };
        Step::Write(Task::spawn(punch), 0)
    }

    async fn write_part(&mut self) -> Result<(), BackupError> {
        let pieces = take(&mut self.part);
        let Some(end) = pieces.last().map(|(at, data)| at + data.len() as u64) else {
            return Ok(());
        };
        let permit = self.budget.take(pieces.iter().map(|(_, data)| data.len() as u64).sum()).await;
        let (file, target) = (self.open.last().cloned(), self.target.clone());
        let write = async move {
            let _permit = permit;
            target.write(created(file).await?, pieces).await
        };
        self.send(Step::Write(Task::spawn(write), end)).await
    }
}

/// An inode that exists, but is not complete.
struct Open {
    node: Node,
    fate: Fate,
    ino: Ino,
    /// The end of its data so far.
    written: u64,
    /// Why it cannot be restored.
    damage: Option<String>,
}

struct Finisher<'a> {
    series: &'a Series,
    target: Arc<dyn Target>,
    links: Links,
    /// From the top down.
    open: Vec<Open>,
    /// Requests that change the mtime of a directory, so they must end before it is finished.
    linking: VecDeque<Request>,
    finishing: VecDeque<Request>,
    quotas: Vec<SetQuota>,
    top_flags: u32,
    /// The path before a lost page, and why it is lost. The next path completes the report.
    lost_page: Option<(PathBuf, String)>,
    /// The number of reports, and the first.
    damage: Option<(u64, String)>,
}

/// Waits for the oldest requests until at most `count` are left.
async fn drain(requests: &mut VecDeque<Request>, count: usize) -> Result<(), FsError> {
    while requests.len() > count
        && let Some(oldest) = requests.pop_front()
    {
        oldest.await?;
    }
    Ok(())
}

impl Finisher<'_> {
    async fn run(&mut self, mut steps: mpsc::Receiver<Step>) -> Result<(), BackupError> {
        while let Some(step) = steps.recv().await {
            self.on_step(step).await?;
        }
        if let Some((after, why)) = self.lost_page.take() {
            self.report(format!("all files that follow {after:?} are lost: {why}"));
        }
        self.close(0).await?;
        drain(&mut self.finishing, 0).await?;
        for limits in take(&mut self.quotas) {
            self.target.change(Change::Quota(limits)).await?;
        }
        for flagged in self.links.flagged() {
            let (Ino(ino), flags) = flagged.map_err(BackupError::LinkTable)?;
            let set = SetAttributes { ino, flags: Some(flags), ..SetAttributes::default() };
            self.target.change(Change::Attributes(set)).await?;
        }
        Ok(())
    }

    /// The path of a name in the innermost open inode, or of that inode if the name is empty.
    fn path(&self, name: &Bytes) -> PathBuf {
        path_of(self.open.iter().map(|open| &open.node.name).chain([name]))
    }

    fn report(&mut self, text: String) {
        (self.series.warn)(text.clone());
        self.damage.get_or_insert((0, text)).0 += 1;
    }

    async fn on_step(&mut self, step: Step) -> Result<(), BackupError> {
        match step {
            Step::Open(node, fate, creation) => {
                self.advance_to(&node).await?;
                let failed = |source| BackupError::File { path: self.path(&node.name), source };
                let ino = creation.await.map_err(failed)?;
                self.open.push(Open { node, fate, ino, written: 0, damage: None });
            }
            Step::Write(write, end) => {
                let failed = |source| BackupError::File { path: self.path(&Bytes::new()), source };
                write.await.map_err(failed)?;
                self.open.last_mut().into_iter().for_each(|file| file.written = end);
            }
            Step::Link(node) => {
                self.advance_to(&node).await?;
                self.link(node).await?;
            }
            Step::LostData(why) => {
                if let Some(file) = self.open.last_mut() {
                    file.damage.get_or_insert(why);
                }
            }
            Step::LostPage(why) => self.lost_page = Some((self.path(&Bytes::new()), why)),
        }
        Ok(())
    }

    /// Closes all inodes but the ancestors of the next node.
    async fn advance_to(&mut self, node: &Node) -> Result<(), BackupError> {
        self.close(node.depth as usize).await?;
        // A placeholder for a lost directory has no number.
        if let Some((after, why)) = self.lost_page.take_if(|_| node.ino != 0) {
            let before = self.path(&node.name);
            self.report(format!("the files between {after:?} and {before:?} are lost: {why}"));
        }
        Ok(())
    }

    fn innermost(&self) -> u64 {
        self.open.last().map_or(0, |open| open.ino.0)
    }

    async fn link(&mut self, node: Node) -> Result<(), BackupError> {
        let Some(Ino(ino)) = self.links.get(node.ino).map_err(BackupError::LinkTable)? else {
            let path = self.path(&node.name);
            self.report(format!("file {path:?} is damaged: it is a hard link to a damaged file"));
            return Ok(());
        };
        let link = LinkFile { ino, new_parent: self.innermost(), new_name: node.name };
        self.change_directory(Change::Link(link)).await
    }

    async fn change_directory(&mut self, change: Change) -> Result<(), BackupError> {
        let target = self.target.clone();
        self.linking.push_back(Task::spawn(async move { target.change(change).await }));
        Ok(drain(&mut self.linking, STEPS_IN_FLIGHT).await?)
    }

    /// Finishes the open inodes from this depth on.
    async fn close(&mut self, depth: usize) -> Result<(), BackupError> {
        while self.open.len() > depth
            && let Some(Open { mut node, fate, ino, written, damage }) = self.open.pop()
        {
            if let Some(why) = &damage {
                self.report(format!("file {:?} is damaged: {why}", self.path(&node.name)));
            }
            if node.is_directory() {
                drain(&mut self.linking, 0).await?;
            }
            if damage.is_some() || fate == Fate::Removed {
                let remove = RemoveFile { parent: self.innermost(), name: node.name.clone() };
                let kind = if node.is_directory() { Change::Rmdir } else { Change::Unlink };
                self.change_directory(kind(remove)).await?;
                continue;
            }
            if let Some(Limits { bytes_max, inodes_max }) = node.quota {
                self.quotas.push(SetQuota { ino: ino.0, bytes_max, inodes_max });
            }
            if node.depth == 0 {
                self.top_flags = take(&mut node.flags);
            }
            if node.has_links {
                // An immutable file gets no further name, so its flags come at the very end.
                let flags = take(&mut node.flags);
                self.links.insert(node.ino, ino, flags).map_err(BackupError::LinkTable)?;
            }
            let has_size = fate == Fate::Created && node.size <= written;
            self.finishing.push_back(Task::spawn(finish(self.target.clone(), node, ino, has_size)));
            drain(&mut self.finishing, STEPS_IN_FLIGHT).await?;
        }
        Ok(())
    }
}

/// Takes from an inode what `finish` has given it, where that would be inherited or in the way.
async fn unfinish(target: &dyn Target, old: Node, ino: u64) -> Result<(), FsError> {
    if old.is_directory() && old.mode & libc::S_ISGID != 0 {
        let set = SetAttributes { ino, permissions: Some(0o700), ..SetAttributes::default() };
        target.change(Change::Attributes(set)).await?;
    }
    if old.quota.is_some() {
        target.change(Change::Quota(SetQuota { ino, ..SetQuota::default() })).await?;
    }
    for Xattr { name, .. } in old.xattrs {
        target.change(Change::RemoveXattr(FileName { ino, name })).await?;
    }
    Ok(())
}

async fn finish(
    target: Arc<dyn Target>,
    node: Node,
    Ino(ino): Ino,
    has_size: bool,
) -> Result<(), FsError> {
    let size = (node.kind() == libc::S_IFREG && !has_size).then_some(node.size);
    for Xattr { name, value } in node.xattrs {
        target.change(Change::Xattr(SetXattr { ino, name, value, ..SetXattr::default() })).await?;
    }
    let set = SetAttributes {
        ino,
        permissions: Some(node.mode & 0o7777),
        uid: Some(node.uid),
        gid: Some(node.gid),
        size,
        accessed_ns: Some(node.accessed_ns),
        modified_ns: Some(node.modified_ns),
        drop_privileges: false,
        flags: (node.flags != 0).then_some(node.flags),
    };
    target.change(Change::Attributes(set)).await
}
