//! Builds the reply to `curve scrub status` and the health messages about scrubs. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto;
use curve_types::{CopysetId, DeviceId, abbreviate};

use crate::log::WireId;
use crate::plan::{is_due, is_open, scrub_report};
use crate::state::{
    Comparison, Copyset, EndedScrub, Findings, RunningScrub, Scheduler, State, Volume, VolumeKind,
};
use crate::view::ClusterView;
use crate::view::lost_blocks::{self, LostBlock};

/// Volumes that a message names before it counts the rest.
const NAMES_SHOWN: usize = 10;

/// Scrub status of these copysets, or of all formed ones.
pub fn scrubs(view: ClusterView<'_>, of_volume: Option<BTreeSet<CopysetId>>) -> proto::Scrubs {
    let state = view.state;
    let wanted = |(id, copyset): &(&CopysetId, &Copyset)| {
        copyset.active && of_volume.as_ref().is_none_or(|of_volume| of_volume.contains(id))
    };
    let copysets = state.copysets.iter().filter(wanted);
    let (schedule, window_secs) = state.scrubs.windows();
    proto::Scrubs {
        schedule,
        window_secs,
        open: is_open(view),
        paused: state.paused.contains(&Scheduler::Scrub),
        copysets: copysets.map(|(id, copyset)| copyset_scrub(view, *id, copyset)).collect(),
    }
}

fn copyset_scrub(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> proto::CopysetScrub {
    let scrub = view.state.scrubs.get(&id);
    let running = |run: RunningScrub| proto::RunningScrub {
        began_unix_ms: run.began_unix_ms,
        requested: run.requested,
        replicas: copyset
            .voters
            .iter()
            .map(|voter| replica(view.state, *voter, scrub_report(view, *voter, id, run.number)))
            .collect(),
    };
    proto::CopysetScrub {
        copyset: id.0,
        pool: view.state.pools[&copyset.pool].name.clone(),
        requested: scrub.is_some_and(|scrub| scrub.requested),
        due: is_due(view, id),
        running: scrub.and_then(|scrub| scrub.running).map(running),
        last: scrub.and_then(|scrub| scrub.last.as_ref()).map(|last| ended(view.state, last)),
    }
}

fn ended(state: &State, last: &EndedScrub) -> proto::EndedScrub {
    let report = |findings: &Findings| proto::ScrubReport {
        bytes_read: findings.bytes_read,
        ended: true,
        repaired: findings.repaired,
        lost: findings.lost,
        unrepaired: findings.unrepaired,
        digest: Some(proto::TableDigest { index: last.index, value: findings.digest }),
        ..Default::default()
    };
    let replicas = last.replicas.iter();
    let comparison = match last.comparison() {
        Comparison::Alike => proto::Comparison::Alike,
        Comparison::Differ => proto::Comparison::Differ,
        Comparison::Unknown => proto::Comparison::Unknown,
    };
    proto::EndedScrub {
        began_unix_ms: last.began_unix_ms,
        ended_unix_ms: last.ended_unix_ms,
        comparison: comparison.into(),
        index: last.index,
        replicas: replicas.map(|(id, found)| replica(state, *id, Some(report(found)))).collect(),
    }
}

fn replica(
    state: &State,
    device: DeviceId,
    report: Option<proto::ScrubReport>,
) -> proto::ReplicaScrub {
    let name = state.devices.get(&device).map(|device| device.name.clone());
    proto::ReplicaScrub { device_id: device.to_wire(), name: name.unwrap_or_default(), report }
}

/// Health messages for unrepaired findings. They remain until a later scrub is clean.
pub fn finding_messages(view: ClusterView<'_>) -> Vec<String> {
    let state = view.state;
    let all = state.scrubs.iter().filter_map(|(id, scrub)| Some((*id, scrub.last.as_ref()?)));
    let (blocks, metadata): (Vec<_>, Vec<_>) = all.partition(|(id, _)| {
        state.copysets.get(id).is_none_or(|copyset| state.pools[&copyset.pool].stores_volumes())
    });
    let lost = Vec::from_iter(lost_message(view, &blocks));
    [lost, block_messages(state, &blocks), metadata_messages(state, &metadata)].concat()
}

/// The copysets whose replicas differ, and the server that disagrees with the majority in all of
/// them. A replaced server copies from the others, so it is named only if it is the sole suspect.
fn differences(
    state: &State,
    scrubs: &[(CopysetId, &EndedScrub)],
) -> (Vec<String>, Option<String>) {
    let differing = scrubs.iter().filter(|(_, last)| last.comparison() == Comparison::Differ);
    let (ids, minorities): (_, BTreeSet<_>) =
        differing.map(|(id, last)| (id.to_string(), last.minority())).unzip();
    let sole = minorities.first().filter(|only| minorities.len() == 1 && only.len() == 1);
    (ids, sole.map(|sole| names(state, sole.clone())))
}

fn names(state: &State, devices: Vec<DeviceId>) -> String {
    let name = |id| state.devices.get(&id).map_or_else(|| id.to_string(), |it| it.name.clone());
    Vec::from_iter(devices.into_iter().map(name).collect::<BTreeSet<_>>()).join(", ")
}

fn metadata_messages(state: &State, scrubs: &[(CopysetId, &EndedScrub)]) -> Vec<String> {
    let mut messages = Vec::new();
    let (differing, suspect) = differences(state, scrubs);
    if !differing.is_empty() {
        let suspects = match suspect {
            Some(name) => format!("{name} disagrees with the majority"),
            None => "no single metaserver is at fault".to_owned(),
        };
        messages.push(format!(
            "replicas of {} metadata copysets ({}) have different records, and {suspects}: see \
             `curve scrub status -o json`; this is a bug, please report it",
            differing.len(),
            differing.join(", ")
        ));
    }
    let replicas = scrubs.iter().flat_map(|(_, last)| &last.replicas);
    let unreadable = replicas.filter(|(_, found)| found.unrepaired > 0);
    let unreadable = Vec::from_iter(unreadable.map(|(device, _)| *device));
    if !unreadable.is_empty() {
        messages.push(format!(
            "scrub found unreadable records on {}: replace the disk, then run `curve scrub start`",
            names(state, unreadable)
        ));
    }
    messages
}

fn owner_name(volume: &Volume) -> String {
    let kind = match volume.kind {
        VolumeKind::Block { .. } | VolumeKind::MoveTarget | VolumeKind::MoveSnapshot => "volume",
        VolumeKind::Snapshot(_) => "snapshot",
        VolumeKind::FileSystem(_) | VolumeKind::FileData => "file system",
        VolumeKind::FileCache => "the shared cache of",
    };
    format!("{kind} {}", volume.name)
}

/// Counts the blocks that reads or scrubs have found to be lost, and names their volumes.
fn lost_message(view: ClusterView<'_>, scrubs: &[(CopysetId, &EndedScrub)]) -> Option<String> {
    let scrubbed = scrubs.iter().map(|(id, last)| (*id, last.lost()));
    let mut counts = BTreeMap::from_iter(scrubbed.filter(|(_, lost)| *lost > 0));
    let mut names = BTreeSet::new();
    let reported = lost_blocks::reported(view);
    let live = view.state.volumes.iter().filter(|(_, it)| !reported.is_empty() && !it.deleting);
    let by_stored_id = BTreeMap::from_iter(live.map(|(id, it)| (it.stored_as.unwrap_or(*id), it)));
    for (copyset, blocks) in reported {
        let mut distinct = BTreeSet::new();
        for lost in blocks {
            let found = by_stored_id.get(&lost.volume).copied();
            let Some(volume) = found else { continue };
            names.insert(owner_name(volume));
            // A snapshot shares the block with its volume.
            let volume = volume.snapshot().map_or(lost.volume, |snapshot| snapshot.volume);
            distinct.insert(LostBlock { volume, ..lost });
        }
        let count = counts.entry(copyset).or_default();
        *count = (*count).max(distinct.len() as u64);
    }
    let blocks = match counts.values().sum::<u64>() {
        0 => return None,
        1 => "1 corrupt block".to_owned(),
        count => format!("{count} corrupt blocks"),
    };
    Some(match &Vec::from_iter(names)[..] {
        [] => format!(
            "the last scrubs found {blocks} with no intact replica: `curve scrub start` shows \
             whether any volume still has them"
        ),
        names => format!(
            "{blocks} with no intact replica, in {}: restore that data from a backup",
            abbreviate(names, NAMES_SHOWN)
        ),
    })
}

fn block_messages(state: &State, scrubs: &[(CopysetId, &EndedScrub)]) -> Vec<String> {
    let mut messages = Vec::new();
    let (differing, suspect) = differences(state, scrubs);
    if !differing.is_empty() {
        let advice = match suspect {
            Some(name) => format!("{name} disagrees with the majority: replace its disk and scrub"),
            None => {
                "no single chunkserver is at fault: see `curve scrub status -o json`".to_owned()
            }
        };
        messages.push(format!(
            "replicas of {} copysets ({}) have valid checksums but different data, and {advice}",
            differing.len(),
            differing.join(", ")
        ));
    }
    let unrepaired: u64 = scrubs.iter().map(|(_, last)| last.total(|found| found.unrepaired)).sum();
    if unrepaired > 0 {
        messages.push(format!(
            "scrub found {unrepaired} corrupt blocks whose repair timed out: retry with `curve \
             scrub start`"
        ));
    }
    messages
}
