//! Waits for the scrub that the MDS requests when a local volume has moved. Blocks that the old disk
//! could not read do not stop a move, so only this scrub tells whether the volume is whole.

use std::time::Instant;

use anyhow::{Result, ensure};
use curve_api::proto::{CopysetScrub, CopysetStatus, Health, Scrubs, VolumeRef, volume_ref};
use curve_client::MdsClient;
use curve_types::METADATA_CLASS;

use crate::command::disk::DEAD_AFTER;
use crate::command::scrub::{is_requested, total, wait_for_end};

/// Whether any of these servers stores volumes, as opposed to file system metadata.
pub async fn has_chunkserver(mds: &MdsClient, names: &[String]) -> Result<bool> {
    let disks = mds.status().await?.devices;
    Ok(disks.iter().any(|disk| names.contains(&disk.name) && disk.device_class != METADATA_CLASS))
}

/// Fails if any local volume has lost blocks, or cannot be checked. The MDS does not record where a
/// volume has been, so a drain checks them all, and can then be repeated.
pub async fn verify_all(mds: &MdsClient) -> Result<()> {
    let pools = mds.list_pools().await?.into_iter().filter_map(|status| status.pool);
    let local = Vec::from_iter(pools.filter(|pool| pool.replicas == 1).map(|pool| pool.name));
    if local.is_empty() {
        return Ok(());
    }
    verify(mds, None, |scrub| local.contains(&scrub.pool)).await
}

/// Fails if the volume has lost blocks, or cannot be checked.
pub async fn verify_volume(mds: &MdsClient, name: &str) -> Result<()> {
    verify(mds, Some(name), |_| true).await
}

async fn verify(
    mds: &MdsClient,
    volume: Option<&str>,
    is_wanted: impl Fn(&CopysetScrub) -> bool,
) -> Result<()> {
    let by_name = volume.map(|name| VolumeRef { by: Some(volume_ref::By::Name(name.to_owned())) });
    let mut available_at = Instant::now();
    let can_end = async |scrubs: &Scrubs| {
        ensure!(
            !scrubs.paused,
            "the data has moved, but is not checked for lost blocks, because scrubs are paused: \
             run `curve scheduler resume scrub`; `curve status` then reports any that the scrub finds"
        );
        let is_pending = |status: &CopysetStatus| {
            scrubs.copysets.iter().any(|scrub| scrub.copyset == status.id && is_requested(scrub))
        };
        let statuses = mds.copysets(by_name.clone()).await?;
        if !statuses.iter().any(|status| status.health() == Health::Error && is_pending(status)) {
            available_at = Instant::now();
        }
        ensure!(
            available_at.elapsed() < DEAD_AFTER,
            "the data has moved, but cannot be checked for lost blocks, because it is unavailable: \
             see `curve status`"
        );
        Ok(())
    };
    let scrubs = wait_for_end(mds, volume, is_wanted, can_end).await?;
    let ended = scrubs.copysets.iter().filter_map(|scrub| scrub.last.as_ref());
    let unreadable = ended.map(|last| total(&last.replicas, |it| it.lost + it.unrepaired));
    let unreadable: u64 = unreadable.sum();
    ensure!(
        unreadable == 0,
        "the data has moved, but {unreadable} blocks of 4 KiB are unreadable: `curve status` names \
         the local volumes; restore them from a backup"
    );
    Ok(())
}
