//! A file system in memory, with the rules of the metaservers that a restore must work around.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use curve_api::proto::{DirectoryEntry, FileAttributes, MakeFile, SetQuota, Slice};
use curve_fs::FsError;
use curve_types::Ino;
use parking_lot::Mutex;

use crate::files::format::PART_LEN;
use crate::files::{Change, Source, Target};
use crate::format::{sha256, short_hash};

pub const TOP: u64 = 1;
/// Entries per reply. Small, so that most directories take several.
const PAGE: usize = 7;

#[derive(Clone, Default)]
pub struct Inode {
    pub attributes: FileAttributes,
    pub target: Bytes,
    /// Of bytes and inodes, if `attributes` has a quota.
    pub limits: (u64, u64),
    pub xattrs: BTreeMap<Bytes, Bytes>,
    /// By cookie.
    pub entries: BTreeMap<u64, (Bytes, u64)>,
    /// Sorted. They carry their data, as if it were inline.
    pub slices: Vec<Slice>,
}

#[derive(Clone)]
pub struct Files {
    pub inodes: BTreeMap<u64, Inode>,
    clock: i64,
}

fn cookie(name: &[u8]) -> u64 {
    short_hash(&name.escape_ascii().to_string()) >> 1
}

impl Files {
    pub fn new() -> Self {
        let attributes = FileAttributes { ino: TOP, mode: libc::S_IFDIR, ..Default::default() };
        Self { inodes: [(TOP, Inode { attributes, ..Inode::default() })].into(), clock: 0 }
    }

    /// An inode that is about to change.
    pub fn touch(&mut self, ino: u64) -> &mut Inode {
        self.clock += 1;
        let inode = self.inodes.get_mut(&ino).expect("an inode");
        assert_eq!(inode.attributes.flags, 0, "inode {ino} is immutable");
        inode.attributes.changed_ns = self.clock;
        inode
    }

    fn modify(&mut self, ino: u64) -> &mut Inode {
        let inode = self.touch(ino);
        inode.attributes.modified_ns = inode.attributes.changed_ns;
        inode
    }

    pub fn make(&mut self, parent: u64, name: impl AsRef<[u8]>, mode: u32) -> u64 {
        let ino = self.inodes.last_key_value().map_or(0, |(last, _)| last + 1);
        let attributes = FileAttributes { ino, mode, accessed_ns: 7, ..Default::default() };
        self.inodes.insert(ino, Inode { attributes, ..Inode::default() });
        self.link(parent, name, ino);
        ino
    }

    pub fn file(&mut self, parent: u64, name: impl AsRef<[u8]>, data: &[u8]) -> u64 {
        let ino = self.make(parent, name, libc::S_IFREG | 0o644);
        self.write(ino, 0, data);
        ino
    }

    pub fn link(&mut self, parent: u64, name: impl AsRef<[u8]>, ino: u64) {
        let name = Bytes::copy_from_slice(name.as_ref());
        assert!(self.modify(parent).entries.insert(cookie(&name), (name, ino)).is_none());
        self.touch(ino).attributes.links += 1;
    }

    pub fn unlink(&mut self, parent: u64, name: impl AsRef<[u8]>) -> u64 {
        let (_, ino) = self.modify(parent).entries.remove(&cookie(name.as_ref())).expect("a name");
        self.touch(ino).attributes.links -= 1;
        ino
    }

    pub fn punch(&mut self, ino: u64, hole: Range<u64>) -> &mut Inode {
        let (inode, sides) = (self.modify(ino), [0..hole.start, hole.end..u64::MAX]);
        let rest = inode.slices.iter().flat_map(|old| sides.clone().map(|side| old.clip(side)));
        inode.slices = rest.flatten().collect();
        inode
    }

    pub fn truncate(&mut self, ino: u64, size: u64) {
        self.punch(ino, size..u64::MAX).attributes.size = size;
    }

    pub fn write(&mut self, ino: u64, at: u64, data: &[u8]) {
        let new = Slice::inline(at, Bytes::copy_from_slice(data));
        let inode = self.punch(ino, at..new.end());
        let parts = at / PART_LEN..new.end().div_ceil(PART_LEN);
        let parts = parts.filter_map(|number| new.clip(number * PART_LEN..(number + 1) * PART_LEN));
        inode.slices.extend(parts);
        inode.slices.sort_by_key(|slice| slice.at);
        inode.attributes.size = inode.attributes.size.max(new.end());
    }

    /// Everything that a restore must keep, by path.
    pub fn describe(&self) -> BTreeMap<String, String> {
        let (mut all, mut first_names) = (BTreeMap::new(), BTreeMap::new());
        let mut open = vec![(String::new(), TOP)];
        while let Some((path, ino)) = open.pop() {
            let Inode { attributes, target, limits, xattrs, entries, slices } = &self.inodes[&ino];
            let attributes = FileAttributes { ino: 0, changed_ns: 0, ..*attributes };
            let extents = slices.chunk_by(|one, next| one.end() == next.at).map(|extent| {
                let data = Vec::from_iter(extent.iter().map(|slice| &slice.data[..])).concat();
                (extent[0].at, sha256(&data))
            });
            let first = first_names.entry(ino).or_insert(path.clone());
            let content = (&*first, attributes, target, limits, xattrs, Vec::from_iter(extents));
            all.insert(path.clone(), format!("{content:?}"));
            let child =
                |(name, ino): &(Bytes, u64)| (format!("{path}/{}", name.escape_ascii()), *ino);
            open.extend(entries.values().map(child));
        }
        all
    }
}

/// The snapshots of a file system. The id of each is its position.
#[derive(Default)]
pub struct Snapshots {
    pub all: Mutex<Vec<Option<Files>>>,
    pub bytes_read: AtomicU64,
    /// Reads fail once that many bytes are read; 0 for never.
    pub fails_at: AtomicU64,
    /// The slices that start with this byte have no intact replica.
    pub lost_byte: Mutex<Option<u8>>,
}

impl Snapshots {
    fn with<T>(&self, id: u64, ino: Ino, get: impl FnOnce(&Inode) -> T) -> Result<T, FsError> {
        let all = self.all.lock();
        let inode = all[id as usize].as_ref().and_then(|files| files.inodes.get(&ino.0));
        inode.map(get).ok_or(FsError::Refused(libc::ESTALE))
    }

    fn attributes_of(&self, id: u64, ino: Ino) -> Result<FileAttributes, FsError> {
        self.with(id, ino, |it| FileAttributes {
            has_xattrs: !it.xattrs.is_empty(),
            ..it.attributes
        })
    }
}

#[async_trait]
impl Source for Snapshots {
    async fn exists(&self, id: u64) -> Result<bool, FsError> {
        Ok(self.all.lock()[id as usize].is_some())
    }

    async fn attributes(&self, id: u64, ino: Ino) -> Result<FileAttributes, FsError> {
        self.attributes_of(id, ino)
    }

    async fn list(
        &self,
        id: u64,
        ino: Ino,
        after: u64,
    ) -> Result<(Vec<DirectoryEntry>, Option<u64>), FsError> {
        let mut entries = self.with(id, ino, |directory| {
            let page = directory.entries.range(after + 1..).take(PAGE);
            Vec::from_iter(page.map(|(cookie, (name, ino))| DirectoryEntry {
                name: name.clone(),
                ino: *ino,
                cookie: *cookie,
                ..Default::default()
            }))
        })?;
        for entry in &mut entries {
            entry.attributes = Some(self.attributes_of(id, Ino(entry.ino))?);
        }
        let next = entries.get(PAGE - 1).map(|last| last.cookie);
        Ok((entries, next))
    }

    async fn limits(&self, id: u64, ino: Ino) -> Result<SetQuota, FsError> {
        let (bytes_max, inodes_max) = self.with(id, ino, |inode| inode.limits)?;
        Ok(SetQuota { ino: ino.0, bytes_max, inodes_max })
    }

    async fn target(&self, id: u64, ino: Ino) -> Result<Bytes, FsError> {
        self.with(id, ino, |inode| inode.target.clone())
    }

    async fn xattrs(&self, id: u64, ino: Ino) -> Result<Vec<(Bytes, Bytes)>, FsError> {
        self.with(id, ino, |inode| inode.xattrs.clone().into_iter().collect())
    }

    /// Replies with at most two parts.
    async fn slices(&self, id: u64, ino: Ino, of: Range<u64>) -> Result<Vec<Slice>, FsError> {
        self.with(id, ino, |inode| {
            let parts = inode.slices.chunk_by(|one, next| one.at / PART_LEN == next.at / PART_LEN);
            let within = parts.filter(|part| of.contains(&(part[0].at / PART_LEN * PART_LEN)));
            within.take(2).flatten().cloned().collect()
        })
    }

    async fn read(&self, slice: &Slice) -> Result<Bytes, FsError> {
        if slice.data.first().copied() == *self.lost_byte.lock() {
            return Err(curve_client::BlockError::Damaged.into());
        }
        let before = self.bytes_read.fetch_add(slice.len.into(), Ordering::Relaxed);
        match self.fails_at.load(Ordering::Relaxed) {
            limit @ 1.. if before >= limit => Err(FsError::Refused(libc::EIO)),
            _ => Ok(slice.data.clone()),
        }
    }
}

/// Requests yield a varying number of times, so that they complete out of order.
async fn delay(seed: u64) {
    for _ in 0..seed * 7 % 5 {
        tokio::task::yield_now().await;
    }
}

#[async_trait]
impl Target for Mutex<Files> {
    async fn make(&self, args: MakeFile) -> Result<Ino, FsError> {
        delay(cookie(&args.name) % 64).await;
        let mut files = self.lock();
        assert!(files.inodes[&args.parent].xattrs.is_empty(), "a default ACL would be inherited");
        let ino = files.make(args.parent, args.name, args.mode);
        let inode = files.touch(ino);
        (inode.attributes.device, inode.target) = (args.device, args.target);
        Ok(Ino(ino))
    }

    async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError> {
        delay(cookie(&name) % 64).await;
        let files = self.lock();
        let entry = files.inodes[&parent.0].entries.get(&cookie(&name));
        entry.map(|(_, ino)| files.inodes[ino].attributes).ok_or(FsError::Refused(libc::ENOENT))
    }

    async fn write(&self, Ino(ino): Ino, pieces: Vec<(u64, Bytes)>) -> Result<(), FsError> {
        delay(ino + pieces[0].0 / PART_LEN).await;
        assert!(pieces.iter().all(|(at, _)| at / PART_LEN == pieces[0].0 / PART_LEN));
        pieces.iter().for_each(|(at, data)| self.lock().write(ino, *at, data));
        Ok(())
    }

    async fn change(&self, change: Change) -> Result<(), FsError> {
        delay(if matches!(change, Change::Link(_)) { 2 } else { 0 }).await;
        let mut files = self.lock();
        match change {
            Change::Link(args) => files.link(args.new_parent, args.new_name, args.ino),
            Change::Unlink(args) => _ = files.unlink(args.parent, args.name),
            Change::Rmdir(args) => {
                let ino = files.unlink(args.parent, args.name);
                assert!(files.inodes[&ino].entries.is_empty(), "it is not empty");
            }
            Change::Punch(Ino(ino), range) => _ = files.punch(ino, range),
            Change::RemoveXattr(args) => {
                files.touch(args.ino).xattrs.remove(&args.name).expect("an xattr");
            }
            Change::Quota(args) => {
                let inode = files.inodes.get_mut(&args.ino).expect("an inode");
                assert!(inode.attributes.has_quota || inode.entries.is_empty(), "it is not empty");
                (inode.attributes.has_quota, inode.limits) =
                    (true, (args.bytes_max, args.inodes_max));
            }
            Change::Xattr(args) => _ = files.touch(args.ino).xattrs.insert(args.name, args.value),
            Change::Attributes(args) => {
                if args.flags == Some(0) {
                    files.inodes.get_mut(&args.ino).expect("an inode").attributes.flags = 0;
                }
                if let Some(size) = args.size {
                    files.truncate(args.ino, size);
                }
                let own = &mut files.touch(args.ino).attributes;
                own.mode = args.permissions.map_or(own.mode, |bits| own.mode & libc::S_IFMT | bits);
                own.uid = args.uid.unwrap_or(own.uid);
                own.gid = args.gid.unwrap_or(own.gid);
                own.accessed_ns = args.accessed_ns.unwrap_or(own.accessed_ns);
                own.modified_ns = args.modified_ns.unwrap_or(own.modified_ns);
                own.flags = args.flags.unwrap_or(own.flags);
            }
        }
        Ok(())
    }
}
