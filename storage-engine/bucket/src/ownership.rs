//! Which file system may delete a set of objects. After a restore, several can read them.
//!
//! The original file system is the owner until another one writes the object `OWNER`.

use std::time::Duration;

use bytes::Bytes;
use curve_types::VolumeId;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::lacks_permission;
use crate::{BucketError, Objects, envelope};

pub const OWNER: &str = "metadata/owner";
/// Less than a collector waits between finding garbage and deleting it. So an owner that is
/// displaced while it still keeps a copy deletes none of that copy's blocks.
const VERDICT_VALID_FOR: Duration = Duration::from_secs(2);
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
    match envelope::get(objects, OWNER, None).await {
        // Amazon S3 answers so for a missing object if the client may not list the whole bucket.
        Err(BucketError::Request { error, .. }) if lacks_permission(&error) => Ok(None),
        found => found,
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

    fn is_own(&self, owner: &Owner) -> bool {
        owner.file_system[..] == self.own.to_bytes()
    }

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
        let is_owner = owner.map_or(self.own == self.origin, |owner| self.is_own(&owner));
        *verdict = Some((is_owner, began_at));
        Ok(is_owner)
    }

    pub async fn take(&self, objects: &Objects, unused: u64) -> Result<u64, BucketError> {
        let mut verdict = self.verdict.lock().await;
        *verdict = None;
        let previous = read(objects).await?.unwrap_or_default();
        if self.is_own(&previous) {
            return Ok(previous.first_block);
        }
        // Ids are random, so two file systems that take over at once get different numbers.
        let [.., a, b, c, d] = self.own.to_bytes();
        let gap = BLOCKS_GAP + u64::from(u32::from_le_bytes([a, b, c, d]));
        let first_block = previous.first_block.max(unused).saturating_add(gap);
        let owner = Owner { file_system: self.own.to_bytes().to_vec().into(), first_block };
        objects.put(OWNER, envelope::seal(&owner).await).await?;
        Ok(first_block)
    }
}
