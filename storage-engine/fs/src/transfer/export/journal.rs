//! The unfinished multipart uploads of an export, as the extended attributes of a file that only root
//! can read. An export without a journal only cannot resume them, so failures to write one are logged.
//! See `bucket/FORMAT.md`.

use std::collections::HashMap;

use bytes::Bytes;
use curve_api::file::{mutation, query};
use curve_api::proto::{FileName, MakeFile, RemoveFile, SetXattr};
use curve_types::Ino;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::OnceCell;

use super::hash;
use crate::error::{FsError, if_exists};
use crate::inode::is_regular;
use crate::metadata::{MetadataClient, clone, tree};
use crate::request::Request;

/// In the root of the file system.
pub const DIRECTORY: &str = ".curve-exports";
const UPLOAD_PREFIX: &str = "user.upload.1.";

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
    /// By key.
    uploads: Mutex<HashMap<Bytes, Upload>>,
}

impl<'a> Journal<'a> {
    pub async fn open(client: &'a MetadataClient, name: &str) -> Result<Self, FsError> {
        let (ino, uploads) = Default::default();
        let mut journal = Self { client, name: name.to_owned().into(), ino, uploads };
        if_exists(journal.load().await)?;
        Ok(journal)
    }

    async fn load(&mut self) -> Result<(), FsError> {
        let directory = self.client.look_up(Ino::ROOT, DIRECTORY.into()).await?;
        let file = self.client.look_up(Ino(directory.ino), self.name.clone()).await?;
        // Another user could make an export complete an upload of other data.
        if !clone::is_private(&directory) || !is_regular(file.mode) {
            return Ok(());
        }
        let (session, ino) = (self.client.session(), Ino(file.ino));
        let names = session.query(Request::INTERNAL, ino, query::XattrNames(ino)).await?;
        for name in names.into_iter().filter(|name| name.starts_with(UPLOAD_PREFIX.as_bytes())) {
            let value = session.query(Request::INTERNAL, ino, query::Xattr(ino, name)).await?;
            self.uploads.get_mut().extend(Upload::decode(value).map(|it| (it.key.clone(), it)));
        }
        self.ino = OnceCell::from(ino);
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
            tracing::warn!(%error, "failed to write the export's journal");
        }
    }

    /// Call once no upload is unfinished.
    pub async fn remove(&self) {
        let remove = async |_| {
            let parent = self.client.look_up(Ino::ROOT, DIRECTORY.into()).await?.ino;
            let remove = RemoveFile { parent, name: self.name.clone() };
            let session = self.client.session();
            session.mutate(Request::INTERNAL, Ino(parent), mutation::Unlink(remove)).await
        };
        if self.ino.initialized() {
            self.change(remove).await;
        }
    }

    pub fn upload_of(&self, key: &Bytes) -> Option<Upload> {
        self.uploads.lock().get(key).cloned()
    }

    pub fn take_uploads(&self) -> Vec<Upload> {
        self.uploads.lock().drain().map(|(_, upload)| upload).collect()
    }

    pub async fn record(&self, upload: &Upload) {
        self.uploads.lock().insert(upload.key.clone(), upload.clone());
        let (name, value) = (upload.xattr_name(), upload.encode_to_vec().into());
        self.change(|ino| {
            let set = SetXattr { ino: ino.0, name, value, ..SetXattr::default() };
            self.client.session().mutate(Request::INTERNAL, ino, mutation::SetXattr(set))
        })
        .await;
    }

    pub async fn forget(&self, upload: &Upload) {
        self.uploads.lock().remove(&upload.key);
        let name = upload.xattr_name();
        self.change(|ino| {
            let remove = mutation::RemoveXattr(FileName { ino: ino.0, name });
            self.client.session().mutate(Request::INTERNAL, ino, remove)
        })
        .await;
    }
}
