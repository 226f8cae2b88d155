//! Creates an empty file system.

use curve_types::VolumeId;
use curve_wire::feature_level::{FILE_SYSTEM_FORMAT_1, Feature};
use curve_wire::proto::{CopySchedule, CreateFileSystemRequest, DataPolicy};
use tonic::{Request, Status};

use super::{OWNERS, TIERED, clients};
use crate::log::{self, WireId, answer, command::Kind};
use crate::service::caller::Caller;
use crate::service::{Service, volume_id};
use crate::state::DEFAULT_POOL;

impl Service {
    /// Returns the new file system's id.
    pub(super) async fn log_creation(
        &self,
        request: Request<CreateFileSystemRequest>,
        is_encrypted: bool,
    ) -> Result<VolumeId, Status> {
        let client = Caller::require(&request, &OWNERS)?.to_string();
        let build = clients::creator(&request, request.get_ref().build.clone());
        let CreateFileSystemRequest { name, request_id, data_pool, bucket, .. } =
            request.into_inner();
        self.0.confirm_leadership().await?;
        let id = VolumeId::random();
        let key = if is_encrypted { Some(self.new_data_key("").await?) } else { None };
        let (bucket, for_moves) = match bucket {
            None => (None, None),
            Some(bucket) if data_pool.is_empty() => {
                (Some(self.plan_bucket(&name, bucket).await?), None)
            }
            Some(bucket) => {
                self.require_policy_level(TIERED).await?;
                (None, Some(self.plan_bucket(&name, bucket).await?))
            }
        };
        let level = self.feature_level();
        let format = clients::plan_format(level, &client, &build)?;
        let has_copies = (bucket.is_some() || for_moves.is_some())
            && format.is_some_and(|format| format >= FILE_SYSTEM_FORMAT_1)
            && Feature::MetadataCopies.is_enabled_at(level);
        let copies = Some(CopySchedule::default_for(bucket.is_none()));
        let create = log::CreateFileSystem {
            volume_id: id.to_wire(),
            name: name.clone(),
            data_volume_id: VolumeId::random().to_wire(),
            data_pool: if data_pool.is_empty() { DEFAULT_POOL.to_owned() } else { data_pool },
            bucket,
            format,
            key,
            policy: has_copies.then(|| DataPolicy { copies, ..DataPolicy::default() }.into()),
        };
        let answer::Kind::VolumeId(id) =
            self.0.mutate(&request_id, Kind::CreateFileSystem(create)).await?
        else {
            return Err(Status::internal("unexpected reply from the MDS state machine"));
        };
        if let Some(planned) = for_moves {
            self.0
                .command(Kind::AddBucket(log::AddBucket {
                    volume_id: id.clone(),
                    bucket: Some(self.stored_or(&name, planned)),
                }))
                .await?;
        }
        let id = volume_id(&id)?;
        // The cluster may have reached level 1 just before the command was applied.
        self.admit_client(id, &client, &build)?;
        Ok(id)
    }

    /// A repeated request must log the same bucket, but its ciphertext differs each time.
    pub(super) fn stored_or(&self, name: &str, planned: log::Bucket) -> log::Bucket {
        let open = |bucket: &log::Bucket| self.0.cluster_keys.open(bucket).ok();
        let stored = self.find_bucket(name).and_then(|(_, stored)| stored);
        stored.filter(|it| open(it) == open(&planned)).unwrap_or(planned)
    }
}
