//! Records in memory, and a mount's view of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use curve_api::proto::{
    FileQuota, MakeFile, Mutation, MutationReply, Mutations, QuotaShare, ReserveBlocks,
    mutation::Kind,
};
use curve_metaserver::{
    Abort, Errno, Key, Outcome, Records, Scan, VersionKey, Versions, attributes, execute_command,
    look_up, quota_of, quota_share,
};
use curve_types::Ino;

/// Records in memory.
#[derive(Clone)]
pub struct Memory {
    pub records: BTreeMap<Key, Bytes>,
    /// Time of the last command.
    pub now_ns: i64,
    /// The requesting session.
    pub session: u64,
    pub last_allocated: Ino,
    /// The keys of the calls to `get` since the last command began.
    pub reads: RefCell<Vec<Key>>,
    /// Reserved block numbers not yet used.
    blocks: Range<u64>,
}

impl Records for Memory {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        self.reads.borrow_mut().push(key);
        Ok(self.records.get(&key).cloned())
    }

    fn partition(&self) -> u16 {
        self.last_allocated.partition()
    }

    fn session(&self) -> u64 {
        self.session
    }

    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        let found = self.records.range(from..=from.last_of_kind());
        Box::new(found.map(|(key, raw)| Ok((key.number(), raw.clone()))))
    }

    fn versions(&self, first: VersionKey, last: VersionKey) -> Versions<'_> {
        let [first, last] = [first, last].map(|it| Key::Version(Ino::new(self.partition(), 0), it));
        Box::new(self.records.range(first..=last).map(|(key, raw)| match key {
            Key::Version(_, version) => Ok((*version, raw.clone())),
            other => panic!("{other:?} is among the versions"),
        }))
    }

    fn scan(&self, from: Key) -> Scan<'_> {
        let mut found = Vec::from_iter(self.records.clone());
        found.retain(|(key, _)| {
            matches!(key, Key::Inode(_) | Key::Xattrs(_) | Key::Entries(..) | Key::Part(..))
                && key.encode() >= from.encode()
        });
        found.sort_by_key(|(key, _)| key.encode());
        Box::new(found.into_iter().map(Ok))
    }
}

impl Memory {
    pub fn new() -> Self {
        let mut memory = Self::empty(0);
        memory.change(Kind::MakeRoot(0o755)).expect("there is none yet");
        memory
    }

    pub fn empty(partition: u16) -> Self {
        let (records, last_allocated) = (BTreeMap::new(), Ino::new(partition, 1));
        Self {
            records,
            now_ns: 1,
            session: 1,
            last_allocated,
            reads: RefCell::default(),
            blocks: 0..0,
        }
    }

    /// The innermost quota of an inode. Assumes a single partition.
    pub fn quota(&self, ino: Ino) -> FileQuota {
        let ino = refusal(quota_of(self, ino)).expect("it exists");
        let share = refusal(quota_share(self, Ino(ino))).expect("read").expect("a quota");
        let QuotaShare { bytes_max, inodes_max, bytes, inodes, xattr_bytes, .. } = share;
        FileQuota {
            ino,
            bytes_max,
            inodes_max,
            bytes: bytes as u64,
            inodes: inodes as u64,
            xattr_bytes: xattr_bytes as u64,
            ..FileQuota::default()
        }
    }

    pub fn change(&mut self, change: impl Into<Mutation>) -> Result<MutationReply, Errno> {
        self.now_ns += 1;
        done(self.execute(change.into()))
    }

    /// Executes a batch.
    pub fn change_all(
        &mut self,
        changes: Vec<impl Into<Mutation>>,
    ) -> Vec<Result<MutationReply, Errno>> {
        self.now_ns += 1;
        let count = changes.len() as i64;
        let changes = changes.into_iter().map(Into::into).collect();
        let reply = self.execute(Kind::Batch(Mutations { mutations: changes }).into());
        self.now_ns += count - 1;
        reply.replies.into_iter().map(done).collect()
    }

    pub fn execute(&mut self, change: Mutation) -> MutationReply {
        self.reads.get_mut().clear();
        let (now_ns, session) = (self.now_ns, self.session);
        let (change, next_ino) =
            (Mutation { now_ns, session, ..change }, self.last_allocated.0 + 1);
        let outcome =
            execute_command(self, change.into(), Ino(next_ino)).expect("memory can be read");
        let Outcome { response, written, last_allocated } = outcome;
        self.last_allocated = last_allocated.unwrap_or(self.last_allocated);
        for (key, record) in written {
            assert_eq!(key.ino().partition(), self.partition(), "{key:?}");
            match record {
                Some(record) => self.records.insert(key, record.into()),
                None => self.records.remove(&key),
            };
        }
        response.into()
    }

    pub fn make(&mut self, parent: Ino, name: &str, mode: u32) -> Result<Ino, Errno> {
        self.change(making(parent, name, mode)).map(|reply| Ino(reply.changed[0].ino))
    }

    /// Takes the next reserved block number, as a mount does.
    pub fn next_block(&mut self) -> u64 {
        self.blocks.next().unwrap_or_else(|| {
            let reply = self.change(Kind::ReserveBlocks(ReserveBlocks::default()));
            let first = reply.expect("reserve").first_block;
            self.blocks = first + 1..first + 64;
            first
        })
    }

    pub fn look_up(&self, directory: Ino, name: &str) -> Result<Ino, Errno> {
        refusal(look_up(self, directory, name.as_bytes()))
    }

    /// The directory at a path, as a kernel resolves it.
    pub fn resolve(&self, path: &[&str]) -> Result<Ino, Errno> {
        path.iter().try_fold(Ino::ROOT, |at, name| {
            let found = self.look_up(at, name)?;
            match refusal(attributes(self, found))?.mode & libc::S_IFMT {
                libc::S_IFDIR => Ok(found),
                // All symbolic links in these tests dangle.
                libc::S_IFLNK => Err(Errno::ENOENT),
                _ => Err(Errno::ENOTDIR),
            }
        })
    }
}

/// A mutation that creates a file, a directory or a dangling symbolic link.
pub fn making(parent: Ino, name: &str, mode: u32) -> Kind {
    let name = Bytes::copy_from_slice(name.as_bytes());
    let is_link = mode & libc::S_IFMT == libc::S_IFLNK;
    let target = Bytes::from_static(if is_link { b"nowhere" } else { b"" });
    Kind::Make(MakeFile {
        parent: parent.0,
        name,
        mode,
        target,
        is_extended: true,
        ..MakeFile::default()
    })
}

pub fn done(reply: MutationReply) -> Result<MutationReply, Errno> {
    if reply.errno == 0 { Ok(reply) } else { Err(Errno(reply.errno as i32)) }
}

pub fn refusal<T>(result: Result<T, Abort>) -> Result<T, Errno> {
    result.map_err(|stop| match stop {
        Abort::Refused(errno) => errno,
        error => panic!("{error}"),
    })
}
