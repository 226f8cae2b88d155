//! Names and attributes.

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::{
    DirectoryEntry, FileAttributes, FileName, LinkFile, ListDirectory, Mutation, MutationReply,
    Query, QueryReply, RemoveFile, SetAttributes, SetXattr, mutation, query,
};

use crate::across::Waiter;
use crate::{FileSystem, FsError, together};

/// As Linux has it.
pub const NAME_LEN_MAX: usize = 255;

pub fn is_directory(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFDIR
}

pub fn refused<T>(errno: u32, answer: T) -> Result<T, FsError> {
    match errno {
        0 => Ok(answer),
        errno => Err(FsError::Refused(errno as i32)),
    }
}

pub fn malformed() -> FsError {
    FsError::Refused(libc::EIO)
}

impl FileSystem {
    /// Changes the partition of an inode, in a way that does no harm if it is done again.
    pub(crate) async fn change(
        &self,
        ino: Ino,
        kind: mutation::Kind,
    ) -> Result<MutationReply, FsError> {
        self.change_as(ino, kind, 0).await
    }

    pub(crate) async fn change_as(
        &self,
        ino: Ino,
        kind: mutation::Kind,
        asked: u64,
    ) -> Result<MutationReply, FsError> {
        let partitions = &self.shared.partitions;
        let mut may_have_room =
            partitions.used().any(|used| self.partition(used).ahead.is_behind());
        let change = Mutation { asked, partitions: partitions.count().into(), ..kind.into() };
        let mut waiter = Waiter::default();
        loop {
            let (from, answer) = match self.send_change(ino, change.clone()).await? {
                answer if answer.intent == 0 => (ino.partition(), answer),
                answer => Box::pin(self.change_across(ino, change.clone(), answer)).await?,
            };
            if answer.is_put_off() {
                let wait = waiter.wait(&self.shared.files, from, answer.delegated, answer.held_by);
                Box::pin(wait).await?;
            } else if answer.errno == libc::EDQUOT as u32 && std::mem::take(&mut may_have_room) {
                // What was removed ahead may have made room.
                self.sync_names().await?;
            } else {
                return refused(answer.errno, answer);
            }
        }
    }

    /// Asks the partition of an inode for a change, once.
    pub(crate) async fn send_change(
        &self,
        ino: Ino,
        change: Mutation,
    ) -> Result<MutationReply, FsError> {
        let kind = change.kind.as_ref().ok_or_else(malformed)?;
        // It is told in the background, and must not cost what is remembered of the inode.
        let is_note = matches!(kind, mutation::Kind::NoteAccess(_));
        let lease = if is_note { self.cache(ino).lease() } else { self.lease(ino) };
        let changing = self.cache(ino).change(ino, kind);
        // From here on, nothing is done there ahead.
        self.ahead(ino).settled(changing.inos()).await?;
        let is_small = together::is_small(kind) && change.intent == 0;
        let change = Mutation { lease, ..change };
        if is_small {
            return self.change_together(ino.partition(), change, changing).await;
        }
        let answer = self.shared.files.change(ino.partition(), change).await?;
        changing.done(lease, &answer);
        Ok(answer)
    }

    /// Does what the request asks, unless an earlier process has: then it gives that answer.
    pub(crate) async fn change_once(
        &self,
        ino: Ino,
        kind: mutation::Kind,
    ) -> Result<MutationReply, FsError> {
        let before = if self.is_again { self.shared.answered.take(self.asked) } else { None };
        match before {
            Some(answer) => refused(answer.errno, answer),
            None => self.change_as(ino, kind, self.asked).await,
        }
    }

    /// Whether an earlier process has made the request's change.
    fn was_answered(&self) -> bool {
        self.is_again && self.shared.answered.has(self.asked)
    }

    /// As `settle`, before the request's own change; an earlier process that has got to that has done it.
    pub(crate) async fn settle_once(&self, ino: Ino) {
        if !self.was_answered() {
            self.settle(ino).await;
        }
    }

    /// Under which the answer to the kernel's request may be remembered. Others come once.
    fn lease(&self, ino: Ino) -> u64 {
        if self.asked == 0 { 0 } else { self.cache(ino).lease() }
    }

    /// Asks the partition of an inode.
    pub(crate) async fn ask(&self, ino: Ino, kind: query::Kind) -> Result<QueryReply, FsError> {
        let mut waiter = Waiter::default();
        loop {
            // First: what is done ahead from now on is known to be newer than the answer only under this lease.
            let lease = self.lease(ino);
            // A name that was changed ahead is known.
            let is_unchanged = match &kind {
                query::Kind::LookUp(asked) => self.cache(ino).lacks_name(ino, &asked.name),
                _ => false,
            };
            if !is_unchanged {
                self.ahead(ino).settled(&[ino]).await?;
            }
            let question = Query { lease, kind: Some(kind.clone()) };
            let facts = self.shared.files.ask(ino.partition(), question).await?;
            if facts.delegated == 0 && facts.held_by == 0 {
                self.cache(ino).learn(lease, &kind, &facts);
                return refused(facts.errno, facts);
            }
            let QueryReply { delegated, held_by, .. } = facts;
            Box::pin(waiter.wait(&self.shared.files, ino.partition(), delegated, held_by)).await?;
        }
    }

    /// As this mount sees them: with what it has not uploaded yet.
    pub async fn attributes(&self, ino: Ino) -> Result<FileAttributes, FsError> {
        let file = self.opened(ino);
        // Nothing may be uploaded between the question and the answer: it would count twice, or not.
        let mut dirty = match &file {
            Some(file) => Some(file.dirty.lock().await),
            None => None,
        };
        let mut attributes = match self.cache(ino).attributes(ino) {
            Some(known) => known,
            None => {
                let facts = self.ask(ino, query::Kind::Attributes(ino.0)).await?;
                facts.attributes.ok_or_else(malformed)?
            }
        };
        if let Some(dirty) = &mut dirty {
            dirty.seen(&mut attributes);
        }
        Ok(self.shared.accessed.seen(attributes))
    }

    pub async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError> {
        if name.len() > NAME_LEN_MAX {
            return Err(FsError::Refused(libc::ENAMETOOLONG));
        }
        match self.cache(parent).look_up(parent, &name) {
            Some(Some(known)) => {
                if self.cache(known).attributes(known).is_none() {
                    self.stat_ahead(parent, known);
                }
                return self.attributes(known).await;
            }
            Some(None) => return Err(FsError::Refused(libc::ENOENT)),
            None => {}
        }
        let asked = FileName { ino: parent.0, name };
        let facts = self.ask(parent, query::Kind::LookUp(asked)).await?;
        self.stat_ahead(parent, Ino(facts.ino));
        match facts.attributes {
            Some(attributes) if self.opened(Ino(attributes.ino)).is_none() => {
                Ok(self.shared.accessed.seen(attributes))
            }
            _ => self.attributes(Ino(facts.ino)).await,
        }
    }

    /// After a question for one entry of a directory: asks for many, once there have been enough of those.
    fn stat_ahead(&self, directory: Ino, entry: Ino) {
        if let Some(page) = self.cache(directory).count_miss(directory, entry) {
            let this = self.clone();
            // Nobody waits for it. If it fails, they are asked for one by one.
            tokio::spawn(async move { this.ask(directory, query::Kind::List(page)).await });
        }
    }

    /// Entries after a cookie, of which the caller has room for `count`; 0 begins.
    pub async fn list(
        &self,
        ino: Ino,
        cookie: u64,
        count: u32,
        with_attributes: bool,
    ) -> Result<Vec<DirectoryEntry>, FsError> {
        let asked = ListDirectory { ino: ino.0, cookie, count_max: count, with_attributes };
        let facts = match self.cache(ino).list(&asked) {
            Some(known) => known,
            None => {
                let count_max =
                    if self.cache(ino).keeps_page(ino, cookie) { u32::MAX } else { count };
                let asked = ListDirectory { count_max, ..asked };
                self.ask(ino, query::Kind::List(asked)).await?
            }
        };
        // Metaservers keep neither; no other entry has such a cookie.
        let every_directory = [(1, ".", ino.0), (2, "..", facts.ino)]
            .into_iter()
            .filter(|(own, ..)| *own > cookie)
            .map(|(cookie, name, ino)| DirectoryEntry {
                cookie,
                name: name.into(),
                ino,
                mode: libc::S_IFDIR,
                attributes: None,
            });
        // Of what is open here, the kernel asks when it needs them.
        let entries = facts.entries.into_iter().map(|mut entry| {
            let known = entry.attributes.filter(|_| self.opened(Ino(entry.ino)).is_none());
            entry.attributes = known.map(|known| self.shared.accessed.seen(known));
            entry
        });
        Ok(every_directory.chain(entries).collect())
    }

    /// The directory at a path from the root on. Symbolic links are not followed.
    pub async fn directory(&self, path: &str) -> Result<Ino, FsError> {
        let mut at = Ino::ROOT;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let found = self.look_up(at, Bytes::copy_from_slice(name.as_bytes())).await?;
            if !is_directory(found.mode) {
                return Err(FsError::Refused(libc::ENOTDIR));
            }
            at = Ino(found.ino);
        }
        Ok(at)
    }

    /// The attributes of what was changed first.
    pub(crate) async fn changed(
        &self,
        ino: Ino,
        kind: mutation::Kind,
    ) -> Result<FileAttributes, FsError> {
        let changed = self.change_once(ino, kind).await?.changed;
        Ok(self.shared.accessed.seen(*changed.first().ok_or_else(malformed)?))
    }

    pub async fn link(&self, asked: LinkFile) -> Result<FileAttributes, FsError> {
        if !self.was_answered() {
            // One that gets its first name appears with all that was written, or not at all.
            self.flush(Ino(asked.ino)).await?;
        }
        self.changed(Ino(asked.new_parent), mutation::Kind::Link(asked)).await
    }

    /// Removes a directory with all that is in it.
    pub async fn remove_tree(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        let asked = RemoveFile { parent: parent.0, name };
        self.change(parent, mutation::Kind::RemoveTree(asked)).await.map(|_| ())
    }

    /// What was written before comes before it: a size cuts that too, and a time stays.
    pub async fn set_attributes(&self, asked: SetAttributes) -> Result<FileAttributes, FsError> {
        let ino = Ino(asked.ino);
        self.settle_once(ino).await;
        if asked.accessed_ns.is_some() {
            self.shared.accessed.forget(ino);
        }
        loop {
            let changed = self.changed(ino, mutation::Kind::SetAttributes(asked)).await?;
            // Long files are cut off piece by piece.
            if asked.size.is_none_or(|size| changed.size <= size) {
                return Ok(changed);
            }
        }
    }

    pub async fn target(&self, ino: Ino) -> Result<Bytes, FsError> {
        Ok(self.ask(ino, query::Kind::Target(ino.0)).await?.value)
    }

    pub async fn xattr(&self, ino: Ino, name: Bytes) -> Result<Bytes, FsError> {
        if self.has_no_xattrs(ino) {
            return Err(FsError::Refused(libc::ENODATA));
        }
        let asked = FileName { ino: ino.0, name };
        Ok(self.ask(ino, query::Kind::Xattr(asked)).await?.value)
    }

    /// As far as that is known. The kernel asks before each write, and for access control lists before anybody
    /// but the owner does something.
    fn has_no_xattrs(&self, ino: Ino) -> bool {
        self.cache(ino).attributes(ino).is_some_and(|known| !known.has_xattrs)
    }

    pub async fn xattr_names(&self, ino: Ino) -> Result<Vec<Bytes>, FsError> {
        if self.has_no_xattrs(ino) {
            return Ok(Vec::new());
        }
        Ok(self.ask(ino, query::Kind::XattrNames(ino.0)).await?.names)
    }

    pub async fn set_xattr(&self, asked: SetXattr) -> Result<(), FsError> {
        self.change_once(Ino(asked.ino), mutation::Kind::SetXattr(asked)).await.map(|_| ())
    }

    pub async fn remove_xattr(&self, ino: Ino, name: Bytes) -> Result<(), FsError> {
        let asked = FileName { ino: ino.0, name };
        self.change_once(ino, mutation::Kind::RemoveXattr(asked)).await.map(|_| ())
    }
}
