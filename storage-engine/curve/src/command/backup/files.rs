//! `curve backup create` and `curve backup restore`, for file systems and their directories.

use anyhow::{Result, anyhow, bail};
use curve_backup::{
    BackupRef, FileSource, FileTarget, Replaced, Series, SeriesName, Source, restore_files,
};
use curve_client::{MdsClient, VolumeBy};
use curve_types::ByteSize;

use super::run::{RunArgs, back_up_all};
use super::{BucketArgs, print};
use crate::claim_names::{self, Prefer, Storage};
use crate::command::volume::backup::{cancellable, parse_source, print_warning, volume_by};
use crate::connection::ClusterArgs;
use crate::output::Format;
use crate::progress;

const NO_SERIES: &str =
    "the source is no valid name of a series: put one before it, as in data=SOURCE";

#[derive(clap::Args)]
pub struct CreateArgs {
    /// A file system, a directory with a quota, NAMESPACE/CLAIM, or a snapshot, which is backed up under
    /// its name. For the others, a snapshot is taken and kept until the next backup. SERIES is the
    /// directory in the bucket, and defaults to the file system and the directory.
    #[arg(value_name = "[SERIES=]FILE_SYSTEM[/DIRECTORY|@SNAPSHOT]", required = true)]
    #[arg(value_parser = parse_files)]
    sources: Vec<Files>,
    /// First back up this block volume, as `curve volume backup` does.
    #[arg(long, value_name = "[SERIES=]VOLUME[@SNAPSHOT]", value_parser = parse_source)]
    volume: Vec<(SeriesName, VolumeBy)>,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(clap::Args)]
pub struct RestoreArgs {
    /// Without a name, the latest backup. A series with backups of several directories needs a name.
    #[arg(value_name = "SERIES[@NAME]")]
    backup: BackupRef,
    /// The new directory, which may be NAMESPACE/CLAIM/DIRECTORY. Its parent must exist.
    #[arg(value_name = "FILE_SYSTEM/DIRECTORY", value_parser = parse_directory)]
    directory: (VolumeBy, String),
    /// Limit on the total size of its files; 0 for no limit. [default: that of the backup, or of the
    /// directory that is overwritten]
    #[arg(long, value_name = "SIZE")]
    size: Option<ByteSize>,
    /// Replace an existing directory with a quota once the restore is complete. Unless it is empty, it
    /// is kept as DIRECTORY.replaced-TIME, where its mounts go on using it.
    #[arg(long)]
    overwrite: bool,
    /// Delete the replaced directory, with whatever its mounts still write. Set by the operator.
    #[arg(long, requires = "overwrite", hide = true)]
    delete_replaced: bool,
    /// Allow an encrypted backup to be restored into a file system that is not encrypted.
    #[arg(long)]
    decrypt: bool,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Clone, PartialEq, Debug)]
struct Files {
    series: SeriesName,
    source: FileSource,
    /// The user has named no series.
    is_default: bool,
}

impl Files {
    /// The snapshot of a directory goes to the series of that directory, or it would become the
    /// latest backup of the whole file system.
    async fn series(&self, mds: &MdsClient) -> Result<SeriesName> {
        let (FileSource::Snapshot(by, name), true) = (&self.source, self.is_default) else {
            return Ok(self.series.clone());
        };
        let path = claim_names::find_snapshot(mds, by, name)
            .await?
            .map(|snapshot| snapshot.path)
            .unwrap_or_default();
        format!("{}{path}", self.series).parse().map_err(|_| anyhow!(NO_SERIES))
    }
}

/// Reads `FIRST/SECOND/REST` as a path in a claim, unless `FIRST` is a file system.
async fn in_claim(
    mds: &MdsClient,
    first: &VolumeBy,
    path: &str,
) -> Result<Option<(Storage, String)>> {
    let path = path.trim_matches('/');
    let (VolumeBy::Name(first), false) = (first, path.is_empty()) else { return Ok(None) };
    let Err(missing) = mds.get_file_system(first.as_str()).await else { return Ok(None) };
    let (second, rest) = path.split_once('/').unwrap_or((path, ""));
    let found = claim_names::files(mds, &format!("{first}/{second}"), Prefer::Claim).await;
    let found = found.map_err(|error| anyhow!("{missing}, and {error}"))?;
    let path = found.join_text(rest);
    Ok(Some((found, path)))
}

fn parse_files(text: &str) -> Result<Files, &'static str> {
    let (series, text) = text.split_once('=').map_or((None, text), |(one, rest)| (Some(one), rest));
    let (file_system, rest) = text.split_at(text.find(['/', '@']).unwrap_or(text.len()));
    let (by, snapshot) = (volume_by(file_system), rest.strip_prefix('@'));
    if file_system.is_empty() || snapshot == Some("") {
        return Err("expected FILE_SYSTEM, FILE_SYSTEM/DIRECTORY or FILE_SYSTEM@SNAPSHOT");
    }
    let is_default = series.is_none();
    let series = match series {
        Some(series) => series.parse()?,
        None => snapshot.map_or(text, |_| file_system).parse().map_err(|_| NO_SERIES)?,
    };
    let source = match snapshot {
        Some(name) => FileSource::Snapshot(by, name.to_owned()),
        None => FileSource::Directory(by, rest.to_owned()),
    };
    Ok(Files { series, source, is_default })
}

fn parse_directory(text: &str) -> Result<(VolumeBy, String), &'static str> {
    match text.trim_end_matches('/').split_once('/') {
        Some((file_system, path)) if !file_system.is_empty() => {
            Ok((volume_by(file_system), format!("/{path}")))
        }
        _ => Err("expected a directory below the root, for example models/restored"),
    }
}

pub async fn create(args: CreateArgs, format: Format) -> Result<()> {
    let CreateArgs { sources, volume, run, cluster } = args;
    let volumes = volume.into_iter().map(|(series, by)| (series, Source::Volume(by)));
    let (mut all, mds) = (Vec::from_iter(volumes), cluster.connect().await?);
    for files in sources {
        let (series, mut source) = (files.series(&mds).await?, files.source);
        if let FileSource::Directory(first, path) = &source
            && let Some((Storage { volume, snapshot, .. }, path)) =
                in_claim(&mds, first, path).await?
        {
            source = match snapshot {
                Some(snapshot) => FileSource::Snapshot(VolumeBy::Name(volume), snapshot),
                None => FileSource::Directory(VolumeBy::Name(volume), path),
            };
        }
        all.push((series, Source::Files(source)));
    }
    back_up_all(all, run, format, &mds).await
}

pub async fn restore(args: RestoreArgs, format: Format) -> Result<()> {
    let replaced = if args.delete_replaced { Replaced::Deleted } else { Replaced::Kept };
    let RestoreArgs {
        backup,
        directory: (file_system, path),
        size,
        overwrite,
        decrypt,
        bucket,
        cluster,
        ..
    } = args;
    let mds = cluster.connect().await?;
    let (file_system, path) = match in_claim(&mds, &file_system, &path).await? {
        None => (file_system, path),
        Some((Storage { volume, snapshot: None, .. }, path)) => (VolumeBy::Name(volume), path),
        Some((found, _)) => {
            bail!("the directory is in snapshot {:?}, which is read-only", found.name())
        }
    };
    let series = Series::new(&bucket.open().await?, backup.series)
        .with_warnings(|text| print_warning(&text))
        .with_decryption(decrypt)
        .with_progress(progress::transfer("restore"));
    let backup = series.find(backup.name.as_deref()).await?;
    let bytes_max = size.map(|size| size.0);
    let target =
        FileTarget { file_system, path, bytes_max, replaces: overwrite.then_some(replaced) };
    cancellable(|cancelled| restore_files(&mds, &series, &backup, &target, cancelled)).await?;
    let name = series.name.clone();
    // This erases the progress bar.
    drop(series);
    let has_quotas = backup.manifest.tree.is_some_and(|tree| tree.version > 0);
    let quotas = if has_quotas { "" } else { "quotas of inner directories, " };
    eprintln!(
        "note: this backup has no {quotas}trash, snapshots, pins, birth times, or settings of the \
         file system such as lifecycle rules"
    );
    print(format, &[(name, backup)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_a_file_system_a_directory_or_a_snapshot() {
        let directory = |path: &str| FileSource::Directory("models".into(), path.to_owned());
        for (text, series, source) in [
            ("models", "models", directory("")),
            ("models/a/b/", "models/a/b", directory("/a/b/")),
            ("odd=models/a b@c=d", "odd", directory("/a b@c=d")),
            ("models@v1", "models", FileSource::Snapshot("models".into(), "v1".to_owned())),
        ] {
            let parsed = parse_files(text).map(|files| (files.series, files.source));
            assert_eq!(parsed, Ok((series.parse().expect("valid"), source)), "{text}");
        }
        for text in ["", "/a", "models@", "models/a b", "_x=models", "x="] {
            assert!(parse_files(text).is_err(), "{text}");
        }
        assert_eq!(parse_directory("models/a/b/"), Ok(("models".into(), "/a/b".to_owned())));
        assert!(["models", "models/", "/a"].iter().all(|text| parse_directory(text).is_err()));
    }
}
