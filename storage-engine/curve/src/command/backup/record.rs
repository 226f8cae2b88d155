//! Tells the MDS of each backup, so that it can show the last one of a claim without the bucket.

use anyhow::Result;
use curve_api::claims::path_of;
use curve_api::proto::update_path_request::Change;
use curve_backup::{Backup, FileSource, Source};
use curve_client::MdsClient;
use curve_types::VolumeId;

use crate::claim_names::find_snapshot;

pub async fn last_backup(mds: &MdsClient, source: &Source, backup: &Backup) -> Result<()> {
    let change = Change::BackedUpUnixMs(backup.manifest.created_unix_ms);
    let (file_system, path) = match source {
        Source::Volume(volume) => return Ok(mds.update_path(volume.clone(), "", change).await?),
        Source::Files(FileSource::Directory(by, directory)) => (by, path_of(None, directory)),
        Source::Files(FileSource::Snapshot(by, name)) => {
            match find_snapshot(mds, by, name).await? {
                Some(found) if found.volume.is_empty() => (by, path_of(None, &found.path)),
                _ => (by, path_of(Some(name), "/")),
            }
        }
    };
    let id = mds.get_file_system(file_system.clone()).await?.id;
    Ok(mds.update_path(VolumeId::from_bytes(id[..].try_into()?), &path, change).await?)
}
