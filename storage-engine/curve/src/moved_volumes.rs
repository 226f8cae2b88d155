//! Waits for the scrub that the MDS requests when a local volume has moved. Blocks that the old disk
//! could not read do not stop a move, so only this scrub tells whether the volume is whole.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_client::MdsClient;
use curve_wire::proto::{CopysetScrub, CopysetStatus, Health};

use crate::command::disk::DEAD_AFTER;
use crate::command::scrub::{is_requested, percent_read, total};
use crate::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The IDs of the local copysets that a drain of these chunkservers must verify. One whose scrub
/// is pending may have left them just before.
pub async fn copysets_to_verify(mds: &MdsClient, chunkservers: &[String]) -> Result<BTreeSet<u32>> {
    let pools = Vec::from_iter(mds.list_pools().await?.into_iter().filter_map(|it| it.pool));
    let is_local = |copyset: &CopysetStatus| {
        pools.iter().any(|pool| pool.name == copyset.pool && pool.replicas == 1)
    };
    let local = Vec::from_iter(mds.copysets(None).await?.into_iter().filter(is_local));
    if local.is_empty() {
        return Ok(BTreeSet::new());
    }
    let pending = mds.scrubs(None).await?.copysets.into_iter().filter(is_requested);
    let pending = BTreeSet::from_iter(pending.map(|scrub| scrub.copyset));
    let is_wanted = |copyset: &&CopysetStatus| {
        pending.contains(&copyset.id)
            || copyset.replicas.iter().any(|replica| chunkservers.contains(&replica.name))
    };
    Ok(local.iter().filter(is_wanted).map(|copyset| copyset.id).collect())
}

/// Fails if one of the copysets has lost blocks, or stays unavailable before its scrub has ended.
pub async fn verify(mds: &MdsClient, copysets: &BTreeSet<u32>) -> Result<()> {
    if copysets.is_empty() {
        return Ok(());
    }
    let bar = progress::percent("verify");
    bar.set_length(100 * copysets.len() as u64);
    let mut available_at = Instant::now();
    loop {
        let mut scrubs = mds.scrubs(None).await?;
        scrubs.copysets.retain(|scrub| copysets.contains(&scrub.copyset));
        let pending = Vec::from_iter(scrubs.copysets.iter().filter(|scrub| is_requested(scrub)));
        let statuses = mds.copysets(None).await?;
        if scrubs.paused || pending.is_empty() {
            return ensure_whole(&scrubs.copysets, &statuses);
        }
        let read = pending.iter().filter_map(|scrub| scrub.running.as_ref()).map(percent_read);
        bar.set_position(100 * (copysets.len() - pending.len()) as u64 + read.sum::<u64>());
        let is_pending = |it: &&CopysetStatus| pending.iter().any(|scrub| scrub.copyset == it.id);
        if statuses.iter().filter(is_pending).all(|it| it.health() != Health::Error) {
            available_at = Instant::now();
        }
        ensure!(
            available_at.elapsed() < DEAD_AFTER,
            "the data has moved, but cannot be checked for lost blocks, because it is unavailable: \
             see `curve status`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn ensure_whole(scrubs: &[CopysetScrub], statuses: &[CopysetStatus]) -> Result<()> {
    let is_on_current_disk = |scrub: &CopysetScrub| {
        let scrubbed = scrub.last.iter().flat_map(|last| &last.replicas);
        let status = statuses.iter().find(|status| status.id == scrub.copyset);
        let current = status.and_then(|status| status.replicas.first());
        current.is_none_or(|current| scrubbed.into_iter().any(|it| it.name == current.name))
    };
    // Scrubs are paused, or the MDS is from a version that requests none.
    if !scrubs.iter().all(is_on_current_disk) {
        eprintln!(
            "warning: the data has not been checked for lost blocks on its current disk: run \
             `curve scrub start --wait`"
        );
    }
    let ended = scrubs.iter().filter_map(|scrub| scrub.last.as_ref());
    let unreadable = ended.map(|last| total(&last.replicas, |it| it.lost + it.unrepaired));
    let unreadable: u64 = unreadable.sum();
    ensure!(
        unreadable == 0,
        "the data has moved, but {unreadable} blocks of 4 KiB are unreadable: `curve status` names \
         the volumes; restore them from a backup"
    );
    Ok(())
}
