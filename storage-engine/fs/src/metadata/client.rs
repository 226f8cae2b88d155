//! A short-lived client for directories and quotas, for programs that do not mount the file system.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use curve_client::{MdsClient, VolumeBy, VolumeOptions};
use curve_types::Ino;
use curve_wire::file::mutation;
use curve_wire::proto::{FileAttributes, FileQuota, MakeFile, RemoveFile, SetQuota};

use super::paths;
use super::quota::{self, Space};
use super::session::{MetadataSession, PriorReplies};
use super::{delegation, lifecycle, tree};
use crate::attachment::{Attachment, unique_node_name};
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::request::Request;
use crate::tasks::Tasks;

/// A file system that is attached but not mounted. It buffers nothing: every mutation is committed
/// when its call returns.
pub struct MetadataClient(Arc<Shared>);

struct Shared {
    attachment: Attachment,
    session: Arc<MetadataSession>,
}

impl MetadataClient {
    /// Attaches under a unique name that starts with `client`, so it fences no other attachment.
    pub async fn attach_briefly(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        client: &str,
    ) -> Result<Self, FsError> {
        Self::attach(mds, by, &unique_node_name(client)).await
    }

    /// Fences any earlier attachment by the same `node`.
    pub(crate) async fn attach(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        node: &str,
    ) -> Result<Self, FsError> {
        let info = mds.get_file_system(by).await?;
        let attachment = Attachment::open(mds, &info, node, VolumeOptions::default()).await?;
        let shared = Arc::new_cyclic(|owner: &Weak<Shared>| {
            let tasks = Tasks::new(owner.clone(), &info.name);
            let session = lifecycle::open(&attachment, &info, PriorReplies::default(), tasks, drop);
            Shared { attachment, session }
        });
        lifecycle::spawn_placement_refresh(&shared.session);
        Ok(Self(shared))
    }

    /// Ends the attachment. Best effort: sessions that cannot be ended expire.
    pub async fn detach(&self) {
        lifecycle::close(self.session()).await;
        self.0.attachment.close().await;
    }

    pub(crate) fn session(&self) -> &Arc<MetadataSession> {
        &self.0.session
    }

    pub(crate) fn blocks(&self) -> &Arc<BlockStore> {
        &self.0.attachment.blocks
    }

    pub async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError> {
        paths::child(self.session(), Request::INTERNAL, parent, name).await
    }

    /// The directory at a path from the root. Symbolic links are not followed.
    pub async fn directory(&self, path: &str) -> Result<Ino, FsError> {
        tree::resolve_directory(path, |parent, name| self.look_up(parent, name)).await
    }

    pub async fn make(&self, args: MakeFile) -> Result<FileAttributes, FsError> {
        let parent = Ino(args.parent);
        let created = tree::create(self.session(), Request::INTERNAL, args).await?;
        delegation::acquire_if_useful(self.session(), Request::INTERNAL, parent).await;
        Ok(created)
    }

    /// Removes a directory and all its contents.
    pub async fn remove_tree(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        let kind = mutation::RemoveTree(RemoveFile { parent: parent.0, name });
        self.session().mutate(Request::INTERNAL, parent, kind).await
    }

    /// The limits and usage of a directory, if it has a quota.
    pub async fn quota(&self, directory: Ino) -> Result<Option<FileQuota>, FsError> {
        quota::get(self.session(), Request::INTERNAL, directory).await
    }

    pub async fn set_quota(&self, args: SetQuota) -> Result<(), FsError> {
        self.session().mutate(Request::INTERNAL, Ino(args.ino), mutation::SetQuota(args)).await
    }

    /// The space at an inode, limited by its enclosing quotas and by the file system's capacity.
    pub async fn space(&self, ino: Ino) -> Result<Space, FsError> {
        quota::space(self.session(), Request::INTERNAL, ino).await
    }
}
