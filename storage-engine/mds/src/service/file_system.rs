//! The `MdsFileSystem` service: file systems, their buckets and their data policies.

mod bucket;
mod imports;
pub(super) mod restore;
use std::collections::BTreeMap;

use curve_api::feature_level::{FILE_SYSTEM_FORMAT_1, Feature};
use curve_api::proto::mds_file_system_server::MdsFileSystem;
use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{
    self, Build, ChangeKeysRequest, ChangePolicyRequest, CopySchedule, CreateFileSystemRequest,
    DataPolicy, DeleteFileSystemRequest, DeleteFileSystemResponse, FileSystemJobs, FileSystemRef,
    ListFileSystemsRequest, ListFileSystemsResponse, MountDefaults, SetMountDefaultsRequest,
};
use curve_bucket::{Bucket, BucketError, Objects, find_copies};
use curve_types::{CHUNK_SIZE, DEFAULT_POOL, DeviceId, PoolId, SessionId, VolumeId};
use curve_wire::pki::Role;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::volume_reply::{page_limit, volume_to_proto};
use super::{Service, VIEWERS, consent, volume_id};
use crate::leader::killed_restores::{abandoned_directories, killed_exports};
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::claims::Claims;
use crate::node::{not_found, status};
use crate::plan::feature_level::admit_program;
use crate::plan::plan_default_copies;
use crate::state::{Copyset, Volume, validate_name};
use crate::status::jobs::file_system_problems;
use crate::status::pool_usage::{PoolUsage, room};
use crate::view::ClusterView;
use crate::view::lost_blocks::damaged_chunks;

const OWNERS: [Role; 3] = [Role::Csi, Role::Admin, Role::Operator];
const READERS: [Role; 6] =
    [Role::Csi, Role::Admin, Role::Operator, Role::Agent, Role::Chunkserver, Role::Viewer];

/// Nominal capacity of a bucket: S3 reports none, but `df` needs a number.
const BUCKET_CAPACITY: u64 = 1 << 50;

#[tonic::async_trait]
impl MdsFileSystem for Service {
    async fn create(
        &self,
        request: Request<CreateFileSystemRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        self.file_system(self.log_creation(request, false).await?)
    }

    async fn create_encrypted(
        &self,
        request: Request<CreateFileSystemRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        self.file_system(self.log_creation(request, true).await?)
    }

    async fn add_bucket(
        &self,
        request: Request<CreateFileSystemRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let CreateFileSystemRequest { name, request_id, bucket, .. } = request.into_inner();
        let id = self.id_of_file_system(&name)?;
        let planned = self.plan_bucket(&name, bucket.unwrap_or_default()).await?;
        let bucket = Some(self.stored_or(&name, planned));
        self.0
            .mutate(
                &request_id,
                Kind::AddBucket(log::AddBucket { volume_id: id.to_wire(), bucket }),
            )
            .await?;
        // The schedulers would do this too, but only after the reply.
        let _planning = self.0.planning.lock().await;
        let commands = plan_default_copies(&self.0.state.read());
        for command in commands {
            self.0.command(command).await?;
        }
        self.file_system(id)
    }

    async fn change_policy(
        &self,
        request: Request<proto::ChangePolicyRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        self.file_system(self.log_policy_change(request).await?)
    }

    async fn get_source(
        &self,
        request: Request<proto::GetSourceRequest>,
    ) -> Result<Response<proto::Bucket>, Status> {
        self.source(request).await.map(Response::new)
    }

    async fn list_copies(
        &self,
        request: Request<proto::ListCopiesRequest>,
    ) -> Result<Response<proto::ListCopiesResponse>, Status> {
        Caller::require(&request, &restore::ROLES)?;
        let proto::ListCopiesRequest { bucket, source } = request.into_inner();
        let bucket = bucket::plan_new(bucket.unwrap_or_default());
        let copies = find_copies(&bucket, source.trim()).await.map_err(unusable)?;
        Ok(Response::new(proto::ListCopiesResponse { copies }))
    }

    async fn restore(
        &self,
        request: Request<proto::RestoreFileSystemRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        Caller::require(&request, &restore::ROLES)?;
        self.file_system(self.log_restore(request.into_inner()).await?)
    }

    async fn list_jobs(
        &self,
        request: Request<proto::ListJobsRequest>,
    ) -> Result<Response<proto::ListJobsResponse>, Status> {
        Caller::require(&request, &[Role::Chunkserver])?;
        self.0.confirm_leadership().await?;
        let proto::ListJobsRequest { metaserver, problems } = request.into_inner();
        self.0.soft_state().job_problems.on_report(&metaserver, problems, self.0.now());
        let file_systems = self.0.with_view(|view| jobs_of(view, &self.0.claims, &metaserver));
        Ok(Response::new(proto::ListJobsResponse { file_systems }))
    }

    async fn get(
        &self,
        request: Request<FileSystemRef>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        let (caller, scope) = self.admit_with_restores(&request, &READERS).await?;
        let FileSystemRef { name, id, build } = request.into_inner();
        // Every mount, resumed or new, starts with this call.
        admit_program(&caller.to_string(), &Build::reported(build))?;
        let id =
            if id.is_empty() { self.id_of_file_system(&name)? } else { super::volume_id(&id)? };
        if !self.is_in_scope(&scope, id) {
            return Err(not_found(
                "file system",
                if name.is_empty() { id.to_string() } else { format!("{name:?}") },
            ));
        }
        // The other roles need the reply to set new keys. A mount must wait for those.
        if ![Role::Admin, Role::Operator, Role::Viewer].contains(&caller.role) {
            self.check_secrets(id)?;
        }
        let mut found = self.file_system(id)?;
        if caller.role == Role::Viewer {
            found.get_mut().bucket.iter_mut().for_each(bucket::redact);
        }
        Ok(found)
    }

    async fn list(
        &self,
        request: Request<ListFileSystemsRequest>,
    ) -> Result<Response<ListFileSystemsResponse>, Status> {
        let (_, scope) = self.admit(&request, &VIEWERS).await?;
        let ListFileSystemsRequest { after_name, limit } = request.into_inner();
        let (file_systems, more) = self.0.with_view(|view| {
            let usages = PoolUsage::of_pools(view);
            let mut after =
                view.state.volumes.file_systems_after(&after_name).filter(|(_, it)| scope.has(it));
            let page = after.by_ref().take(page_limit(limit));
            let found = page.map(|(id, volume)| {
                let mut found = describe(view, &usages, id, volume);
                found.bucket.iter_mut().for_each(bucket::redact);
                found
            });
            let found = found.collect();
            (found, after.next().is_some())
        });
        Ok(Response::new(ListFileSystemsResponse { file_systems, more }))
    }

    async fn change_keys(
        &self,
        request: Request<ChangeKeysRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let request = request.into_inner();
        let (name, request_id) = (request.name.clone(), request.request_id.clone());
        let found = self.find_bucket(&name);
        let (id, old) = found.ok_or_else(|| not_found("file system", format_args!("{name:?}")))?;
        // The state machine refuses a file system without a bucket.
        let mut new = log::Bucket::default();
        if let Some(old) = old.map(|stored| self.open_or_blank(stored)) {
            let planned = bucket::plan_change(old, request);
            let checked = match self.is_read_only(id) {
                true => Objects::open(&planned).await.map(drop),
                false => Bucket::check_existing(&planned, &name).await,
            };
            checked.map_err(unusable)?;
            new = self.seal(planned);
        }
        let log::Bucket { access_key, secret_key, options, sealed, .. } = new;
        let change =
            log::ChangeKeys { volume_id: id.to_wire(), access_key, secret_key, options, sealed };
        self.0.mutate(&request_id, Kind::ChangeKeys(change)).await?;
        self.file_system(id)
    }

    async fn set_mount_defaults(
        &self,
        request: Request<SetMountDefaultsRequest>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let SetMountDefaultsRequest { name, request_id, defaults } = request.into_inner();
        let id = self.id_of_file_system(&name)?;
        let MountDefaults { memory, options } = defaults.unwrap_or_default();
        let defaults = Some(log::MountDefaults { memory, options });
        let set = log::SetMountDefaults { volume_id: id.to_wire(), defaults };
        self.0.mutate(&request_id, Kind::SetMountDefaults(set)).await?;
        self.file_system(id)
    }

    /// Changes nothing: a leader upgrades all file systems before it serves.
    async fn upgrade(
        &self,
        request: Request<FileSystemRef>,
    ) -> Result<Response<proto::FileSystem>, Status> {
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        self.file_system(self.id_of_file_system(&request.get_ref().name)?)
    }

    async fn delete(
        &self,
        request: Request<DeleteFileSystemRequest>,
    ) -> Result<Response<DeleteFileSystemResponse>, Status> {
        let caller = Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let DeleteFileSystemRequest { name, request_id, accept_data_loss } = request.into_inner();
        if let Some((id, bucket)) = self.find_bucket(&name) {
            let bucket = bucket.filter(|_| !self.is_read_only(id));
            if !consent::is_given(&caller, accept_data_loss) {
                self.refuse_referenced(id, "")?;
                if let Some(bucket) = &bucket {
                    self.refuse_only_copy(id, bucket).await?;
                }
            }
            if let Some(bucket) = bucket
                && let Err(error) =
                    Bucket::check_existing(&self.0.cluster_keys.open(&bucket)?, &name).await
                && error.is_denied()
            {
                // Its objects could not be deleted, and keys cannot be changed after deletion.
                return Err(Status::failed_precondition(error.to_string()));
            }
            self.delete_volume(id, &request_id).await?;
        }
        Ok(Response::new(DeleteFileSystemResponse {}))
    }
}

impl Service {
    /// Such a file system needs no permission to write to its bucket.
    fn is_read_only(&self, id: VolumeId) -> bool {
        let state = self.0.state.read();
        state.volumes.get(&id).and_then(Volume::policy).is_some_and(DataPolicy::is_read_only)
    }

    /// Checks that the bucket is usable.
    async fn plan_bucket(&self, name: &str, bucket: proto::Bucket) -> Result<log::Bucket, Status> {
        validate_name("name of the file system", name).map_err(status)?;
        self.0.confirm_leadership().await?;
        let planned = bucket::plan_new(bucket);
        Bucket::check(&planned, name).await.map_err(unusable)?;
        Ok(self.seal(planned))
    }

    fn seal(&self, bucket: proto::Bucket) -> log::Bucket {
        self.0.cluster_keys.seal(&self.0.state.read(), bucket)
    }

    /// The secrets stay empty if their cluster key is gone.
    fn open_or_blank(&self, stored: log::Bucket) -> proto::Bucket {
        self.0.cluster_keys.open(&stored).unwrap_or_else(|_| stored.into())
    }

    fn check_secrets(&self, id: VolumeId) -> Result<(), Status> {
        let state = self.0.state.read();
        let Some(stored) = state.volumes.get(&id).and_then(Volume::bucket) else { return Ok(()) };
        let opened = self.0.cluster_keys.open(stored);
        opened.map(drop).map_err(|error| Status::unavailable(format!("file system {id}: {error}")))
    }

    pub(super) fn id_of_file_system(&self, name: &str) -> Result<VolumeId, Status> {
        let found = self.0.state.read().volumes.file_system_by_name(name).map(|(id, _)| id);
        found.ok_or_else(|| not_found("file system", format_args!("{name:?}")))
    }

    /// A file system's id, and its bucket if it has one.
    fn find_bucket(&self, name: &str) -> Option<(VolumeId, Option<log::Bucket>)> {
        let state = self.0.state.read();
        state.volumes.file_system_by_name(name).map(|(id, volume)| (id, volume.bucket().cloned()))
    }

    fn file_system(&self, id: VolumeId) -> Result<Response<proto::FileSystem>, Status> {
        let found = self.0.with_view(|view| {
            let volume = view.state.volumes.get(&id).filter(|volume| volume.is_file_system())?;
            let bucket = volume.bucket().cloned().map(|stored| self.open_or_blank(stored));
            Some(proto::FileSystem {
                bucket,
                ..describe(view, &PoolUsage::of_pools(view), id, volume)
            })
        });
        found.map(Response::new).ok_or_else(|| not_found("file system", id))
    }

    /// Creates an empty file system, and returns its id.
    async fn log_creation(
        &self,
        request: Request<CreateFileSystemRequest>,
        is_encrypted: bool,
    ) -> Result<VolumeId, Status> {
        let client = Caller::require(&request, &OWNERS)?.to_string();
        let CreateFileSystemRequest { name, request_id, data_pool, bucket, build } =
            request.into_inner();
        admit_program(&client, &Build::reported(build))?;
        self.0.confirm_leadership().await?;
        let id = VolumeId::random();
        let key = if is_encrypted { Some(self.new_data_key("").await?) } else { None };
        let (bucket, for_moves) = match bucket {
            None => (None, None),
            Some(bucket) if data_pool.is_empty() => {
                (Some(self.plan_bucket(&name, bucket).await?), None)
            }
            Some(bucket) => (None, Some(self.plan_bucket(&name, bucket).await?)),
        };
        let has_copies = bucket.is_some() || for_moves.is_some();
        let copies = Some(CopySchedule::default_for(bucket.is_none()));
        let create = log::CreateFileSystem {
            volume_id: id.to_wire(),
            name: name.clone(),
            data_volume_id: VolumeId::random().to_wire(),
            data_pool: if data_pool.is_empty() { DEFAULT_POOL.to_owned() } else { data_pool },
            bucket,
            format: Some(FILE_SYSTEM_FORMAT_1),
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
        volume_id(&id)
    }

    /// A repeated request must log the same bucket, but its ciphertext differs each time.
    fn stored_or(&self, name: &str, planned: log::Bucket) -> log::Bucket {
        let open = |bucket: &log::Bucket| self.0.cluster_keys.open(bucket).ok();
        let stored = self.find_bucket(name).and_then(|(_, stored)| stored);
        stored.filter(|it| open(it) == open(&planned)).unwrap_or(planned)
    }

    /// Also confirms leadership. `features` names the request in the error.
    pub(super) async fn require_level_of(
        &self,
        feature: Feature,
        features: &str,
    ) -> Result<(), Status> {
        self.0.confirm_leadership().await?;
        let needed = feature.level();
        match self.0.state.read().feature_level {
            level if level >= needed => Ok(()),
            level => Err(Status::failed_precondition(format!(
                "{features} need feature level {needed}, but the cluster is at level {level}: \
                 see `curve feature-level show`"
            ))),
        }
    }

    /// Returns the file system's id.
    async fn log_policy_change(
        &self,
        mut request: Request<ChangePolicyRequest>,
    ) -> Result<VolumeId, Status> {
        let mut roles = [Role::Admin, Role::Operator];
        match request.get_mut().change.as_mut().and_then(|change| change.kind.as_mut()) {
            Some(Change::SetImport(_) | Change::RefreshImport(_) | Change::DeleteImport(_)) => {
                return self.log_import_change(request).await;
            }
            Some(
                Change::Progress(_)
                | Change::ImportStatus(_)
                | Change::ForgetImport(_)
                | Change::LastRun(_)
                | Change::Usage(_)
                | Change::LifecycleProgress(_)
                | Change::CopyStatus(_)
                | Change::RestoreProgress(_)
                | Change::Displaced(_),
            ) => roles[1] = Role::Chunkserver,
            Some(Change::Cache(cache)) => cache.volume = VolumeId::random().to_wire(),
            _ => {}
        }
        Caller::require(&request, &roles)?;
        self.0.confirm_leadership().await?;
        let ChangePolicyRequest { id, request_id, change } = request.into_inner();
        let _planning = match change.as_ref().and_then(|change| change.kind.as_ref()) {
            Some(Change::Copies(_)) => Some(self.0.planning.lock().await),
            _ => None,
        };
        let change = change.map(Box::new);
        let change =
            Kind::ChangePolicy(log::ChangePolicy { volume_id: id.clone(), change, source: None });
        match roles[1] {
            // Reports are idempotent, and would push the replies to users out of the cache.
            Role::Chunkserver => self.0.command(change).await?,
            _ => self.0.mutate(&request_id, change).await?,
        };
        volume_id(&id)
    }
}

fn unusable(error: BucketError) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Partitions that accept new directories: all that have a quorum. An election does not close one,
/// since it ends long before mounts refresh this list.
fn open_partitions(view: ClusterView<'_>, id: VolumeId, volume: &Volume) -> Vec<u32> {
    let has_quorum = |copyset: &Copyset| {
        let is_there = |voter: &&DeviceId| !view.soft_state.is_down(**voter, view.now);
        copyset.voters.iter().filter(is_there).count() >= copyset.quorum()
    };
    let copysets = view.state.copysets.of_partitions(id, volume.pool);
    let all = (0..(volume.size / CHUNK_SIZE) as u32).zip(copysets);
    all.filter(|(_, id)| has_quorum(&view.state.copysets[id])).map(|(number, _)| number).collect()
}

fn describe(
    view: ClusterView<'_>,
    usages: &BTreeMap<PoolId, PoolUsage>,
    id: VolumeId,
    volume: &Volume,
) -> proto::FileSystem {
    let open_partitions = open_partitions(view, id, volume);
    let problems = file_system_problems(view, id, volume);
    let settings = volume.file_system();
    let log::MountDefaults { memory, options } =
        settings.and_then(|it| it.mount_defaults.clone()).unwrap_or_default();
    let proto::Volume { id, size, created_unix_ms, mut sessions, .. } =
        volume_to_proto(view, id, volume);
    let is_background = |id: u64| volume.sessions.get(&SessionId(id)).is_some_and(|s| s.background);
    sessions.retain(|session| !is_background(session.id));
    let data_volume = view.state.volumes.data_volume(volume);
    let pool = data_volume.and_then(|id| Some(view.state.volumes.get(&id)?.pool));
    let rates = data_volume.and_then(|id| view.state.volumes.get(&id)).map(|data| {
        data.sessions.keys().filter_map(|id| view.soft_state.rates(*id, view.now)).sum()
    });
    let fill = pool.and_then(|id| usages.get(&id));
    let data_pool = pool.and_then(|id| view.state.pools.get(&id));
    let unknown = if volume.bucket().is_some() { BUCKET_CAPACITY } else { 0 };
    proto::FileSystem {
        id,
        name: volume.name.clone(),
        partitions: (size / CHUNK_SIZE) as u32,
        created_unix_ms,
        mounts: sessions,
        rates,
        open_partitions,
        problems,
        damaged_chunks: damaged_chunks(view, volume),
        feature_level: view.state.feature_level,
        format: settings.map_or(0, |it| it.format),
        tenant: volume.tenant.clone(),
        master_key: volume.master_key(),
        policy: policy_summary(volume),
        snapshots_max: view.state.tenants.snapshots_max(volume, &view.state.volumes),
        room: pool.zip(fill).and_then(|(pool, fill)| room(view, pool, fill.capacity)),
        mount_defaults: Some(MountDefaults { memory, options }),
        data_volume: data_volume.map(VolumeId::to_wire).unwrap_or_default(),
        capacity: fill.map_or(unknown, |fill| fill.capacity),
        used: fill.map_or(0, |fill| fill.used),
        data_pool: data_pool.map(|pool| pool.name.clone()).unwrap_or_default(),
        bucket: volume.bucket().cloned().map(proto::Bucket::from),
    }
}

/// Each file system's jobs run on the leader of its first partition.
fn jobs_of(view: ClusterView<'_>, claims: &Claims, metaserver: &str) -> Vec<FileSystemJobs> {
    let jobs = |(id, volume): (VolumeId, &Volume)| {
        let abandoned_restores = abandoned_directories(view, volume);
        let damaged_chunks = damaged_chunks(view, volume);
        let killed_exports = killed_exports(view, volume);
        let is_clean =
            abandoned_restores.is_empty() && killed_exports.is_empty() && damaged_chunks.is_empty();
        let has_claims = claims.has_any(id) && view.state.has_feature(Feature::ClaimPolicies);
        if volume.policy().is_none() && is_clean && !has_claims {
            return None;
        }
        let first = *view.state.copysets.of_partitions(id, volume.pool).first()?;
        let (leader, _) = view.soft_state.leader_of(first, view.now)?;
        (view.state.devices.get(&leader)?.name == metaserver).then(|| FileSystemJobs {
            id: id.to_wire(),
            policy: volume.policy().cloned(),
            has_claims,
            abandoned_restores,
            killed_exports: killed_exports.into_iter().collect(),
            damaged_chunks,
            ceiling: Some(view.state.tenants.ceiling(id, &view.state.volumes)),
        })
    };
    view.state.volumes.file_systems_after("").filter_map(jobs).collect()
}

/// The policy for clients, which do not need the long lists of paths.
fn policy_summary(volume: &Volume) -> Option<DataPolicy> {
    let mut policy = volume.policy()?.clone();
    policy.warmups.iter_mut().for_each(|warmup| warmup.paths.clear());
    Some(policy)
}
