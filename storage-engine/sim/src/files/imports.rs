//! The admin imports a bucket during the faults, and changes it between and during the passes. The
//! snapshot of an undisturbed pass has exactly the bucket's objects. A later read returns the same
//! data, or fails because the object has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_api::policy::IMPORT_OWNER_DEFAULT;
use curve_api::proto::policy_change::Kind as Policy;
use curve_api::proto::{self, Import};
use curve_bucket::BucketError;
use curve_fs::FsError;
use curve_types::Ino;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::admin::Admin;
use super::calls::is_directory;
use super::mount::Mount;
use super::snapshots::with_snapshot;
use super::tree::{self, Detail};
use super::world::{FILE_SYSTEM, PASSES, Phase, pattern};
use super::{bucket, source};

pub const PATH: &str = "/imported";
/// A key can be a file and a directory at once. The second name sorts between those two.
const NAMES: [&str; 3] = ["a", "a.b", "c"];
/// Never deleted, because the pass over an empty bucket fails.
const KEPT: &str = "kept";

/// Returns once the checks have begun, and the import is deleted.
pub async fn run(admin: &Admin) -> Result<()> {
    let (world, features) = (&admin.world, &admin.world.features);
    if !features.has_imports {
        return Ok(());
    }
    let mut rng = world.new_rng();
    // Snapshots of the root and fsck expect all files to be readable.
    let has_versions = features.has_snapshots || features.has_maintenance || rng.random_bool(0.3);
    world.bucket.with_source(|source| source.has_versions = has_versions);
    change(admin, &mut rng);
    let set = async || admin.set_policy(Policy::SetImport(settings())).await;
    admin.retry("create an import", set).await;
    let id = admin.retry("find the import", async || current(admin).await).await.id;
    let refresh = async || admin.set_policy(Policy::RefreshImport(id)).await;
    while world.phase.get() != Phase::Checking {
        // This pass may be running or interrupted when the objects change, and the next one begins.
        sleep(Duration::from_millis(rng.random_range(0..1000))).await;
        change(admin, &mut rng);
        admin.retry("request a pass", refresh).await;
        let snapshot = admin.retry("wait for a pass", async || snapshot(admin).await).await;
        let imported = world.bucket.with_source(|source| source.objects.clone());
        change(admin, &mut rng);
        with_snapshot(admin, &snapshot, async |mount, root| {
            check(admin, mount, root, &imported).await
        })
        .await?;
        world.tally.count(PASSES);
        admin.retry("request a pass", refresh).await;
        while world.is_slow.get() {
            sleep(Duration::from_secs(5)).await;
        }
    }
    let delete = async || {
        admin.set_policy(Policy::DeleteImport(id)).await?;
        ensure!(current(admin).await?.is_removed(), "it still has files");
        Ok(())
    };
    admin.retry("delete the import", delete).await;
    Ok(())
}

fn settings() -> Import {
    let bucket = proto::Bucket {
        name: source::NAME.into(),
        endpoint: bucket::ENDPOINT.into(),
        access_key: "key".into(),
        secret_key: "secret".into(),
        ..proto::Bucket::default()
    };
    let (bucket, owner) = (Some(bucket), Some(IMPORT_OWNER_DEFAULT));
    Import { path: PATH.into(), bucket, owner, keep: 1, revision: 1, ..Import::default() }
}

async fn current(admin: &Admin) -> Result<Import> {
    let policy = admin.mds.get_file_system(FILE_SYSTEM).await?.policy.unwrap_or_default();
    policy.imports.into_iter().next().context("there is no import")
}

/// The snapshot of the last requested pass.
async fn snapshot(admin: &Admin) -> Result<String> {
    let import = current(admin).await?;
    ensure!(import.requested_pass().is_some(), "it has not ended: {:?}", import.status);
    Ok(import.status.unwrap_or_default().snapshot)
}

/// Writes and deletes some objects.
fn change(admin: &Admin, rng: &mut StdRng) {
    admin.world.bucket.with_source(|source| {
        for number in 0..rng.random_range(1..16) {
            let names = (0..rng.random_range(1..=3)).filter_map(|_| NAMES.choose(rng).copied());
            let key = if number == 0 { KEPT.to_owned() } else { Vec::from_iter(names).join("/") };
            if number > 0 && rng.random_bool(0.3) {
                source.objects.retain(|other, _| !other.starts_with(&key));
                continue;
            }
            let len = *[0, 10, 10, 5000, 70_000].choose(rng).expect("not empty");
            source.objects.insert(key, source.versions.len());
            source.versions.push(pattern(rng.random(), len));
        }
    });
}

async fn check(
    admin: &Admin,
    mount: &Mount,
    root: Ino,
    imported: &BTreeMap<String, usize>,
) -> Result<()> {
    let tree = tree::read(mount, root, Detail::Names).await?;
    let (mut files, mut unread) = (BTreeMap::new(), vec![(String::new(), root)]);
    while let Some((prefix, directory)) = unread.pop() {
        ensure!(!tree[&directory].entries.is_empty(), "imports: {prefix:?} is empty");
        for (name, ino) in &tree[&directory].entries {
            let key = format!("{prefix}{}", str::from_utf8(name)?);
            if is_directory(&tree[ino].attributes) {
                unread.push((key + "/", *ino));
            } else {
                files.insert(key, *ino);
            }
        }
    }
    let is_directory = |key: &str| imported.keys().any(|it| it.starts_with(&format!("{key}/")));
    let expected = Vec::from_iter(imported.keys().filter(|key| !is_directory(key)));
    ensure!(files.keys().eq(expected.clone()), "imports: {files:?} instead of {expected:?}");
    for (key, ino) in files {
        let (version, read) = (imported[&key], mount.read_file(ino).await);
        admin.world.bucket.with_source(|source| match read {
            Ok(data) if data == source.versions[version] => Ok(()),
            Ok(_) => bail!("imports: {key} has other data"),
            Err(error) => {
                let is_gone = !source.has_versions && source.objects.get(&key) != Some(&version);
                let says_so = matches!(
                    error.downcast_ref(),
                    Some(FsError::Bucket(BucketError::Changed { .. }))
                );
                if is_gone && says_so {
                    Ok(())
                } else {
                    Err(error.context(format!("imports: {key}")))
                }
            }
        })?;
    }
    Ok(())
}
