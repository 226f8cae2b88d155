//! Which file system may delete a set of objects. After a restore, several can read them.
//!
//! The original file system is the owner until another one writes the object `OWNER`.

use std::time::Duration;

use bytes::Bytes;
use curve_types::VolumeId;
use object_store::PutMode;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::{fails_condition, lacks_permission};
use crate::{BucketError, Objects, TRIES_MAX, envelope};

pub const OWNER: &str = "metadata/owner/current";
/// Lets a listing find that object alone.
const OWNER_DIRECTORY: &str = "metadata/owner";
/// Less than a collector waits between finding garbage and deleting it. So an owner that is
/// displaced while it still keeps a copy deletes none of that copy's blocks.
const VERDICT_VALID_FOR: Duration = Duration::from_secs(2);
/// The wait before a takeover reads `OWNER` back. On a server without conditional uploads, that
/// reveals a concurrent takeover whose upload takes less time.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// More blocks than the previous owner can have written since its last copy.
const BLOCKS_GAP: u64 = 1 << 32;

#[derive(Clone, PartialEq, Message)]
struct Owner {
    #[prost(bytes = "bytes", tag = "1")]
    file_system: Bytes,
    #[prost(uint64, tag = "2")]
    first_block: u64,
}

pub struct Ownership {
    own: VolumeId,
    origin: VolumeId,
    /// The last verdict, and when its request began.
    verdict: Mutex<Option<(bool, Instant)>>,
}

async fn read(objects: &Objects) -> Result<Option<Owner>, BucketError> {
    Ok(read_for_update(objects).await?.map(|(owner, _)| owner))
}

async fn read_for_update(objects: &Objects) -> Result<Option<(Owner, PutMode)>, BucketError> {
    let found = envelope::get_for_update(objects, OWNER, None).await;
    // Amazon S3 answers so for a missing object if the client may not list the whole bucket.
    if !matches!(&found, Err(BucketError::Request { error, .. }) if lacks_permission(error)) {
        return found;
    }
    match objects.directory(OWNER_DIRECTORY).list().await {
        Ok(listed) if !listed.is_empty() => found,
        Ok(_) => Ok(None),
        // Version 0.1.0 needed no listings. Without them there are no copies to take over.
        Err(BucketError::Request { error, .. }) if lacks_permission(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Ownership {
    pub fn new(own: VolumeId, origin: VolumeId) -> Self {
        Self { own, origin, verdict: Mutex::default() }
    }

    /// The id of the file system that uses the objects.
    pub fn own(&self) -> VolumeId {
        self.own
    }

    fn id_in(&self, owner: Option<&Owner>) -> VolumeId {
        let id = owner.map(|owner| owner.file_system[..].try_into().unwrap_or_default());
        id.map_or(self.origin, VolumeId::from_bytes)
    }

    pub async fn owner(&self, objects: &Objects) -> Result<VolumeId, BucketError> {
        Ok(self.id_in(read(objects).await?.as_ref()))
    }

    /// False only if the bucket names another owner. A restore that finds no name gets an error: if
    /// it has taken over, the server's answer is wrong.
    pub async fn check(&self, objects: &Objects) -> Result<bool, BucketError> {
        // Counts from the call, so that callers who have queued share the next request.
        let called_at = Instant::now();
        let mut verdict = self.verdict.lock().await;
        if let Some((is_owner, at)) = *verdict
            && called_at < at + VERDICT_VALID_FOR
        {
            return Ok(is_owner);
        }
        let began_at = Instant::now();
        let owner = read(objects).await?;
        if owner.is_none() && self.own != self.origin {
            return Err(BucketError::Missing { object: objects.path(OWNER) });
        }
        let is_owner = self.id_in(owner.as_ref()) == self.own;
        *verdict = Some((is_owner, began_at));
        Ok(is_owner)
    }

    /// `None` if the owner is neither `from` nor this file system. The upload is conditional, so one
    /// that arrives late cannot displace the winner.
    pub async fn take(
        &self,
        objects: &Objects,
        from: VolumeId,
        unused: u64,
    ) -> Result<Option<u64>, BucketError> {
        let mut verdict = self.verdict.lock().await;
        *verdict = None;
        // Ids are random, so two file systems that take over at once get different numbers.
        let [.., a, b, c, d] = self.own.to_bytes();
        let gap = BLOCKS_GAP + u64::from(u32::from_le_bytes([a, b, c, d]));
        let (mut more, mut written) = (1..TRIES_MAX, None);
        loop {
            let (previous, condition) = read_for_update(objects).await?.unzip();
            let (owner, first_block) =
                (self.id_in(previous.as_ref()), previous.map_or(0, |it| it.first_block));
            if owner != from {
                return Ok((owner == self.own).then_some(first_block));
            }
            if written.is_some() {
                // The server's reads lag behind its writes.
                return Ok(written);
            }
            let condition = condition.unwrap_or(PutMode::Create);
            let first_block = first_block.max(unused).saturating_add(gap);
            let owner = Owner { file_system: self.own.to_bytes().to_vec().into(), first_block };
            match objects.put_if(OWNER, envelope::seal(&owner).await, condition).await {
                Ok(()) => written = Some(first_block),
                // The next read shows the winner, unless it lags.
                Err(BucketError::Request { error, .. })
                    if fails_condition(&error) && more.next().is_some() => {}
                Err(error) => return Err(error),
            }
            sleep(SETTLE_TIME).await;
        }
    }
}
