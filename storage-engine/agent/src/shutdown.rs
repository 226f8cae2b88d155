//! Releases all volumes and mounts of a node that is shutting down. No agent will follow, so IO
//! that cannot finish must fail: the kernel would wait for it, and the shutdown with it.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use curve_client::{BlockDevice, Volume};
use curve_wire::with_causes;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

use crate::registry::{Shared, volume_span};
use crate::resume::remove_from_holder;
use crate::{Host, StateError, VolumeHandle, blocking, device};

/// The script takes up to 35 s to end the pods.
const PODS_TIMEOUT: Duration = Duration::from_secs(36);
/// How long a volume may wait for its cluster or for space: longer than an election.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const STALL_POLL: Duration = Duration::from_millis(200);
/// How long a step may take once its IO fails at once.
const FAILING_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the write-back may take.
#[derive(Clone, Copy, Debug)]
struct Limits {
    volumes: Duration,
    /// Shorter, because a file system does not tell whether it makes progress.
    mounts: Duration,
}

/// systemd waits for the script, and the script for the agent.
const WAITED_FOR: Limits =
    Limits { volumes: Duration::from_secs(150), mounts: Duration::from_secs(60) };
/// Kubelet's graceful node shutdown kills the agent, possibly only 30 s after SIGTERM. A device that
/// is still connected then would block the shutdown.
const SIGNALLED: Limits =
    Limits { volumes: Duration::from_secs(20), mounts: Duration::from_secs(20) };

pub(crate) async fn release_all(shared: &Shared, host: &Host, is_signalled: bool) {
    tracing::info!(is_signalled, "the node is shutting down; releasing its volumes");
    if timeout(PODS_TIMEOUT, host.pods_stopped()).await.is_err() {
        tracing::warn!("pods with volumes may still be running");
    }
    let limits = if is_signalled { SIGNALLED } else { WAITED_FOR };
    let volumes = shared.volumes.keys().into_iter().map(|handle| {
        release_volume(shared, host, handle, limits.volumes).instrument(volume_span(handle))
    });
    tokio::join!(join_all(volumes), release_mounts(shared, limits.mounts));
    if let Err(error) = disconnect_rest(shared).await {
        tracing::error!(error = with_causes(&error), "failed to disconnect the NBD devices");
    }
    tracing::info!("released all volumes and mounts for the node shutdown");
}

async fn release_volume(shared: &Shared, host: &Host, handle: VolumeHandle, limit: Duration) {
    let slot = shared.volumes.slot(&handle);
    let Ok(attachment) = timeout(STALL_TIMEOUT, slot.lock()).await else {
        // It is still being resumed, so it cannot be written back.
        if shared.is_paused_in_use(handle).await {
            shared.state.losses.record_failed_writes(handle);
        }
        return;
    };
    let served = attachment.as_ref().map(|served| {
        // The number of a device that was detached externally may belong to another device by now.
        let device = served.has_device().then(|| served.describe().device);
        (device, served.cache(), served.clients().1)
    });
    drop(attachment);
    if let Some((device, cache, volume)) = served {
        let store = async {
            if let Some(device) = device {
                write_back(host, device.into()).await;
            }
            if let Some(cache) = cache {
                cache.set_write_through(true);
                // `abandon` records the loss of what remains.
                let _ = cache.flush().await;
            }
        };
        tokio::select! {
            () = store => {}
            () = fail_when_late(&volume, limit) => {}
        }
    }
    if let Some(attachment) = slot.lock().await.take() {
        let _ = timeout(FAILING_TIMEOUT, attachment.abandon()).await;
    }
}

async fn write_back(host: &Host, device: PathBuf) {
    // This fails for a raw volume, which has no mounts.
    let _ = host.unmount(&device).await;
    let synced = blocking(move || {
        if device::is_in_use(&device) {
            // Any container may hold a copy of the mount. Only this call reaches it from here.
            nix::unistd::sync();
        }
        File::open(&device)?.sync_all()
    });
    if let Err(error) = synced.await {
        tracing::error!(%error, "failed to write the device back");
    }
}

/// Fails the volume's IO when it has stalled or run out of time, and returns a little later.
async fn fail_when_late(volume: &Volume, limit: Duration) {
    let began = Instant::now();
    let mut stalled_since = began;
    while stalled_since.elapsed() < STALL_TIMEOUT && began.elapsed() < limit {
        sleep(STALL_POLL).await;
        if !volume.is_stalled() {
            stalled_since = Instant::now();
        }
    }
    tracing::error!("failed to write the volume back in time; failing its IO");
    volume.close();
    sleep(FAILING_TIMEOUT).await;
}

async fn release_mounts(shared: &Shared, limit: Duration) {
    // Taken first, because a file system that is being detached is no longer listed.
    let file_systems = shared.files.file_systems();
    let abandon = async {
        sleep(limit).await;
        tracing::error!("failed to commit the file systems' changes in time; failing their IO");
        file_systems.iter().for_each(|(_, file_system)| file_system.abandon());
        sleep(FAILING_TIMEOUT).await;
    };
    tokio::select! {
        () = shared.files.stop() => {}
        () = abandon => shared.files.count_loss(),
    }
}

/// Ends whatever would outlive this process: the holder's FUSE connections, and the NBD devices.
async fn disconnect_rest(shared: &Shared) -> Result<(), StateError> {
    if let Some(holder) = &shared.holder {
        let listing = holder.clone();
        for held in blocking(move || listing.all()).await.unwrap_or_default() {
            remove_from_holder(holder, held.name).await;
        }
    }
    let Ok(driver) = shared.transports.nbd() else { return Ok(()) };
    let mut result = Ok(());
    for kept in shared.state.nbd.load(&shared.transports)? {
        let (state, driver) = (shared.state.clone(), driver.clone());
        result = result.and(blocking(move || state.nbd.clean_up(&driver, &kept.session)).await);
    }
    result
}
