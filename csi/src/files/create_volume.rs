//! CreateVolume: creates a directory with a quota of the requested size.

use std::sync::Arc;

use csi_proto::csi::v1::{self as csi, CreateVolumeRequest, CreateVolumeResponse};
use curve_types::ByteSize;

use super::controller::Context;
use super::{DIRECTORY, FILE_SYSTEM, FileSystemRef, MountAccess, SINGLE_NODE};
use crate::error::CsiError;
use crate::handle::DirectoryHandle;
use crate::names;
use crate::parameters::CLAIM_NAMESPACE;
use crate::parameters::CLUSTER;
use crate::size::SizeRange;
use crate::volumes::Directory;

struct Plan {
    name: String,
    place: FileSystemRef,
    range: SizeRange,
    size: u64,
    /// None of the access modes allows a second node.
    single_node: bool,
}

pub async fn create_volume(
    context: Arc<Context>,
    request: CreateVolumeRequest,
) -> Result<CreateVolumeResponse, CsiError> {
    let Plan { name, place, range, size, single_node } = plan(&request)?;
    let cluster = context.clusters.by_name(&place.cluster).await?;
    let file_system = place.file_system.as_str();
    let found = context.clusters.call(&cluster, "look up the file system", |service| async move {
        service.file_system(file_system).await
    });
    let directory = Directory { file_system: found.await.map_err(CsiError::or_not_yet)?, name };
    let (at, namespace) = (&directory, request.parameters.get(CLAIM_NAMESPACE).map(String::as_str));
    let made = context.clusters.call(&cluster, "create the directory", |service| async move {
        service.create_directory(at, size, namespace).await
    });
    let quota = made.await?;
    // The directory may exist from an earlier call with a different size.
    if !range.contains(quota) {
        let difference = format!("with {} instead of {}", ByteSize(quota), ByteSize(size));
        return Err(CsiError::Exists { what: format!("volume {}", request.name), difference });
    }
    let volume_context = [
        (CLUSTER.to_owned(), place.cluster.to_string()),
        (FILE_SYSTEM.to_owned(), place.file_system),
        (DIRECTORY.to_owned(), directory.path()),
    ];
    let single_node = single_node.then(|| (SINGLE_NODE.to_owned(), true.to_string()));
    let volume = csi::Volume {
        capacity_bytes: quota as i64,
        volume_id: DirectoryHandle { cluster: cluster.id, directory }.to_string(),
        volume_context: volume_context.into_iter().chain(single_node).collect(),
        ..csi::Volume::default()
    };
    Ok(CreateVolumeResponse { volume: Some(volume) })
}

fn plan(request: &CreateVolumeRequest) -> Result<Plan, CsiError> {
    names::check(&request.name)?;
    let accesses = MountAccess::parse_all(&request.volume_capabilities)?;
    if request.volume_content_source.is_some() {
        let reason = "file volumes cannot be cloned or restored: copy the data instead";
        return Err(CsiError::invalid("volume_content_source", reason));
    }
    if let Some(key) = request.mutable_parameters.keys().next() {
        let reason = format!("{key}: file volumes have no mutable parameters");
        return Err(CsiError::invalid("mutable_parameters", reason));
    }
    let range = SizeRange::parse(request.capacity_range)?;
    Ok(Plan {
        name: names::directory(&request.name),
        place: FileSystemRef::parse("parameters", &request.parameters, &[])?,
        single_node: accesses.iter().all(|access| access.single_node),
        range,
        size: range.plan_create(None)?,
    })
}
