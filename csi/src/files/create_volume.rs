//! CreateVolume: a directory by the orchestrator's name, which takes as many bytes as are asked for.

use std::sync::Arc;

use csi_proto::csi::v1::{self as csi, CreateVolumeRequest, CreateVolumeResponse};
use curve_types::ByteSize;

use super::controller::Context;
use super::{DIRECTORY, FILE_SYSTEM, Place, Use};
use crate::error::CsiError;
use crate::handle::DirectoryHandle;
use crate::names;
use crate::parameters::CLUSTER;
use crate::size::SizeRange;
use crate::volumes::Directory;

struct Plan {
    name: String,
    place: Place,
    range: SizeRange,
    size: u64,
}

pub async fn create_volume(
    context: Arc<Context>,
    request: CreateVolumeRequest,
) -> Result<CreateVolumeResponse, CsiError> {
    let Plan { name, place, range, size } = plan(&request)?;
    let cluster = context.clusters.by_name(&place.cluster).await?;
    let file_system = place.file_system.as_str();
    let found = context.clusters.call(&cluster, "look up the file system", |service| async move {
        service.file_system(file_system).await
    });
    let directory = Directory { file_system: found.await.map_err(CsiError::or_not_yet)?, name };
    let at = &directory;
    let made = context.clusters.call(&cluster, "make the directory", |service| async move {
        service.create_directory(at, size).await
    });
    let takes = made.await?;
    // It may be the result of an earlier, identical call; or of another one.
    if !range.contains(takes) {
        let difference = format!("with {} instead of {}", ByteSize(takes), ByteSize(size));
        return Err(CsiError::Exists { what: format!("volume {}", request.name), difference });
    }
    let volume_context = [
        (CLUSTER.to_owned(), place.cluster.to_string()),
        (FILE_SYSTEM.to_owned(), place.file_system),
        (DIRECTORY.to_owned(), directory.path()),
    ];
    let volume = csi::Volume {
        capacity_bytes: takes as i64,
        volume_id: DirectoryHandle { cluster: cluster.id, directory }.to_string(),
        volume_context: volume_context.into(),
        ..csi::Volume::default()
    };
    Ok(CreateVolumeResponse { volume: Some(volume) })
}

fn plan(request: &CreateVolumeRequest) -> Result<Plan, CsiError> {
    names::check(&request.name)?;
    Use::parse_all(&request.volume_capabilities)?;
    if request.volume_content_source.is_some() {
        let reason = "a directory begins empty: copy the data into it";
        return Err(CsiError::invalid("volume_content_source", reason));
    }
    if let Some(key) = request.mutable_parameters.keys().next() {
        let reason = format!("{key}: nothing of a directory can be changed but its size");
        return Err(CsiError::invalid("mutable_parameters", reason));
    }
    let range = SizeRange::parse(request.capacity_range)?;
    Ok(Plan {
        name: names::directory(&request.name),
        place: Place::parse("parameters", &request.parameters, &[])?,
        range,
        size: range.plan_create(None)?,
    })
}
