//! The snapshots of an import, which are named `import-PATH-TIME`.

use std::time::Duration;

use curve_api::file::SNAPSHOT_NODE_INFIX;
use curve_api::proto::{FileSnapshot, Import};
use curve_types::Ino;
use jiff::Timestamp;
use tokio::time::sleep;

use crate::attachment::digest;
use crate::error::FsError;
use crate::metadata::MetadataClient;
use crate::metadata::snapshots::{self, SnapshotError};

/// Of the end of the path, so that the name has at most 128 characters.
const PATH_CHARS_MAX: usize = 96;
const TIME_FORMAT: &str = "%Y%m%d-%H%M%S";

fn name_prefix(import: &Import) -> String {
    let plain = import.path.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    let plain = String::from_iter(plain);
    format!(
        "import-{}-",
        plain[plain.len().saturating_sub(PATH_CHARS_MAX)..].trim_start_matches('-')
    )
}

/// Oldest first.
async fn list(client: &MetadataClient, import: &Import) -> Result<Vec<FileSnapshot>, FsError> {
    let (mut all, prefix) = (client.snapshots().await?, name_prefix(import));
    let is_time = |text: &str| jiff::civil::DateTime::strptime(TIME_FORMAT, text).is_ok();
    all.retain(|it| it.path == import.path && it.name.strip_prefix(&prefix).is_some_and(is_time));
    Ok(all)
}

/// Takes a snapshot, unless the files are those of the snapshot `unchanged`, and deletes the oldest
/// ones. Returns the name of the newest.
pub async fn publish(
    client: &MetadataClient,
    import: &Import,
    top: Ino,
    unchanged: Option<&str>,
) -> Result<String, SnapshotError> {
    let (mut all, keep) = (list(client, import).await?, import.keep as usize);
    if all.last().is_none_or(|newest| Some(&*newest.name) != unchanged) {
        // A tenant's quota may have no room for one more.
        prune(client, &mut all, (keep - 1).max(1)).await?;
        all.push(take(client, import, top).await?);
    }
    prune(client, &mut all, keep).await?;
    Ok(all.pop().unwrap_or_default().name)
}

async fn prune(
    client: &MetadataClient,
    all: &mut Vec<FileSnapshot>,
    keep: usize,
) -> Result<(), FsError> {
    if all.len() <= keep {
        return Ok(());
    }
    // A claim has a name of its own for its snapshot, but `curve fs mount` does not.
    let mounts = client.session().fetch_info().await?.mounts;
    for old in all.drain(..all.len() - keep) {
        let suffix = format!("{SNAPSHOT_NODE_INFIX}{}", digest(&old.name));
        if !mounts.iter().any(|mount| mount.node.ends_with(&suffix)) {
            client.delete_snapshot(&old.name).await?;
        }
    }
    Ok(())
}

async fn take(
    client: &MetadataClient,
    import: &Import,
    top: Ino,
) -> Result<FileSnapshot, SnapshotError> {
    loop {
        let name = format!("{}{}", name_prefix(import), Timestamp::now().strftime(TIME_FORMAT));
        if client.snapshot(&name).await?.is_none() {
            let path = import.path.clone();
            let wanted = FileSnapshot { name, directory: top.0, path, ..FileSnapshot::default() };
            return snapshots::create(client.session(), wanted).await;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

pub async fn delete_all(client: &MetadataClient, import: &Import) -> Result<(), FsError> {
    for snapshot in list(client, import).await? {
        client.delete_snapshot(&snapshot.name).await?;
    }
    Ok(())
}
