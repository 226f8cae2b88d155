//! Translates between Kubernetes' names and the cluster's. A name with a slash is `NAMESPACE/CLAIM`,
//! `NAMESPACE/CLAIM@SNAPSHOT` or `NAMESPACE/VOLUME_SNAPSHOT`, and only such a name costs a request.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail, ensure};
use curve_api::claims::{is_within, path_of, split_path};
use curve_api::proto::{ClaimReport, FileSnapshot};
use curve_client::{MdsClient, VolumeBy};
use curve_fs::MetadataClient;

use crate::node_name;

/// The storage that a name refers to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Storage {
    /// The name of the volume or file system.
    pub volume: String,
    pub snapshot: Option<String>,
    /// `None` for a block volume. In a snapshot, it starts at the top.
    pub directory: Option<String>,
}

impl Storage {
    fn plain(text: &str, directory: Option<&str>) -> Self {
        let (volume, snapshot) =
            text.split_once('@').map_or((text, None), |(of, it)| (of, Some(it)));
        Self {
            volume: volume.to_owned(),
            snapshot: snapshot.map(str::to_owned),
            directory: directory.map(str::to_owned),
        }
    }

    /// `VOLUME` or `VOLUME@SNAPSHOT`
    pub fn name(&self) -> String {
        self.snapshot
            .iter()
            .fold(self.volume.clone(), |volume, snapshot| format!("{volume}@{snapshot}"))
    }

    /// A path within the claim, as one within its file system or snapshot.
    pub fn join(&self, path: impl AsRef<Path>) -> PathBuf {
        let (top, path) = (Path::new(self.directory.as_deref().unwrap_or("/")), path.as_ref());
        top.components().chain(path.strip_prefix("/").unwrap_or(path).components()).collect()
    }

    pub fn join_text(&self, path: &str) -> String {
        self.join(path).to_string_lossy().into_owned()
    }
}

/// Which of a claim and a VolumeSnapshot a name means if both exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Prefer {
    Claim,
    Snapshot,
}

fn find(report: &ClaimReport, text: &str, prefer: Prefer) -> Result<Storage> {
    let Storage { volume: name, snapshot, .. } = Storage::plain(text.trim(), None);
    let (namespace, name) = name.split_once('/').unwrap_or_default();
    let volume_snapshot = |name: &str| {
        let found =
            report.snapshots.iter().find(|it| it.namespace == namespace && it.name == name)?;
        let directory = found.is_of_files.then(|| "/".to_owned());
        Some(Storage {
            volume: found.volume.clone(),
            snapshot: Some(found.snapshot.clone()),
            directory,
        })
    };
    let claim = report.claims.iter().find_map(|details| {
        let claim =
            details.claim.as_ref().filter(|it| it.namespace == namespace && it.name == name)?;
        let (snapshot, directory) = split_path(&claim.path);
        let directory = claim.is_of_files().then(|| directory.to_owned());
        Some(Storage {
            volume: details.volume.clone(),
            snapshot: snapshot.map(str::to_owned),
            directory,
        })
    });
    let found = match (snapshot, prefer) {
        (None, Prefer::Claim) => claim.or_else(|| volume_snapshot(name)),
        (None, Prefer::Snapshot) => volume_snapshot(name).or(claim),
        (Some(snapshot), _) => claim.map(|Storage { volume, directory, .. }| {
            let named = volume_snapshot(&snapshot).filter(|it| it.volume == volume);
            named.unwrap_or(Storage {
                volume,
                snapshot: Some(snapshot),
                directory: directory.map(|_| "/".to_owned()),
            })
        }),
    };
    found.ok_or_else(|| {
        anyhow!("this cluster has no bound claim or VolumeSnapshot \"{namespace}/{name}\": see `curve claim list`")
    })
}

/// A claim of either kind, or a block volume.
pub async fn resolve(mds: &MdsClient, text: &str, prefer: Prefer) -> Result<Storage> {
    match text.contains('/') {
        true => find(&mds.describe_claims().await?, text, prefer),
        false => Ok(Storage::plain(text, None)),
    }
}

pub async fn block(mds: &MdsClient, text: &str, prefer: Prefer) -> Result<Storage> {
    let found = resolve(mds, text, prefer).await?;
    ensure!(
        found.directory.is_none(),
        "{text} is in file system {:?}: use `curve fs`",
        found.volume
    );
    Ok(found)
}

/// The cluster's name of a block volume or of its snapshot.
pub async fn volume(mds: &MdsClient, text: &str) -> Result<String> {
    Ok(block(mds, text, Prefer::Claim).await?.name())
}

/// A file system, a file claim, or a snapshot of either.
pub async fn files(mds: &MdsClient, text: &str, prefer: Prefer) -> Result<Storage> {
    if !text.contains('/') {
        return Ok(Storage::plain(text, Some("/")));
    }
    let found = resolve(mds, text, prefer).await?;
    ensure!(
        found.directory.is_some(),
        "{text} is block volume {:?}: use `curve volume`",
        found.name()
    );
    if let (Some((claim, _)), Some(snapshot)) = (text.split_once('@'), &found.snapshot) {
        check_snapshot_of(mds, claim, snapshot).await?;
    }
    Ok(found)
}

pub async fn find_snapshot(
    mds: &MdsClient,
    by: &VolumeBy,
    name: &str,
) -> Result<Option<FileSnapshot>> {
    let client = MetadataClient::attach_briefly(mds, by.clone(), &node_name::prefix()?).await?;
    let found = client.snapshot(name).await;
    client.detach().await;
    Ok(found?)
}

/// The claims of a file system share the names of its snapshots.
async fn check_snapshot_of(mds: &MdsClient, claim: &str, name: &str) -> Result<()> {
    let place = resolve(mds, claim, Prefer::Claim).await?;
    let found = find_snapshot(mds, &place.volume.as_str().into(), name).await?;
    ensure!(
        place.snapshot.is_none()
            && found.is_some_and(|it| is_within(&it.path, &place.join_text("/"))),
        "claim {claim} has no snapshot {name:?}: see `curve fs snapshot list {claim}`"
    );
    Ok(())
}

/// Like `files`, for a command that needs the current files.
pub async fn current_files(mds: &MdsClient, text: &str) -> Result<Storage> {
    let found = files(mds, text, Prefer::Claim).await?;
    ensure!(
        found.snapshot.is_none(),
        "{text} is snapshot {:?}: expected a file system or a writable claim",
        found.name()
    );
    Ok(found)
}

/// Parses the name for a command that affects all claims of a file system.
pub fn whole_file_system(text: &str) -> Result<String> {
    if text.contains('/') {
        bail!(
            "expected a file system, because this affects all of its claims: `curve fs show {text}` names it"
        );
    }
    Ok(text.to_owned())
}

/// Kubernetes' names, for output. Empty if they are unknown.
pub struct Labels {
    /// By the name of the volume or file system, and the path.
    claims: HashMap<(String, String), String>,
    /// By `VOLUME@SNAPSHOT`, and whether that is a file system.
    snapshots: HashMap<(String, bool), String>,
}

impl Labels {
    /// Best effort: a listing without claims is better than an error.
    pub async fn fetch(mds: &MdsClient) -> Self {
        let ClaimReport { claims, snapshots } = mds.describe_claims().await.unwrap_or_default();
        let claims = claims.into_iter().rev().filter_map(|details| {
            let claim = details.claim?;
            Some(((details.volume, claim.path.clone()), claim.full_name()))
        });
        let snapshots = snapshots.into_iter().map(|it| {
            (
                (format!("{}@{}", it.volume, it.snapshot), it.is_of_files),
                format!("{}/{}", it.namespace, it.name),
            )
        });
        Self { claims: claims.collect(), snapshots: snapshots.collect() }
    }

    pub fn of_volume(&self, volume: &str) -> Option<String> {
        self.claims.get(&(volume.to_owned(), String::new())).cloned()
    }

    /// The claim that mounts a snapshot, or else that of its directory.
    pub fn of_directory(
        &self,
        file_system: &str,
        snapshot: &str,
        directory: &str,
    ) -> Option<String> {
        let paths = [path_of(Some(snapshot), "/"), path_of(None, directory)];
        paths.into_iter().find_map(|path| self.claims.get(&(file_system.to_owned(), path)).cloned())
    }

    /// The VolumeSnapshot of `VOLUME@SNAPSHOT`.
    pub fn of_snapshot(&self, name: &str, is_of_files: bool) -> Option<String> {
        self.snapshots.get(&(name.to_owned(), is_of_files)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use curve_api::proto::{ClaimDetails, NamedSnapshot, VolumeClaim};

    use super::*;

    #[test]
    fn claims_and_volume_snapshots_lead_to_their_storage() {
        let claim = |name: &str, volume: &str, path: &str| ClaimDetails {
            claim: Some(VolumeClaim {
                namespace: "shop".into(),
                name: name.into(),
                path: path.into(),
                ..Default::default()
            }),
            volume: volume.into(),
            ..ClaimDetails::default()
        };
        let snapshot = |name: &str, volume: &str, snapshot: &str| NamedSnapshot {
            namespace: "shop".into(),
            name: name.into(),
            volume: volume.into(),
            snapshot: snapshot.into(),
            is_of_files: volume == "shared",
        };
        let report = ClaimReport {
            claims: vec![
                claim("db", "pvc-1", ""),
                claim("web", "shared", "/volumes/a"),
                claim("view", "shared", "@v/"),
            ],
            snapshots: vec![snapshot("db", "pvc-1", "s-1"), snapshot("daily", "shared", "s-2")],
        };
        for (text, prefer, name, file) in [
            (" shop/db\n", Prefer::Claim, "pvc-1", None),
            ("shop/db", Prefer::Snapshot, "pvc-1@s-1", None),
            ("shop/db@db", Prefer::Claim, "pvc-1@s-1", None),
            ("shop/db@daily", Prefer::Claim, "pvc-1@daily", None),
            ("shop/web", Prefer::Claim, "shared", Some("/volumes/a/x")),
            ("shop/web@daily", Prefer::Claim, "shared@s-2", Some("/x")),
            ("shop/daily", Prefer::Claim, "shared@s-2", Some("/x")),
            ("shop/view", Prefer::Claim, "shared@v", Some("/x")),
        ] {
            let found = find(&report, text, prefer).expect(text);
            let path = found.directory.as_ref().map(|_| found.join_text("/x"));
            assert_eq!((&*found.name(), path.as_deref()), (name, file), "{text}");
        }
        let error = find(&report, "bank/db", Prefer::Claim).expect_err("in another namespace");
        assert!(
            error.to_string().contains("no bound claim or VolumeSnapshot \"bank/db\""),
            "{error}"
        );
    }
}
