//! Creates the files of a backup.
//!
//! `Creator` starts a request for each inode and each part, which waits only for the inode that it
//! needs. `Finisher` awaits these in order. When it reaches the end of a file or directory, all its
//! contents exist, so it can set the times, the ACLs and the flags, which would otherwise be changed,
//! inherited or in the way.

use std::collections::VecDeque;
use std::mem::take;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use curve_fs::FsError;
use curve_types::Ino;
use curve_wire::proto::{LinkFile, MakeFile, RemoveFile, SetAttributes, SetQuota, SetXattr};
use futures::future::Shared;
use futures::{FutureExt, TryStreamExt};
use tokio::sync::{mpsc, oneshot};

use super::download::{self, Batch, Item};
use super::format::{Limits, Node, PART_LEN, Xattr};
use super::links::Links;
use super::{Budget, Change, STEPS_IN_FLIGHT, Target, Task, path_of};
use crate::{BackupError, Manifest, Series};

/// Resolves once an inode exists. If it fails, the error of that creation comes earlier in the queue.
type Created = Shared<oneshot::Receiver<Ino>>;
type Request<T = ()> = Task<Result<T, FsError>>;

enum Step {
    /// The start of an inode, with its creation.
    Open(Node, Request<Ino>),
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
    let download = download::run(series, manifest, batch_sender);
    tokio::try_join!(download, creator.run(batches), finisher.run(steps))?;
    finisher
        .damage
        .map_or(Ok(finisher.top_flags), |(count, first)| Err(BackupError::Damaged { count, first }))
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
        Step::Open(node, Task::spawn(create))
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
            Step::Open(node, creation) => {
                self.advance_to(&node).await?;
                let failed = |source| BackupError::File { path: self.path(&node.name), source };
                let ino = creation.await.map_err(failed)?;
                self.open.push(Open { node, ino, written: 0, damage: None });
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
        let link =
            Change::Link(LinkFile { ino, new_parent: self.innermost(), new_name: node.name });
        let target = self.target.clone();
        self.linking.push_back(Task::spawn(async move { target.change(link).await }));
        Ok(drain(&mut self.linking, STEPS_IN_FLIGHT).await?)
    }

    /// Finishes the open inodes from this depth on.
    async fn close(&mut self, depth: usize) -> Result<(), BackupError> {
        while self.open.len() > depth
            && let Some(Open { mut node, ino, written, damage }) = self.open.pop()
        {
            if let Some(why) = damage {
                self.report(format!("file {:?} is damaged: {why}", self.path(&node.name)));
                let remove = RemoveFile { parent: self.innermost(), name: node.name };
                self.target.change(Change::Unlink(remove)).await?;
                continue;
            }
            if let Some(Limits { bytes_max, inodes_max }) = node.quota {
                self.quotas.push(SetQuota { ino: ino.0, bytes_max, inodes_max });
            }
            if node.depth == 0 {
                self.top_flags = take(&mut node.flags);
            }
            if node.is_directory() {
                drain(&mut self.linking, 0).await?;
            } else if node.has_links {
                // An immutable file gets no further name, so its flags come at the very end.
                let flags = take(&mut node.flags);
                self.links.insert(node.ino, ino, flags).map_err(BackupError::LinkTable)?;
            }
            self.finishing.push_back(Task::spawn(finish(self.target.clone(), node, ino, written)));
            drain(&mut self.finishing, STEPS_IN_FLIGHT).await?;
        }
        Ok(())
    }
}

async fn finish(
    target: Arc<dyn Target>,
    node: Node,
    Ino(ino): Ino,
    written: u64,
) -> Result<(), FsError> {
    let size = (node.kind() == libc::S_IFREG && node.size > written).then_some(node.size);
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
