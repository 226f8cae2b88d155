//! What the exports to one prefix remember, in a file that only root can read.
//!
//! Its data is a list of hashes, each of the fact that an object with some key and ETag has some
//! version of a file. Such a fact never becomes false, so a torn or stale list is safe. Its extended
//! attributes are the unfinished multipart uploads. An export without a journal only takes longer, so
//! failures to write one are logged. See `bucket/FORMAT.md`.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::{mutation, query};
use curve_wire::proto::{FileName, MakeFile, SetAttributes, SetXattr, WriteFile};
use futures::TryStreamExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::OnceCell;

use super::hash;
use crate::blocks::BLOCK_LEN_MAX;
use crate::data_path::DataPath;
use crate::error::{FsError, if_exists};
use crate::inode::is_regular;
use crate::metadata::{MetadataClient, clone, tree};
use crate::request::Request;

/// In the root of the file system.
pub const DIRECTORY: &str = ".curve-exports";
const UPLOAD_PREFIX: &str = "user.upload.1.";
/// For fewer objects, asking the bucket about each takes a few round trips.
const FACTS_MIN: usize = 256;

/// An unfinished multipart upload, with the mark that its object will have.
#[derive(Clone, Message)]
pub struct Upload {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(string, tag = "2")]
    pub export: String,
    #[prost(string, tag = "3")]
    pub version: String,
    #[prost(string, tag = "4")]
    pub id: String,
}

impl Upload {
    fn xattr_name(&self) -> Bytes {
        format!("{UPLOAD_PREFIX}{:016x}", hash(&[&self.key])).into()
    }
}

pub struct Journal<'a> {
    client: &'a MetadataClient,
    name: Bytes,
    /// The file is created when it is first written.
    ino: OnceCell<Ino>,
    old_facts: HashSet<u64>,
    facts: Mutex<Vec<u64>>,
    /// Those of earlier exports, by key.
    uploads: Mutex<HashMap<Bytes, Upload>>,
}

impl<'a> Journal<'a> {
    pub async fn open(client: &'a MetadataClient, name: &str) -> Result<Self, FsError> {
        let (ino, old_facts, facts, uploads) = Default::default();
        let mut journal =
            Self { client, name: name.to_owned().into(), ino, old_facts, facts, uploads };
        match journal.load().await {
            Err(error) if error.is_missing() || error.is_unreadable_data() => {}
            loaded => loaded?,
        }
        Ok(journal)
    }

    fn data_path(&self) -> DataPath {
        DataPath::new(self.client.session().clone(), self.client.blocks().clone())
    }

    async fn load(&mut self) -> Result<(), FsError> {
        let directory = self.client.look_up(Ino::ROOT, DIRECTORY.into()).await?;
        let file = self.client.look_up(Ino(directory.ino), self.name.clone()).await?;
        // Another user could make an export skip files.
        if !clone::is_private(&directory) || !is_regular(file.mode) {
            return Ok(());
        }
        let (session, ino) = (self.client.session(), Ino(file.ino));
        let names = session.query(Request::INTERNAL, ino, query::XattrNames(ino)).await?;
        for name in names.into_iter().filter(|name| name.starts_with(UPLOAD_PREFIX.as_bytes())) {
            let value = session.query(Request::INTERNAL, ino, query::Xattr(ino, name)).await?;
            self.uploads.get_mut().extend(Upload::decode(value).map(|it| (it.key.clone(), it)));
        }
        let data = self.data_path();
        let slices = data.slice_pages(ino).try_concat().await?;
        let list = data.fetch(&slices, 0, file.size).await?;
        self.old_facts = list.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        Ok(())
    }

    async fn file(&self) -> Result<Ino, FsError> {
        let create = || async {
            let (session, name) = (self.client.session(), self.name.clone());
            let parent = clone::make_staging(session, Ino::ROOT, DIRECTORY.into()).await?;
            if let Some(found) = if_exists(self.client.look_up(parent, name.clone()).await)? {
                return Ok(Ino(found.ino));
            }
            let make = MakeFile {
                parent: parent.0,
                name,
                mode: libc::S_IFREG | 0o600,
                is_extended: true,
                ..MakeFile::default()
            };
            Ok(Ino(tree::create(session, Request::INTERNAL, make).await?.ino))
        };
        self.ino.get_or_try_init(create).await.copied()
    }

    async fn change<F: Future<Output = Result<(), FsError>>>(&self, change: impl FnOnce(Ino) -> F) {
        if let Err(error) = async { change(self.file().await?).await }.await {
            tracing::warn!(%error, "failed to write the export's journal; the next export will take longer");
        }
    }

    pub fn knows(&self, fact: u64) -> bool {
        self.old_facts.contains(&fact)
    }

    pub fn add(&self, fact: u64) {
        self.facts.lock().push(fact);
    }

    /// Replaces the list with the facts of this export.
    pub async fn save(&self) {
        let facts = std::mem::take(&mut *self.facts.lock());
        if facts.len() < FACTS_MIN || facts.iter().all(|fact| self.knows(*fact)) {
            return;
        }
        let list = Bytes::from_iter(facts.into_iter().flat_map(u64::to_le_bytes));
        let (session, data) = (self.client.session(), self.data_path());
        let write = async |ino: Ino| {
            for (piece, at) in
                list.chunks(BLOCK_LEN_MAX as usize).zip((0..).step_by(BLOCK_LEN_MAX as usize))
            {
                let piece = (at, list.slice_ref(piece));
                let upload =
                    data.upload_until_done(Request::INTERNAL, ino.partition(), piece, || false);
                let slices = vec![super::super::in_time(upload).await?];
                let write = WriteFile { ino: ino.0, slices, ..WriteFile::default() };
                session.mutate(Request::INTERNAL, ino, mutation::Write(write)).await?;
            }
            let cut = SetAttributes {
                ino: ino.0,
                size: Some(list.len() as u64),
                ..SetAttributes::default()
            };
            session.mutate(Request::INTERNAL, ino, mutation::SetAttributes(cut)).await.map(drop)
        };
        self.change(write).await;
    }

    pub fn take_upload(&self, key: &Bytes) -> Option<Upload> {
        self.uploads.lock().remove(key)
    }

    pub fn take_uploads(&self) -> Vec<Upload> {
        self.uploads.lock().drain().map(|(_, upload)| upload).collect()
    }

    pub async fn record(&self, upload: &Upload) {
        let (name, value) = (upload.xattr_name(), upload.encode_to_vec().into());
        self.change(|ino| {
            let set = SetXattr { ino: ino.0, name, value, ..SetXattr::default() };
            self.client.session().mutate(Request::INTERNAL, ino, mutation::SetXattr(set))
        })
        .await;
    }

    pub async fn forget(&self, upload: &Upload) {
        let name = upload.xattr_name();
        self.change(|ino| {
            let remove = mutation::RemoveXattr(FileName { ino: ino.0, name });
            self.client.session().mutate(Request::INTERNAL, ino, remove)
        })
        .await;
    }
}
