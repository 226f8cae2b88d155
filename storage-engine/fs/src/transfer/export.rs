//! Writes the files of a snapshot to a bucket as plain objects.
//!
//! Each object carries the version of its file as user metadata, so the bucket itself says what is
//! up to date, also after a crash or a change by someone else. `journal` knows the multipart
//! uploads that can be resumed.

mod journal;
mod upload;

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::{export_name, query};
use curve_api::proto::{self, FileAttributes, FileSnapshot, Import};
use curve_bucket::{BucketError, Destination, Listed, Listing, Mark, Prefix};
use curve_client::{MdsClient, VolumeBy};
use curve_types::{ByteSize, Ino};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use thiserror::Error;

use self::journal::Journal;
use self::upload::Uploader;
use super::SnapshotReader;
use crate::error::FsError;
use crate::inode::{is_directory, is_regular};
use crate::metadata::snapshots::SnapshotError;

/// How long the first request is retried. A failure then is more likely a typo than an outage.
const FIRST_CONTACT: Duration = Duration::from_secs(5);
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// Files in progress. Small ones are bound by the server's latency.
const CONCURRENCY: usize = 64;
/// The skipped and the failed files that the result names.
const SHOWN_MAX: usize = 20;
/// As in S3.
const KEY_LEN_MAX: usize = 1024;

pub struct ExportRequest<'a> {
    pub file_system: VolumeBy,
    /// An existing snapshot. Without one, the export takes its own.
    pub snapshot: Option<&'a str>,
    /// The directory, from the top of that snapshot or else from the root.
    pub path: &'a str,
    pub bucket: &'a proto::Bucket,
    /// Deletes the objects of files that are gone.
    pub deletes: bool,
    /// Allows an encrypted file system.
    pub decrypts: bool,
}

/// What an export has done so far.
#[derive(Clone, Default, Debug)]
pub struct Exported {
    pub files: u64,
    pub bytes: u64,
    pub uploaded_files: u64,
    pub uploaded_bytes: u64,
    pub deleted: u64,
    /// Objects without a file that were not deleted, because something else has written them.
    pub foreign: u64,
    /// Files that cannot be objects, and the first of them with the reason.
    pub skipped: u64,
    pub first_skipped: Vec<String>,
    /// The same for files whose data cannot be read.
    pub failed: u64,
    pub first_failed: Vec<String>,
}

impl fmt::Display for Exported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { files, uploaded_files, deleted, .. } = self;
        let [bytes, uploaded] = [self.bytes, self.uploaded_bytes].map(ByteSize);
        write!(
            f,
            "{files} files, {bytes}; uploaded {uploaded_files} ({uploaded}), deleted {deleted}"
        )?;
        let others = [
            (self.foreign, "other objects kept"),
            (self.failed, "failed"),
            (self.skipped, "skipped"),
        ];
        others
            .iter()
            .filter(|it| it.0 > 0)
            .try_for_each(|(count, what)| write!(f, "; {count} {what}"))
    }
}

#[derive(Debug, Error)]
pub enum ExportError {
    #[error(
        "the file system is encrypted, but the objects would not be: allow that with `decrypt`"
    )]
    Encrypted,
    #[error(
        "{destination} overlaps {imported}, which the files from {path:?} read: choose another prefix"
    )]
    IntoImport { destination: String, imported: String, path: String },
    #[error("the export was interrupted: repeat it to resume")]
    Interrupted,
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Failed(#[from] FsError),
}

/// Too short to resist an attacker, who could write the objects anyway.
fn hash(parts: &[&[u8]]) -> u64 {
    let add = |all: Sha256, part: &&[u8]| {
        all.chain_update((part.len() as u64).to_le_bytes()).chain_update(part)
    };
    let digest = parts.iter().fold(Sha256::new(), add).finalize();
    digest.iter().take(size_of::<u64>()).fold(0, |all, byte| all << 8 | u64::from(*byte))
}

fn check(info: &proto::FileSystem, request: &ExportRequest<'_>) -> Result<(), ExportError> {
    if !info.master_key.is_empty() && !request.decrypts {
        return Err(ExportError::Encrypted);
    }
    let destination = request.bucket.location();
    for Import { path, bucket, .. } in info.policy.iter().flat_map(|policy| &policy.imports) {
        let imported = bucket.as_ref().map(proto::Bucket::location).unwrap_or_default();
        if destination.starts_with(&imported) || imported.starts_with(&destination) {
            return Err(ExportError::IntoImport { destination, imported, path: path.clone() });
        }
    }
    Ok(())
}

/// Exports a directory, unless `cancel` resolves first. It fences the same export if that is still
/// running. Files that cannot be read are counted in the result.
pub async fn export(
    mds: &MdsClient,
    request: ExportRequest<'_>,
    progress: &Mutex<Exported>,
    cancel: impl Future<Output = ()>,
) -> Result<(), ExportError> {
    let info = mds.get_file_system(request.file_system.clone()).await.map_err(FsError::from)?;
    check(&info, &request)?;
    Prefix::open(request.bucket, FIRST_CONTACT, Arc::default())?.first(Bytes::new()).await?;
    let destination = &Destination(Prefix::open(request.bucket, RETRY_TIMEOUT, Arc::default())?);
    let ends = [Import::normal_path(request.path), request.bucket.location()];
    let name = &export_name(hash(&ends.each_ref().map(String::as_bytes)));
    let reader = &SnapshotReader::attach_as(mds, request.file_system.clone(), name).await?;
    let work = async {
        // One that a killed export has left would lack the latest changes.
        reader.client().delete_snapshot(name).await?;
        let (snapshot, path) = find_snapshot(reader, &request, name).await?;
        let top = directory_in(reader, &snapshot, &path).await?;
        let source = Import::normal_path(&format!("{}/{path}", snapshot.path));
        let export = hash(&[
            info.name.as_bytes(),
            source.as_bytes(),
            request.bucket.prefix.trim_matches('/').as_bytes(),
        ]);
        let journal = &Journal::open(reader.client(), name).await?;
        let uploader = Uploader::new(reader, &snapshot, destination, journal, progress);
        let (export, unmatched) = (format!("{export:016x}"), Mutex::default());
        let run = Run {
            reader,
            snapshot: snapshot.id,
            file_system: &info.id,
            export,
            destination,
            uploader,
            unmatched,
            progress,
        };
        run.write(top, request.deletes).await
    };
    let done = tokio::select! {
        done = Box::pin(work) => done,
        () = cancel => Err(ExportError::Interrupted),
    };
    let deleted = reader.client().delete_snapshot(name).await;
    // Otherwise the silent session makes a metaserver delete it.
    if deleted.is_ok() {
        reader.client().detach().await;
    }
    done.and(deleted.map(drop).map_err(Into::into))
}

/// The snapshot to read, and the path of the directory in it. A new one is of the nearest directory
/// with a quota.
async fn find_snapshot(
    reader: &SnapshotReader,
    request: &ExportRequest<'_>,
    own_name: &str,
) -> Result<(FileSnapshot, String), SnapshotError> {
    let (client, path) = (reader.client(), Import::normal_path(request.path));
    if let Some(name) = request.snapshot {
        let found = client.snapshot(name).await?;
        return Ok((found.ok_or_else(|| SnapshotError::Missing(name.to_owned()))?, path));
    }
    let mut top = &path[..];
    loop {
        match client.create_snapshot(own_name, top, "").await {
            Err(SnapshotError::NoQuota(_)) => top = top.rsplit_once('/').unwrap_or_default().0,
            taken => return Ok((taken?, path[top.len()..].to_owned())),
        }
    }
}

async fn directory_in(
    reader: &SnapshotReader,
    snapshot: &FileSnapshot,
    path: &str,
) -> Result<Ino, SnapshotError> {
    let (mut at, missing) =
        (Ino(snapshot.directory), || SnapshotError::NoDirectory(path.to_owned()));
    for name in path.split('/').filter(|name| !name.is_empty()) {
        at = match reader.query(snapshot.id, at, query::LookUp(at, name.to_owned().into())).await {
            Err(error) if error.is_missing() => return Err(missing()),
            found => found?.ino,
        };
    }
    if is_directory(reader.attributes(snapshot.id, at).await?.mode) {
        Ok(at)
    } else {
        Err(missing())
    }
}

struct Run<'a> {
    reader: &'a SnapshotReader,
    snapshot: u64,
    file_system: &'a [u8],
    /// Marks the objects that an export of this directory to this prefix may delete.
    export: String,
    destination: &'a Destination,
    uploader: Uploader<'a>,
    /// The hashes of the keys of the objects that no file has matched so far.
    unmatched: Mutex<HashSet<u64>>,
    progress: &'a Mutex<Exported>,
}

fn note(count: &mut u64, first: &mut Vec<String>, key: &[u8], reason: &dyn fmt::Display) {
    *count += 1;
    if first.len() < SHOWN_MAX {
        first.push(format!("{:?}: {reason}", String::from_utf8_lossy(key)));
    }
}

impl Run<'_> {
    async fn write(&self, top: Ino, deletes: bool) -> Result<(), ExportError> {
        let mut objects = self.objects();
        while let Some(Listed { key, .. }) = objects.try_next().await? {
            self.unmatched.lock().insert(hash(&[&key]));
        }
        let files = self.files(top).err_into();
        files
            .try_for_each_concurrent(CONCURRENCY, |(key, file)| Box::pin(self.file(key, file)))
            .await?;
        self.uploader.finish().await?;
        if deletes && !self.unmatched.lock().is_empty() {
            self.objects()
                .try_for_each_concurrent(CONCURRENCY, |it| self.delete_if_gone(it))
                .await?;
        }
        Ok(())
    }

    fn objects(&self) -> BoxStream<'_, Result<Listed, BucketError>> {
        let pages = self.destination.0.list(Listing::default());
        pages.map_ok(|page| stream::iter(page.objects).map(Ok)).try_flatten().boxed()
    }

    /// Everything but directories, each with its key. Depth first, so that few directories wait.
    fn files(&self, top: Ino) -> BoxStream<'_, Result<(Bytes, FileAttributes), FsError>> {
        let page = move |mut waiting: Vec<(Bytes, Ino, u64)>| async move {
            let Some((key, ino, cookie)) = waiting.pop() else { return Ok::<_, FsError>(None) };
            let (entries, next) = self.reader.list(self.snapshot, ino, cookie).await?;
            waiting.extend(next.map(|next| (key.clone(), ino, next)));
            let mut files = Vec::new();
            for entry in
                entries.into_iter().filter(|it| ino != Ino::ROOT || it.name != journal::DIRECTORY)
            {
                match is_directory(entry.mode) {
                    true => waiting.push((
                        [&key, &entry.name, &b"/"[..]].concat().into(),
                        Ino(entry.ino),
                        0,
                    )),
                    false => files.push(Ok((
                        [&key[..], &entry.name].concat().into(),
                        entry.attributes.unwrap_or_default(),
                    ))),
                }
            }
            Ok(Some((stream::iter(files), waiting)))
        };
        stream::try_unfold(vec![(Bytes::new(), top, 0)], page).try_flatten().boxed()
    }

    fn why_skipped(&self, key: &[u8], file: &FileAttributes) -> Option<&'static str> {
        match () {
            () if !is_regular(file.mode) => Some("it is not a regular file"),
            () if str::from_utf8(key).is_err() => Some("its path is not UTF-8"),
            () if self.destination.0.full_key(key).len() > KEY_LEN_MAX => {
                Some("its key would exceed 1,024 bytes")
            }
            () => None,
        }
    }

    async fn file(&self, key: Bytes, file: FileAttributes) -> Result<(), ExportError> {
        if let Some(reason) = self.why_skipped(&key, &file) {
            let Exported { skipped, first_skipped, .. } = &mut *self.progress.lock();
            note(skipped, first_skipped, &key, &reason);
            return Ok(());
        }
        // Every change of a file changes its ctime.
        let state = [file.ino, file.changed_ns as u64, file.size].map(u64::to_le_bytes).concat();
        let version = hash(&[self.file_system, &state]);
        let mark = Mark { export: self.export.clone(), version: format!("{version:016x}") };
        let stored = self.store(&key, &file, &mark).await;
        let mut progress = self.progress.lock();
        match stored {
            Err(ExportError::Failed(error)) if error.is_unreadable_data() => {
                let Exported { failed, first_failed, .. } = &mut *progress;
                note(failed, first_failed, &key, &error);
            }
            stored => {
                stored?;
                progress.files += 1;
                progress.bytes += file.size;
            }
        }
        Ok(())
    }

    /// Uploads a file unless its object is up to date.
    async fn store(
        &self,
        key: &Bytes,
        file: &FileAttributes,
        mark: &Mark,
    ) -> Result<(), ExportError> {
        let is_listed = self.unmatched.lock().remove(&hash(&[key]));
        if !is_listed || self.destination.head(key).await?.as_ref() != Some(mark) {
            self.uploader.upload(key, file, mark).await?;
            self.progress.lock().uploaded_files += 1;
        }
        Ok(())
    }

    async fn delete_if_gone(&self, Listed { key, .. }: Listed) -> Result<(), BucketError> {
        if !self.unmatched.lock().contains(&hash(&[&key])) {
            return Ok(());
        }
        if Prefix::can_address(&key)
            && self.destination.head(&key).await?.is_some_and(|it| it.export == self.export)
        {
            self.destination.delete(&key).await?;
            self.progress.lock().deleted += 1;
        } else {
            self.progress.lock().foreign += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    /// Another value would disown the objects of all earlier exports.
    #[test]
    fn the_mark_of_an_export_is_stable() {
        assert_eq!(super::hash(&[b"data", b"/runs", b"out"]), 0x1e86_bc6f_4dde_5c08);
    }
}
