//! Creates a file system from a metadata copy in a bucket. A metaserver then loads it.
//!
//! It gets an id of its own, and refers to the objects by that of their origin. So it can exist
//! beside the original, and can be deleted and restored again.

use std::collections::BTreeSet;

use curve_api::feature_level::{FILE_SYSTEM_FORMAT_1, Feature};
use curve_api::proto::{
    self, CopySchedule, DataPolicy, FileSystemRestore, MetadataCopy, RestoreFileSystemRequest,
    WrappedKey,
};
use curve_bucket::{Bucket, find_copies};
use curve_types::VolumeId;
use curve_wire::pki::Role;
use tonic::Status;

use super::{bucket, unusable};
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::status;
use crate::service::{Service, volume_id};
use crate::state::{Volume, validate_name};

pub const ROLES: [Role; 2] = [Role::Admin, Role::Operator];

impl Service {
    /// Returns the new file system's id.
    pub(super) async fn log_restore(
        &self,
        request: RestoreFileSystemRequest,
    ) -> Result<VolumeId, Status> {
        let RestoreFileSystemRequest {
            name,
            request_id,
            bucket,
            source,
            copy,
            takes_over,
            skips_damaged,
        } = request;
        self.0.confirm_leadership().await?;
        validate_name("name of the file system", &name).map_err(status)?;
        let source = Some(source.trim()).filter(|source| !source.is_empty()).unwrap_or(&name);
        let at = bucket::plan_new(bucket.unwrap_or_default());
        let copies = find_copies(&at, source).await.map_err(unusable)?;
        let mut copy = choose(copies.clone(), source, copy)?;
        let (trash, schedule) = (copy.trash, copy.schedule.filter(|it| it.validate().is_ok()));
        if !self.0.state.read().has_feature(Feature::CopiedSettings) {
            (copy.trash, copy.schedule) = (None, None);
        }
        let imports = std::mem::take(&mut copy.imports);
        if !imports.is_empty() {
            self.require_level_of(Feature::Imports, "copies with imports").await?;
        }
        let key = self.key_of_copy(&copy, &copies).await?;
        let at = proto::Bucket { layout: copy.layout, origin: copy.origin.clone(), ..at };
        if takes_over {
            Bucket::check(&at, &name).await.map_err(unusable)?;
        }
        let id = VolumeId::random();
        let owner = Bucket::open(&at, id).map_err(unusable)?.owner().await.map_err(unusable)?;
        let restore = FileSystemRestore {
            copy: Some(copy),
            takes_over,
            previous_owner: owner.to_wire(),
            skips_damaged,
            ..FileSystemRestore::default()
        };
        let policy = DataPolicy {
            copies: schedule.or(Some(CopySchedule::default_for(false))),
            trash,
            imports,
            restore: Some(restore),
            ..DataPolicy::default()
        };
        let create = log::CreateFileSystem {
            volume_id: id.to_wire(),
            name,
            bucket: Some(self.seal(at)),
            key,
            format: Some(FILE_SYSTEM_FORMAT_1),
            policy: Some(policy.into()),
            ..log::CreateFileSystem::default()
        };
        match self.0.mutate(&request_id, Kind::CreateFileSystem(create)).await? {
            answer::Kind::VolumeId(id) => volume_id(&id),
            _ => Err(Status::internal("unexpected reply from the MDS state machine")),
        }
    }

    /// The data key of a copy, wrapped by this cluster's master key. After a rotation of the
    /// master key, a newer copy has the same key in the new wrapping.
    async fn key_of_copy(
        &self,
        copy: &MetadataCopy,
        all: &[MetadataCopy],
    ) -> Result<Option<Box<WrappedKey>>, Status> {
        let Some(own) = &copy.key else { return Ok(None) };
        let mut newer = all.iter().rev().filter_map(|it| it.key.as_ref());
        let newest = newer.find(|key| key.id == own.id).unwrap_or(own);
        let (keys, retired) = (&self.0.master_keys, self.0.state.read().retired_keys.clone());
        let content = match keys.unwrap_with(newest, &retired).await {
            Ok(content) => content,
            Err(error) => keys.unwrap_with(own, &retired).await.or(Err(error))?,
        };
        Ok(Some(Box::new(keys.wrap(&content).await?)))
    }
}

/// Picks a copy by its number, or the newest for 0. Never falls back to an older one.
fn choose(mut found: Vec<MetadataCopy>, source: &str, number: u64) -> Result<MetadataCopy, Status> {
    let origins = BTreeSet::from_iter(found.iter().map(|copy| copy.origin_id().to_string()));
    if origins.len() > 1 {
        let ids = Vec::from_iter(origins).join(", ");
        let message = format!(
            "source is {source:?}, which has been the name of several file \
                               systems: expected one of the ids {ids}"
        );
        return Err(Status::invalid_argument(message));
    }
    let (Some(oldest), Some(newest)) = (found.first(), found.last()) else {
        return Err(Status::invalid_argument(format!(
            "source is {source:?}: expected a file system that has metadata copies under this \
             prefix; see `curve fs restore --list`"
        )));
    };
    let range = format!("{} to {}", oldest.number, newest.number);
    found.retain(|copy| number == 0 || copy.number == number);
    match found.pop() {
        Some(copy) if copy.is_corrupt() => Err(Status::failed_precondition(format!(
            "the header of copy {} is corrupt: choose another one from {range}",
            copy.number
        ))),
        Some(copy) => Ok(copy),
        None => Err(Status::invalid_argument(format!("copy is {number}: expected {range}"))),
    }
}

/// Refuses a file system whose restore is in progress. One whose takeover has failed can be read.
pub fn check_usable(volume: &Volume) -> Result<(), Status> {
    let Some(restore) = volume.policy().and_then(|policy| policy.restore.as_ref()) else {
        return Ok(());
    };
    let progress = restore.progress.clone().unwrap_or_default();
    if restore.is_complete() || (progress.is_loaded && !progress.error.is_empty()) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!("file system {:?} is {restore}", volume.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(origin: u8, number: u64, is_intact: bool) -> MetadataCopy {
        let (origin, index) = (vec![origin; 16].into(), is_intact.then(Default::default));
        MetadataCopy { origin, number, index, ..MetadataCopy::default() }
    }

    #[test]
    fn a_restore_never_guesses_its_copy() {
        let chosen = |found: &[MetadataCopy], number| {
            let chosen = choose(found.to_vec(), "data", number);
            chosen.map(|copy| copy.number).map_err(|status| status.message().to_owned())
        };
        let all = [copy(1, 3, true), copy(1, 4, true), copy(1, 5, false)];
        assert_eq!((chosen(&all[..2], 0), chosen(&all, 3)), (Ok(4), Ok(3)));
        for (found, number, words) in [
            (&all[..], 0, "copy 5 is corrupt"),
            (&all, 9, "expected 3 to 5"),
            (&[], 0, "source is \"data\""),
            (&[copy(1, 3, true), copy(2, 4, true)], 0, "several"),
        ] {
            let error = chosen(found, number).expect_err(words);
            assert!(error.contains(words), "{error}");
        }
    }
}
