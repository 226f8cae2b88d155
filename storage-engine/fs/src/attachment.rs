//! Opens, resumes and ends the MDS sessions of an attached file system.

use std::sync::Arc;
use std::time::Duration;

use curve_api::file::mutation::Response;
use curve_api::file::{PARTITIONS_MAX, query};
use curve_api::proto;
use curve_client::{AttachOptions, BlockError, Files, MdsClient, Session, VolumeOptions};
use curve_types::{Ino, SessionId, VolumeId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::blocks::BlockStore;
use crate::error::{FsError, if_exists};
use crate::volume::{end_session, volume_id};

/// A new attachment has no data to lose, so it fails in an outage.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of a mount's metadata session. Its requests have no deadline, and must not be retried
/// from outside: a mutation is applied exactly once only if it is resent with its sequence number.
pub fn mount_options() -> VolumeOptions {
    VolumeOptions { io_deadline: VolumeOptions::NO_DEADLINE, ..VolumeOptions::default() }
}

/// The sessions of an attachment. With these and its spool, another process can resume it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sessions {
    files: Session,
    /// `None` if the data is in a bucket.
    data: Option<Session>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    snapshot: Option<AttachedSnapshot>,
}

/// The snapshot that an attachment shows instead of the current files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AttachedSnapshot {
    id: u64,
    pub name: String,
    pub root: Ino,
    /// Its usage, for `statfs`.
    pub bytes: u64,
    pub inodes: u64,
}

impl Sessions {
    /// Stays the same across incarnations.
    pub fn id(&self) -> SessionId {
        self.files.id
    }

    pub fn file_system(&self) -> VolumeId {
        self.files.volume
    }

    /// The sessions for the next process. Each process has its own incarnation, which fences the
    /// requests that its predecessor still had in flight.
    pub fn next(&self) -> Self {
        let next = |session: &Session| session.clone().next_incarnation();
        Self {
            files: next(&self.files),
            data: self.data.as_ref().map(next),
            snapshot: self.snapshot.clone(),
        }
    }
}

/// Connections to the MDS, the metaservers and the block store of one file system.
pub struct Attachment {
    pub mds: MdsClient,
    pub files: Files,
    pub blocks: Arc<BlockStore>,
    pub snapshot: Option<AttachedSnapshot>,
}

pub fn partition_count(info: &proto::FileSystem) -> u16 {
    info.partitions.clamp(1, PARTITIONS_MAX.into()) as u16
}

impl Attachment {
    /// Fences any earlier attachment by the same `node`. `metadata` are the options of its session
    /// with the metaservers.
    pub async fn open(
        mds: &MdsClient,
        info: &proto::FileSystem,
        node: &str,
        metadata: VolumeOptions,
    ) -> Result<Self, FsError> {
        let options =
            AttachOptions { node: node.to_owned(), shared: true, ..AttachOptions::default() };
        let blocks = BlockStore::attach(mds, info, &options).await?;
        match attach_files(mds, volume_id(&info.id)?, &options, metadata).await {
            Ok(files) => {
                blocks.encryption.set_session(files.session());
                Ok(Self { mds: mds.clone(), files, blocks: Arc::new(blocks), snapshot: None })
            }
            Err(error) => {
                blocks.detach().await;
                Err(error)
            }
        }
    }

    /// Takes over the sessions of a previous process. Also returns the latest replies that the
    /// partitions gave to it.
    pub async fn resume(
        mds: &MdsClient,
        info: &proto::FileSystem,
        sessions: &Sessions,
    ) -> Result<(Self, Vec<Response>), FsError> {
        let Sessions { files, data, snapshot } = sessions.clone();
        let blocks = Arc::new(BlockStore::resume(mds, info, data)?);
        blocks.encryption.set_session(&files);
        // Commits of inline data would not wait for the key.
        blocks.encryption.cipher().await?;
        let (files, replies) =
            Files::resume(mds.clone(), files, partition_count(info), mount_options()).await?;
        let files = files.at_snapshot(snapshot.as_ref().map(|snapshot| snapshot.id));
        Ok((Self { mds: mds.clone(), files, blocks, snapshot }, replies))
    }

    /// Shows a snapshot from now on. Returns false if there is none of this name.
    pub async fn select_snapshot(&mut self, name: &str) -> Result<bool, FsError> {
        let named = self.files.query(Ino::ROOT.partition(), query::SnapshotNamed(name.to_owned()));
        let Some(found) = if_exists(named.await?.map_err(FsError::from))? else { return Ok(false) };
        let proto::FileQuota { bytes, inodes, .. } = found.quota.unwrap_or_default();
        self.snapshot = Some(AttachedSnapshot {
            id: found.id,
            name: found.name,
            root: Ino(found.directory),
            bytes,
            inodes,
        });
        self.files = self.files.at_snapshot(Some(found.id));
        Ok(true)
    }

    /// The sessions of the current incarnation.
    pub fn sessions(&self) -> Sessions {
        Sessions {
            files: self.files.session().clone(),
            data: self.blocks.session().cloned(),
            snapshot: self.snapshot.clone(),
        }
    }

    /// Resolves with the cause once the attachment has failed permanently.
    pub async fn ended(&self) -> BlockError {
        tokio::select! {
            error = self.files.ended() => error,
            error = self.blocks.ended() => error,
        }
    }

    pub fn is_ended(&self) -> bool {
        self.files.is_ended() || self.blocks.is_ended()
    }

    pub async fn close(&self) {
        end_session(&self.mds, self.files.session()).await;
        self.blocks.detach().await;
    }
}

/// A node name that starts with `client` and is unique, so that it fences no other attachment.
pub fn unique_node_name(client: &str) -> String {
    format!("{client}.{}", VolumeId::random())
}

/// Sixteen hexadecimal digits that stand for any text in a node name.
pub fn digest(text: &str) -> String {
    let first = Sha256::digest(text).into_iter().take(size_of::<u64>());
    format!("{:016x}", first.fold(0, |all, byte| all << 8 | u64::from(byte)))
}

async fn attach_files(
    mds: &MdsClient,
    id: VolumeId,
    options: &AttachOptions,
    metadata: VolumeOptions,
) -> Result<Files, FsError> {
    let session = mds.attach(id, options).await?;
    let opened = timeout(OPEN_TIMEOUT, Files::open(mds.clone(), session.clone(), metadata)).await;
    let last = "the metaservers did not answer".to_owned();
    match opened.unwrap_or(Err(BlockError::Unavailable { last })) {
        Ok(files) => Ok(files),
        Err(error) => {
            end_session(mds, &session).await;
            Err(error.into())
        }
    }
}
