//! Fills a new quota directory. As a clone does, it grows in a staging directory that only root can
//! enter, and gets its name once it is complete.

use std::ops::Range;

use bytes::Bytes;
use curve_api::file::{INLINE_LEN_MAX, mutation};
use curve_api::proto::{
    AllocateFile, FileAttributes, FileName, FileQuota, LinkFile, MakeFile, Origin, RemoveFile,
    RenameFile, SetAttributes, SetQuota, SetXattr, Slice, WriteFile,
};
use curve_client::{MdsClient, VolumeBy};
use curve_types::Ino;

use super::{attach, in_time};
use crate::data_path::DataPath;
use crate::error::{FsError, if_exists};
use crate::metadata::clone::RESTORED as TOP;
use crate::metadata::{MetadataClient, clone, quota, tree};
use crate::request::Request;

/// Leaves room for a suffix within the 255 bytes of a name.
const KEPT_STEM_LEN_MAX: usize = 200;
const PRIVATE: u32 = 0o700;
const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

pub struct TreeWriter {
    client: MetadataClient,
    data: DataPath,
    /// The path of the new directory's parent, without a final slash.
    ancestors: String,
    name: String,
}

/// The new directory as a whole.
impl TreeWriter {
    /// Fences an earlier writer or clone of the same path, which starts at the root. Fails with
    /// `EINVAL` unless the path ends with a name.
    pub async fn attach(mds: &MdsClient, by: VolumeBy, path: &str) -> Result<Self, FsError> {
        let mut names = Vec::from_iter(path.split('/').filter(|name| !name.is_empty()));
        let name = names.pop().filter(|name| !matches!(*name, "." | ".."));
        let name = name.ok_or(FsError::Refused(libc::EINVAL))?.to_owned();
        let ancestors = String::from_iter(names.iter().flat_map(|name| ["/", *name]));
        let client = attach(mds, by, &clone::node_name(&format!("{ancestors}/{name}"))).await?;
        let data = DataPath::new(client.session().clone(), client.blocks().clone());
        Ok(Self { client, data, ancestors, name })
    }

    pub async fn detach(&self) {
        self.client.detach().await;
    }

    /// The path of the new directory, and the session that fills it.
    pub fn origin(&self) -> Origin {
        let session = self.client.session().files.session().id.0;
        Origin { path: format!("{}/{}", self.ancestors, self.name), session, ..Origin::default() }
    }

    /// Where the files are until [`Self::commit`].
    pub fn staging_path(&self) -> String {
        format!("{}/{}{}/{TOP}", self.ancestors, clone::STAGING_PREFIX, self.name)
    }

    /// `None` if nothing has the path, and otherwise its own quota, if it has one.
    pub async fn existing(&self) -> Result<Option<Option<FileQuota>>, FsError> {
        let parent = self.client.directory(&self.ancestors).await?;
        match if_exists(self.client.look_up(parent, self.name.clone().into()).await)? {
            Some(found) if found.has_quota => Ok(Some(self.client.quota(Ino(found.ino)).await?)),
            found => Ok(found.map(|_| None)),
        }
    }

    /// The directory at the path, for changes in place.
    pub async fn top(&self) -> Result<Ino, FsError> {
        self.client.directory(&format!("{}/{}", self.ancestors, self.name)).await
    }

    /// Removes the staging directory with all its files.
    pub async fn discard(&self) -> Result<(), FsError> {
        self.client.discard_clone(&format!("{}/{}", self.ancestors, self.name)).await
    }

    async fn staging(&self) -> Result<(Ino, Ino), FsError> {
        let parent = self.client.directory(&self.ancestors).await?;
        let name = format!("{}{}", clone::STAGING_PREFIX, self.name);
        Ok((parent, clone::make_staging(self.client.session(), parent, name.into()).await?))
    }

    /// Discards an earlier attempt, and returns an empty directory with these limits.
    pub async fn begin(&self, bytes_max: u64, inodes_max: u64) -> Result<Ino, FsError> {
        self.discard().await?;
        let (_, Ino(parent)) = self.staging().await?;
        let mode = libc::S_IFDIR | PRIVATE;
        let make = MakeFile { parent, name: TOP.into(), mode, ..MakeFile::default() };
        let Ino(ino) = self.make(make).await?;
        // It may have inherited ACLs and set-group-ID, which all its files would inherit in turn.
        for name in ACLS {
            self.remove_xattr(FileName { ino, name: name.into() }).await?;
        }
        let permissions = Some(PRIVATE);
        self.set_attributes(SetAttributes { ino, permissions, ..SetAttributes::default() }).await?;
        self.client.set_quota(SetQuota { ino, bytes_max, inodes_max }).await?;
        Ok(Ino(ino))
    }

    /// Gives the directory its name, which must be free. Call [`Self::discard`] afterwards.
    pub async fn commit(&self) -> Result<(), FsError> {
        self.move_out(&self.name).await.map(drop)
    }

    /// Like [`Self::commit`], in place of an existing directory, which is deleted with the staging
    /// directory. Mounts that still use it lose their writes.
    pub async fn commit_and_delete_old(&self) -> Result<(), FsError> {
        let (parent, staging) = self.staging().await?;
        self.exchange(staging, TOP, parent).await
    }

    /// Like [`Self::commit`], in place of an existing directory. Mounts may still write to that, so
    /// it is kept under another name, unless it is empty. Returns its path if it is kept.
    pub async fn commit_and_keep_old(&self) -> Result<Option<String>, FsError> {
        let time = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S%.3f");
        let stem = &self.name[..self.name.floor_char_boundary(KEPT_STEM_LEN_MAX)];
        // A process that is killed here leaves this name, which claims to be neither directory. The old
        // one must never be in the staging directory, because that is deleted.
        let (swap, kept) = (format!("{stem}.swapping-{time}"), format!("{stem}.replaced-{time}"));
        let parent = self.move_out(&swap).await?;
        let exchanged = self.exchange(parent, &swap, parent).await;
        if let Err(FsError::Refused(_)) = exchanged {
            let (_, staging) = self.staging().await?;
            self.rename((parent, &swap), (staging, TOP)).await?;
        }
        exchanged?;
        let old = RemoveFile { parent: parent.0, name: swap.clone().into() };
        if self.remove_directory(old).await.is_ok() {
            return Ok(None);
        }
        let renamed = self.rename((parent, &swap), (parent, &kept)).await;
        Ok(Some(format!("{}/{}", self.ancestors, if renamed.is_ok() { kept } else { swap })))
    }

    /// Moves the new directory beside the staging directory. Returns their parent.
    async fn move_out(&self, name: &str) -> Result<Ino, FsError> {
        let (parent, staging) = self.staging().await?;
        self.rename((staging, TOP), (parent, name)).await.map(|()| parent)
    }

    /// Fails if the new name exists.
    async fn rename(&self, from: (Ino, &str), to: (Ino, &str)) -> Result<(), FsError> {
        let ((parent, name), (new_parent, new_name)) = (from, to);
        let rename = RenameFile {
            parent: parent.0,
            name: name.to_owned().into(),
            new_parent: new_parent.0,
            new_name: new_name.to_owned().into(),
            no_replace: true,
            ..RenameFile::default()
        };
        self.mutate(parent.0, mutation::Rename(rename)).await
    }

    /// Swaps the entry `name` of the directory `from` with the target.
    async fn exchange(&self, from: Ino, name: &str, parent: Ino) -> Result<(), FsError> {
        let rename = RenameFile {
            parent: from.0,
            name: name.to_owned().into(),
            new_parent: parent.0,
            new_name: self.name.clone().into(),
            exchange: true,
            ..RenameFile::default()
        };
        self.mutate(from.0, mutation::Rename(rename)).await
    }
}

/// Its files. Each change is committed when its call returns.
impl TreeWriter {
    async fn mutate<O: mutation::Operation>(&self, ino: u64, operation: O) -> Result<(), FsError> {
        let session = self.client.session();
        session.files.throttle(1, 0).await;
        session.mutate(Request::INTERNAL, Ino(ino), operation).await.map(drop)
    }

    pub async fn make(&self, args: MakeFile) -> Result<Ino, FsError> {
        let session = self.client.session();
        session.files.throttle(1, 0).await;
        let args = MakeFile { is_extended: true, ..args };
        Ok(Ino(tree::create(session, Request::INTERNAL, args).await?.ino))
    }

    pub async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError> {
        self.client.look_up(parent, name).await
    }

    pub async fn remove_directory(&self, args: RemoveFile) -> Result<(), FsError> {
        self.mutate(args.parent, mutation::Rmdir(args)).await
    }

    pub async fn remove_xattr(&self, args: FileName) -> Result<(), FsError> {
        self.mutate(args.ino, mutation::RemoveXattr(args)).await
    }

    /// Turns at most 1 GiB of a file into a hole.
    pub async fn punch(&self, Ino(ino): Ino, range: Range<u64>) -> Result<(), FsError> {
        let (at, len) = (range.start, range.end - range.start);
        let clear = AllocateFile { ino, at, len, keep_size: true, clear: true };
        self.mutate(ino, mutation::Allocate(clear)).await
    }

    pub async fn link(&self, args: LinkFile) -> Result<(), FsError> {
        self.mutate(args.new_parent, mutation::Link(args)).await
    }

    pub async fn unlink(&self, args: RemoveFile) -> Result<(), FsError> {
        self.mutate(args.parent, mutation::Unlink(args)).await
    }

    pub async fn set_xattr(&self, args: SetXattr) -> Result<(), FsError> {
        self.mutate(args.ino, mutation::SetXattr(args)).await
    }

    pub async fn set_attributes(&self, args: SetAttributes) -> Result<(), FsError> {
        self.mutate(args.ino, mutation::SetAttributes(args)).await
    }

    /// Gives an empty directory a quota, or changes its limits, but not to less than its usage.
    pub async fn set_quota(&self, limits: SetQuota) -> Result<(), FsError> {
        quota::limit_copy(self.client.session(), limits).await
    }

    /// For the new directory, whose flags would prevent [`Self::commit`].
    pub async fn set_flags(&self, ino: Ino, flags: u32) -> Result<(), FsError> {
        clone::set_flags(self.client.session(), ino, flags).await
    }

    /// Writes the data of one 4 MiB part, given as ascending offsets with their bytes. The gaps
    /// remain holes.
    pub async fn write(&self, ino: Ino, pieces: Vec<(u64, Bytes)>) -> Result<(), FsError> {
        let session = self.client.session();
        let data = Vec::from_iter(pieces.iter().map(|(_, data)| &data[..])).concat();
        let data = Bytes::from(data);
        session.files.throttle(0, data.len() as u64).await;
        let cache = session.cache(ino);
        // Only the renewals of a lease tell whether the partition has room for inline data.
        cache.lease();
        let is_inline = data.len() <= INLINE_LEN_MAX
            && !session.placement.has_format_0()
            && cache.accepts_inline();
        let mut slices = block_slices(&pieces);
        if is_inline {
            for slice in &mut slices {
                let bytes = data.slice(slice.source_range());
                *slice = self.data.encryption().inline_slice(slice.at, bytes).await?;
            }
        } else {
            let (request, partition) = (Request::INTERNAL, ino.partition());
            let upload = self.data.upload_until_done(request, partition, (0, data), || false);
            let block = in_time(upload).await?.block;
            slices.iter_mut().for_each(|slice| slice.block = block);
        }
        let write = mutation::Write(WriteFile { ino: ino.0, slices, ..WriteFile::default() });
        session.mutate(Request::INTERNAL, ino, write).await.map(drop)
    }
}

/// The slices of pieces that follow each other in one block. Adjacent pieces share a slice.
fn block_slices(pieces: &[(u64, Bytes)]) -> Vec<Slice> {
    let (mut slices, mut offset) = (Vec::<Slice>::new(), 0);
    for (at, data) in pieces {
        let len = data.len() as u32;
        match slices.last_mut() {
            Some(last) if last.end() == *at => last.len += len,
            _ => slices.push(Slice { at: *at, len, offset, ..Slice::default() }),
        }
        offset += len;
    }
    slices
}
