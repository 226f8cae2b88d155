//! Decides which format a new file system gets, and which clients may use a file system. Pure.

use curve_wire::feature_level::{FILE_SYSTEM_FORMAT_1, Feature};
use curve_wire::proto::{self, Build, DataPolicy};
use http::uri::Scheme;
use tonic::{Request, Status};

use super::bucket;
use crate::state::Volume;

/// The build of the client that sent a request. Versions 0.1.0 and 0.2.0 report none when they
/// create a file system, and their requests are identical but for the HTTP/2 scheme: 0.1.0 leaves
/// TLS to tonic and sends `https`, whereas 0.2.0 has its own connector and sends `http`.
pub fn creator<T>(request: &Request<T>, reported: Option<Build>) -> Build {
    if reported.is_none() && request.extensions().get() == Some(&Scheme::HTTP) {
        return Build { version: "0.2.0".to_owned(), feature_level: 1 };
    }
    Build::reported(reported)
}

/// The format to log for a new file system: the newest that its creator can use. `None` if the
/// cluster's level determines the format.
pub fn plan_format(level: u32, client: &str, build: &Build) -> Result<Option<u32>, Status> {
    let format = newest_format(build.feature_level);
    if Feature::CreatorFormat.is_enabled_at(level) {
        return Ok(Some(format));
    }
    if newest_format(level) <= format {
        return Ok(None);
    }
    Err(Status::failed_precondition(format!(
        "{client} runs version {}, which cannot use the file systems that are created at feature \
         level {level}: upgrade Curve there, or let the cluster reach level {}",
        build.version,
        Feature::CreatorFormat.level()
    )))
}

/// Refuses a client that cannot use the volume's format or bucket.
pub fn admit(volume: &Volume, client: &str, build: &Build) -> Result<(), Status> {
    let Some(file_system) = volume.file_system() else { return Ok(()) };
    if let Some(stored) = &file_system.bucket {
        bucket::admit(&proto::Bucket::from(stored.clone()), client, build)?;
    }
    // Its `curve fs gc` would take the blocks of the lost files for garbage.
    let has_lost_records =
        |it: &DataPolicy| it.copy_status.as_ref().is_some_and(|it| it.has_lost_records);
    let needs_care =
        file_system.policy.as_ref().is_some_and(|it| it.is_read_only() || has_lost_records(it));
    if needs_care && !Feature::MetadataCopies.is_enabled_at(build.feature_level) {
        return Err(Status::failed_precondition(format!(
            "the file system is read-only or has lost records, which version {} on {client} would \
             ignore: upgrade Curve there",
            build.version
        )));
    }
    admit_format(file_system.format, client, build)
}

pub fn admit_format(format: u32, client: &str, build: &Build) -> Result<(), Status> {
    if format <= newest_format(build.feature_level) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{client} runs version {}, which cannot use file system format {format}: upgrade Curve \
         there",
        build.version
    )))
}

/// Whether a change to a file system can lock this client out.
pub fn is_outdated(build: &Build) -> bool {
    let features = [Feature::InlineData, Feature::BucketOptions];
    features.iter().any(|feature| !feature.is_enabled_at(build.feature_level))
}

fn newest_format(level: u32) -> u32 {
    if Feature::InlineData.is_enabled_at(level) { FILE_SYSTEM_FORMAT_1 } else { 0 }
}
