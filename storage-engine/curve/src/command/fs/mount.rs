//! `curve fs mount` and `curve fs umount`.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use curve_api::file::MOUNT_MEMORY_MIN;
use curve_attach::fuse::Session;
use curve_attach::fuse_fs::handover::{Claim, FORCE_SIGNAL, MountPoint, Process, Served};
use curve_attach::fuse_fs::{self, Mount};
use curve_client::{MdsClient, VolumeMetrics};
use curve_fs::{DiskCache, DiskCacheOptions, FileSystem, FileSystemMetrics};
use curve_types::ByteSize;
use curve_wire::telemetry::{self, MetricsPort, Registry};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::claim_names::{self, Prefer};
use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::node_name;

/// How long a forced unmount still tries to commit, so that it loses nothing in a healthy cluster.
const FORCE_GRACE: Duration = Duration::from_secs(3);
/// Delay before retrying to open a disk cache whose disk is full or failing.
const CACHE_RETRY: Duration = Duration::from_secs(60);
/// The option that changes an existing mount.
pub const REMOUNT: &str = "remount";

/// Serves until SIGTERM or SIGINT, until the directory is unmounted, or until the mount is fenced.
/// A fenced mount stays in place, and fails every call.
pub async fn run(
    mds: &MdsClient,
    name: &str,
    directory: &Path,
    options: &[String],
    memory: Option<ByteSize>,
    cache: Option<DiskCacheOptions>,
    listen_metrics: Option<SocketAddr>,
) -> Result<()> {
    telemetry::init_logging();
    let options = fuse_fs::Options::parse(options).map_err(Error::msg)?;
    if let Some(memory) = memory {
        let min = ByteSize(MOUNT_MEMORY_MIN);
        ensure!(memory.0 >= min.0, "--memory is {memory}: expected {min} or more");
    }
    let forced = force_signal()?;
    let mut claim = claim(directory)?;
    let port = MetricsPort::optional(listen_metrics, mds.certificates()).await?;
    let mut registry = Registry::default();
    let cache = cache.map(|options| Arc::new(DiskCache::new(options)));
    if let Some(cache) = &cache {
        open_cache(cache).context("open the disk cache in --cache-dir")?;
        cache.register_metrics(&mut registry);
    }
    let stop = lifetime::stop_signal()?;
    let place = claim_names::files(mds, name, Prefer::Claim).await?;
    let (file_system, options) = attach(mds, &place.name(), claim.id, options, memory).await?;
    FileSystemMetrics::register(&mut registry).add(file_system.metrics());
    let served = async {
        if let Some(cache) = &cache {
            let is_used = file_system.use_disk_cache(cache.clone());
            ensure!(
                is_used,
                "--cache-dir requires a bucket or an import, but {name} stores its data in a pool"
            );
        }
        let top = place.join_text("/");
        let mount = Mount {
            fs: file_system.clone(),
            root: file_system.directory(&top).await.with_context(|| format!("look up {top:?}"))?,
            meter: file_system.meter(&top, &VolumeMetrics::register(&mut registry)),
            number: 0,
            options,
            drop_pages: None,
        };
        let session = mount
            .mount(name, directory)
            .with_context(|| format!("mount at {}", directory.display()))?;
        println!("{name} is mounted at {}", directory.display());
        let stopped = async {
            tokio::select! {
                () = stop => Ok(()),
                failed = MetricsPort::serve(port, registry) => Ok(failed?),
            }
        };
        let served = Served { file_system: &file_system, io_deadline: options.io_deadline() };
        serve(session, served, &mut claim, &forced, stopped).await
    };
    let served = served.await;
    let drain = async {
        let detached = file_system.detach(give_up(&forced, options.io_deadline())).await;
        if let Some(cache) = &cache {
            cache.flush().await;
        }
        detached
    };
    let detached = claim.answer_during(drain, || None).await;
    claim.finish(detached.is_ok());
    served.and(detached.map_err(Into::into))
}

/// Serves until `stopped` resolves or the mount ends. Then unmounts, unless the mount was fenced.
async fn serve(
    mut session: Session,
    served: Served<'_>,
    claim: &mut Claim,
    forced: &CancellationToken,
    stopped: impl Future<Output = Result<()>>,
) -> Result<()> {
    let file_system = served.file_system;
    let ended = async {
        tokio::select! {
            outcome = stopped => outcome,
            () = session.ended() => Ok(()),
            () = forced.cancelled() => Ok(()),
            error = file_system.ended() => Err(error.into()),
        }
    };
    let outcome = claim.answer_during(ended, || session.is_connected().then_some(served)).await;
    if session.was_aborted() {
        forced.cancel();
    }
    if outcome.is_err() && file_system.is_ended() {
        // After an unmount, programs would write to the directory below the mount, and get no error.
        session.stay_mounted();
        return outcome;
    }
    let unmount = tokio::task::spawn_blocking(move || session.unmount());
    claim.answer_during(unmount, || None).await??;
    outcome
}

/// Attaches `FILE_SYSTEM` or `FILE_SYSTEM@SNAPSHOT`. Also returns the effective options.
async fn attach(
    mds: &MdsClient,
    name: &str,
    id: u64,
    options: fuse_fs::Options,
    memory: Option<ByteSize>,
) -> Result<(FileSystem, fuse_fs::Options)> {
    let (name, snapshot) = split_snapshot(name);
    let mut found = mds.get_file_system(name).await?;
    // Attaching fences an earlier session of the same name, whose process must be dead.
    let node = &node_name::of_mount(id, if snapshot.is_some() { &[] } else { &found.mounts })?;
    let defaults = found.mount_defaults.get_or_insert_default();
    defaults.memory = memory.map_or(defaults.memory, |memory| memory.0);
    let options = options.or(&defaults.options).map_err(Error::msg)?;
    Ok(match snapshot {
        Some(snapshot) => {
            (FileSystem::attach_snapshot(mds, &found, snapshot, node).await?, options.read_only())
        }
        None => (FileSystem::attach_with_info(mds, &found, node).await?, options),
    })
}

fn split_snapshot(name: &str) -> (&str, Option<&str>) {
    name.split_once('@').map_or((name, None), |(name, snapshot)| (name, Some(snapshot)))
}

/// The token is cancelled by `curve fs umount --force`.
fn force_signal() -> Result<CancellationToken> {
    let kind = SignalKind::from_raw(FORCE_SIGNAL as i32);
    let mut force = signal(kind).with_context(|| format!("listen for {FORCE_SIGNAL}"))?;
    let forced = CancellationToken::new();
    let token = forced.clone();
    tokio::spawn(async move { force.recv().await.inspect(|()| token.cancel()) });
    Ok(forced)
}

/// Resolves when an unmount must stop waiting for its changes to be committed.
async fn give_up(forced: &CancellationToken, deadline: Option<Duration>) {
    let after_force = async {
        forced.cancelled().await;
        sleep(FORCE_GRACE).await;
    };
    let _ = tokio::time::timeout(deadline.unwrap_or(Duration::MAX), after_force).await;
    tracing::warn!(
        "the unmount was forced or is past its deadline; discarding uncommitted changes"
    );
}

/// A full or failing disk must not prevent the mount: the bucket serves reads until it recovers.
fn open_cache(cache: &Arc<DiskCache>) -> std::io::Result<()> {
    use nix::libc::{EDQUOT, EIO, ENOSPC, EROFS};
    match cache.open() {
        Err(error) if matches!(error.raw_os_error(), Some(ENOSPC | EDQUOT | EIO | EROFS)) => {
            tracing::error!(%error, "failed to open the disk cache; retrying");
            let cache = cache.clone();
            std::thread::spawn(move || {
                while cache.open().is_err() {
                    std::thread::sleep(CACHE_RETRY);
                }
            });
            Ok(())
        }
        opened => opened,
    }
}

fn claim(directory: &Path) -> Result<Claim> {
    fuse_fs::check_mount_point(directory)?;
    let mount_point = MountPoint::new(directory)?;
    mount_point.wait_for_predecessors(print_wait, |pid| {
        eprintln!(
            "warning: process {pid} of an earlier mount does not answer; its last changes will be \
             committed when it resumes"
        );
    });
    // Another mount may have waited for the same predecessor.
    fuse_fs::check_mount_point(directory)?;
    mount_point.claim().context("listen for later mounts of this directory")
}

fn print_wait(pid: i32) {
    eprintln!("waiting for process {pid} to commit the changes of its mount");
}

/// Changes the flags of a mount. Asks the cluster only if the file system's defaults matter, so that
/// `remount,ro` works in an outage.
pub fn remount(
    cluster: &ClusterArgs,
    name: &str,
    directory: &Path,
    words: &[String],
) -> Result<()> {
    let words = Vec::from_iter(words.iter().filter(|word| *word != REMOUNT));
    let mut options = fuse_fs::Options::parse(&words).map_err(Error::msg)?;
    let (name, snapshot) = split_snapshot(name);
    if snapshot.is_some() {
        options = options.read_only();
    }
    if fuse_fs::clears_flags(directory, options)? {
        lifetime::run_command(async {
            let mds = cluster.connect().await?;
            let name = claim_names::files(&mds, name, Prefer::Claim).await?.volume;
            let found = mds.get_file_system(&*name).await?;
            let defaults = found.mount_defaults.unwrap_or_default();
            options = options.or(&defaults.options).map_err(Error::msg)?;
            Ok(())
        })
        .context("get the default mount options")?;
    }
    Ok(fuse_fs::remount(directory, options)?)
}

/// Unmounts, and waits until the mount's process has committed its changes. `force` also ends the
/// wait of a process that is unmounted already.
pub fn unmount(directory: &Path, force: bool) -> Result<()> {
    // Resolving a trailing slash would send a request, which waits in an outage.
    let directory = directory.components().as_path();
    // Connected first: the process may exit before umount(2) returns.
    let processes = MountPoint::new(directory)?.processes();
    match fuse_fs::unmount(directory, force) {
        Err(error) if force && error.kind() == ErrorKind::NotFound && !processes.is_empty() => {}
        unmounted => unmounted?,
    }
    processes.iter().filter(|_| force).try_for_each(Process::force)?;
    let committed =
        processes.into_iter().try_for_each(|process| process.wait_committed(print_wait));
    committed.context("it is unmounted")
}
