//! CreateVolume: creates a directory with a quota of the requested size, empty or with the files of
//! a snapshot or another volume. A read-only volume with such a source mounts a snapshot instead.

use std::sync::Arc;

use csi_proto::csi::v1::volume_content_source::Type;
use csi_proto::csi::v1::{self as csi, CreateVolumeRequest, CreateVolumeResponse};
use curve_types::{ANNOTATION_SHARED_SNAPSHOT, ByteSize, ClusterId, LimitsChange, VolumeId};

use super::controller::Context;
use super::modify_volume::set_limits;
use super::{DIRECTORY, FILE_SYSTEM, FileSystemRef, MountAccess, SINGLE_NODE, SNAPSHOT, snapshots};
use crate::clusters::Cluster;
use crate::controller::claims::{not_yet, staging_claim};
use crate::error::CsiError;
use crate::handle::{DirectoryHandle, parse_directory_id};
use crate::parameters::{CLAIM_NAMESPACE, CLUSTER, ENCRYPTED, parse_encrypted};
use crate::size::SizeRange;
use crate::volumes::{Directory, DirectoryCopy, DirectorySource, Provisioned};
use crate::{limits, names};

const SOURCE_FIELD: &str = "volume_content_source";

struct Plan {
    name: String,
    place: FileSystemRef,
    range: SizeRange,
    size: u64,
    /// None of the access modes allows a second node.
    single_node: bool,
    encrypted: bool,
    /// None of the access modes allows a write.
    is_read_only: bool,
    source: Option<Source>,
    /// Those of the StorageClass, and then of the VolumeAttributesClass.
    limits: [LimitsChange; 2],
}

/// The content source of a new volume, and where it is.
struct Source {
    place: (ClusterId, VolumeId),
    source: DirectorySource,
}

impl Source {
    fn of_snapshot(id: &str) -> Result<Self, CsiError> {
        let handle = snapshots::parse_existing(id)?;
        Ok(Self {
            place: (handle.cluster, handle.file_system),
            source: DirectorySource::Snapshot(handle.name),
        })
    }

    /// A malformed ID is reported as not found.
    fn parse(source: &csi::VolumeContentSource) -> Result<Self, CsiError> {
        Ok(match &source.r#type {
            None => {
                return Err(CsiError::invalid(
                    SOURCE_FIELD,
                    "names neither a snapshot nor a volume",
                ));
            }
            Some(Type::Snapshot(named)) => Self::of_snapshot(&named.snapshot_id)?,
            Some(Type::Volume(named)) => {
                let DirectoryHandle { cluster, directory } = parse_directory_id(&named.volume_id)?;
                Self {
                    place: (cluster, directory.file_system),
                    source: DirectorySource::Volume(directory),
                }
            }
        })
    }
}

pub async fn create_volume(
    context: Arc<Context>,
    mut request: CreateVolumeRequest,
) -> Result<CreateVolumeResponse, CsiError> {
    let clone_of = match &context.claims {
        Some(claims) => claims.add_clone_source(&mut request).await?,
        None => None,
    };
    let plan = plan(&request)?;
    let cluster = context.clusters.by_name(&plan.place.cluster).await?;
    let directory = Directory {
        file_system: find_file_system(&context, &cluster, &plan).await?,
        name: plan.name.clone(),
    };
    let shared = shared_source(&context, &cluster, &request, &plan, &directory).await?;
    let is_shared = shared.is_some();
    let Plan { place, range, size, single_node, is_read_only, source, limits, .. } = plan;
    let (at, namespace) = (&directory, user_namespace(&request));
    let source = shared.or(source);
    if source.as_ref().is_some_and(|source| source.place != (cluster.id, at.file_system)) {
        let reason = format!(
            "is not in file system {} of {}: use a StorageClass of the source's file system",
            place.file_system, place.cluster
        );
        return Err(CsiError::invalid(SOURCE_FIELD, reason));
    }
    let copy = source.as_ref().map(|Source { source, .. }| DirectoryCopy {
        source,
        size,
        is_read_only,
        namespace,
        is_shared,
    });
    let made = context.clusters.call(&cluster, "create the directory", |service| async move {
        if let Some(copy) = copy {
            return service.copy_directory(at, copy).await;
        }
        let size = service.create_directory(at, size, namespace).await?;
        Ok(Provisioned { size, is_view: false })
    });
    let Provisioned { size: quota, is_view } = made.await?;
    // The directory may exist from an earlier call with a different size.
    if !range.contains(quota) {
        let difference = format!("with {} instead of {}", ByteSize(quota), ByteSize(size));
        return Err(CsiError::Exists { what: format!("volume {}", request.name), difference });
    }
    for change in limits {
        // After a final error, the provisioner would forget the directory.
        let pending = |error| CsiError::Pending {
            what: format!("volume {}", request.name),
            reason: curve_wire::with_causes(&error),
        };
        set_limits(&context, &cluster, at, change).await.map_err(pending)?;
    }
    let volume_context = [
        (CLUSTER.to_owned(), place.cluster.to_string()),
        (FILE_SYSTEM.to_owned(), place.file_system),
        (DIRECTORY.to_owned(), if is_view { "/".to_owned() } else { directory.path() }),
    ];
    let single_node = single_node.then(|| (SINGLE_NODE.to_owned(), true.to_string()));
    let snapshot = is_view.then(|| (SNAPSHOT.to_owned(), names::view(&directory.name)));
    let volume = csi::Volume {
        capacity_bytes: quota as i64,
        volume_id: DirectoryHandle { cluster: cluster.id, directory }.to_string(),
        volume_context: volume_context
            .into_iter()
            .chain([single_node, snapshot, clone_of].into_iter().flatten())
            .collect(),
        content_source: request.volume_content_source,
        ..csi::Volume::default()
    };
    Ok(CreateVolumeResponse { volume: Some(volume) })
}

/// The snapshot that another tenant shares with the claim, if the claim asks for one.
async fn shared_source(
    context: &Context,
    cluster: &Cluster,
    request: &CreateVolumeRequest,
    plan: &Plan,
    at: &Directory,
) -> Result<Option<Source>, CsiError> {
    let Some(claims) = &context.claims else { return Ok(None) };
    let can_be_shared = plan.is_read_only && plan.source.is_none();
    if can_be_shared {
        // A retry must return the view of an earlier call, even if the claim or the offer is gone.
        let found = context.clusters.call(cluster, "look for the volume", |service| async move {
            service.is_view(at).await
        });
        if found.await? {
            let source = DirectorySource::Snapshot(names::view(&at.name));
            return Ok(Some(Source { place: (cluster.id, at.file_system), source }));
        }
    }
    let Some(shared) = claims.shared_snapshot(request).await? else { return Ok(None) };
    if !can_be_shared {
        return Err(CsiError::invalid(
            ANNOTATION_SHARED_SNAPSHOT,
            "needs a ReadOnlyMany claim without a dataSource",
        ));
    }
    let owners = context.clusters.call(cluster, "look up the tenant", |service| async move {
        service.owners(at.file_system).await
    });
    shared.check(&owners.await?, at.file_system, user_namespace(request).unwrap_or_default())?;
    Source::of_snapshot(&shared.handle).map(Some)
}

/// Also checks that it suits the plan.
async fn find_file_system(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
) -> Result<VolumeId, CsiError> {
    let name = plan.place.file_system.as_str();
    let found = context.clusters.call(cluster, "look up the file system", |service| async move {
        service.file_system(name).await
    });
    let id = match found.await {
        Ok(id) => id,
        Err(error) => {
            return Err(not_yet(
                context.claims.as_ref(),
                cluster,
                ("CurveFileSystem", name),
                error,
            )
            .await);
        }
    };
    if plan.encrypted {
        require_encryption(context, cluster, name, id).await?;
    }
    Ok(id)
}

/// A file volume is encrypted only if its whole file system is.
async fn require_encryption(
    context: &Context,
    cluster: &Cluster,
    name: &str,
    id: VolumeId,
) -> Result<(), CsiError> {
    let found = context.clusters.call(cluster, "look up the file system", |service| async move {
        service.is_file_system_encrypted(id).await
    });
    if found.await? {
        return Ok(());
    }
    let reason = format!(
        "{ENCRYPTED} is \"true\", but file system {name} is not encrypted: expected a CurveFileSystem \
         with `encrypted: true`"
    );
    Err(CsiError::invalid("parameters", reason))
}

/// The namespace whose tenant must own the file system. The operator's staging claim is in the
/// cluster's namespace on behalf of another, which the operator has checked.
fn user_namespace(request: &CreateVolumeRequest) -> Option<&str> {
    let namespace = request.parameters.get(CLAIM_NAMESPACE)?;
    staging_claim(request).is_none().then_some(namespace)
}

fn plan(request: &CreateVolumeRequest) -> Result<Plan, CsiError> {
    names::check(&request.name)?;
    let accesses = MountAccess::parse_all(&request.volume_capabilities)?;
    let limits = [
        limits::parse("parameters", &request.parameters)?,
        limits::parse_mutable(&request.mutable_parameters, &[])?,
    ];
    let range = SizeRange::parse(request.capacity_range)?;
    let is_read_only = accesses.iter().all(|access| access.is_reader);
    let source = request.volume_content_source.as_ref().map(Source::parse).transpose()?;
    Ok(Plan {
        name: names::directory(&request.name),
        place: FileSystemRef::of_class(&request.parameters)?,
        limits,
        encrypted: parse_encrypted(&request.parameters)?,
        single_node: accesses.iter().all(|access| access.single_node),
        is_read_only,
        source,
        range,
        size: range.plan_create(None)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parameters::CLAIM_NAME;

    #[test]
    fn only_a_staging_claim_in_the_namespace_of_the_cluster_skips_the_tenant_check() {
        for (namespace, name, checked) in [
            ("curve", "curve-restore-1", None),
            ("curve", "data", Some("curve")),
            ("shop", "curve-restore-1", Some("shop")),
        ] {
            let pairs = [(CLUSTER, "curve/demo"), (CLAIM_NAMESPACE, namespace), (CLAIM_NAME, name)];
            let parameters = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            let request = CreateVolumeRequest { parameters, ..CreateVolumeRequest::default() };
            assert_eq!(user_namespace(&request), checked, "{namespace}/{name}");
        }
    }
}
