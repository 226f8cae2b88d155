//! `curve volume backup` and `curve volume restore`, and what the commands for files share with them.

use anyhow::{Result, anyhow, bail};
use curve_api::proto;
use curve_backup::{
    BackupError, BackupRef, NewVolume, Series, SeriesName, Source, restore_new, restore_over,
};
use curve_client::{MdsClient, VolumeBy};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use crate::command::backup::BucketArgs;
use crate::command::backup::run::{RunArgs, back_up_all};
use crate::output::Format;
use crate::{lifetime, progress};

#[derive(clap::Args)]
pub struct BackupArgs {
    /// A snapshot is backed up under its name. For a volume, a snapshot is taken and kept until the
    /// next backup. SERIES is the directory in the bucket, and defaults to the volume's name.
    #[arg(value_name = "[SERIES=]VOLUME[@SNAPSHOT]", required = true, value_parser = parse_source)]
    sources: Vec<(SeriesName, VolumeBy)>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(clap::Args)]
pub struct RestoreArgs {
    /// Without a name, the latest backup. A series with backups of several volumes needs a name.
    #[arg(value_name = "SERIES[@NAME]")]
    backup: BackupRef,
    /// Name of the volume. Defaults to the last part of the series' name.
    #[arg(long)]
    name: Option<String>,
    /// Pool of the new volume. [default: that of the backup if it exists, or else "default"]
    #[arg(long)]
    pool: Option<String>,
    /// Owner of the new volume. [default: that of the credential, or of the backup if it exists]
    #[arg(long)]
    tenant: Option<String>,
    /// Replace all data of an existing, detached volume. Do not use it until this has succeeded.
    #[arg(long, requires = "name", conflicts_with_all = ["pool", "tenant"])]
    overwrite: bool,
    /// Overwrite without first checking that the whole backup is readable, which halves the download.
    #[arg(long, requires = "overwrite")]
    no_verify: bool,
    /// Allow an encrypted backup to overwrite a volume that is not encrypted.
    #[arg(long, requires = "overwrite")]
    decrypt: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub fn parse_source(text: &str) -> Result<(SeriesName, VolumeBy), &'static str> {
    let volume = text.split('@').next().unwrap_or(text);
    let (series, source) = text.split_once('=').unwrap_or((volume, text));
    Ok((series.parse()?, volume_by(source)))
}

/// A name, or `id:UUID`. The operator knows only the IDs in volume handles.
pub fn volume_by(text: &str) -> VolumeBy {
    let id = text.strip_prefix("id:").and_then(|id| id.parse().ok());
    id.map_or(text.trim().into(), VolumeBy::Id)
}

pub fn print_warning(text: &str) {
    eprintln!("warning: {text}");
}

pub async fn back_up(args: BackupArgs, format: Format, mds: &MdsClient) -> Result<()> {
    let sources = args.sources.into_iter().map(|(series, by)| (series, Source::Volume(by)));
    back_up_all(sources.collect(), args.run, format, mds).await
}

pub async fn restore(args: RestoreArgs, mds: &MdsClient) -> Result<proto::Volume> {
    let RestoreArgs { backup, name, pool, tenant, overwrite, no_verify, decrypt, bucket } = args;
    let name = match name {
        Some(name) if overwrite => Some(crate::claim_names::volume(mds, &name).await?),
        other => other,
    };
    let path = backup.series.to_string();
    let name = name.as_deref().or(path.rsplit('/').next()).unwrap_or_default();
    // The MDS would see the name only after the download.
    curve_mds::validate_name("--name", name).map_err(|refusal| anyhow!(refusal.message))?;
    let series = Series::new(&bucket.open().await?, backup.series)
        .with_warnings(|text| print_warning(&text))
        .with_decryption(decrypt)
        .with_progress(progress::transfer("restore"));
    let backup = series.find(backup.name.as_deref()).await?;
    let new = NewVolume { name: name.to_owned(), pool, tenant };
    let work = async |cancelled| match overwrite {
        true => restore_over(mds, &series, &backup, name, !no_verify, cancelled).await,
        false => restore_new(mds, &series, &backup, &new, cancelled).await,
    };
    cancellable(work).await
}

/// Runs a restore, whose argument resolves on the first stop signal. The second one ends it at once.
pub async fn cancellable<T>(
    restore: impl AsyncFnOnce(BoxFuture<'static, ()>) -> Result<T, BackupError>,
) -> Result<T> {
    let (cancel, cancelled) = oneshot::channel();
    let first_signal = lifetime::stop_signal()?;
    let signals = async {
        first_signal.await;
        let second_signal = lifetime::stop_signal()?;
        let _ = cancel.send(());
        eprintln!("cancelling the restore; interrupt again to skip the cleanup");
        second_signal.await;
        bail!("the restore was interrupted before its cleanup had finished")
    };
    tokio::select! {
        restored = restore(cancelled.map(drop).boxed()) => Ok(restored?),
        interrupted = signals => interrupted,
    }
}
