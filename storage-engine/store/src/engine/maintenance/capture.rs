//! Captures the state of all groups for a checkpoint. Does no IO.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::CopysetId;

use crate::StoreError;
use crate::checkpoint::GroupMeta;
use crate::checkpoint::directory::GroupImage;
use crate::engine::core::{Core, PendingInstall};
use crate::engine::group_state::{Child, GroupInner};
use crate::map::chunk_map::Page;
use crate::space::Space;
use crate::wal::capture::Capture;

/// Where a captured group came from.
pub(super) struct Source {
    pub group: Arc<GroupInner>,
    /// The group's space, or that of the snapshot which replaces it.
    pub space: Arc<Space>,
    /// An install replaces the log, so none of its entries is needed.
    pub log_replaced: bool,
}

/// The groups that the WAL had at `start`, and their split children, sorted by id.
pub(super) fn capture_groups(
    core: &Core,
    start: &Capture,
    installs: &[PendingInstall],
) -> Result<Vec<(GroupImage, Source)>, StoreError> {
    let mut captured = Vec::with_capacity(start.groups.len());
    for id in start.groups.keys() {
        captured.extend(capture(core, *id, start, installs)?);
    }
    captured.sort_by_key(|(image, _)| image.id);
    Ok(captured)
}

/// The pages that the ledger counts and that no captured group has: those of deleted volumes, of
/// installs in progress, and of groups that are not in the checkpoint.
pub(super) fn capture_dropped(core: &Core, captured: &[(GroupImage, Source)]) -> Vec<Arc<Page>> {
    let mut dropped = Vec::new();
    for space in core.spaces() {
        let mut tables = space.capture();
        dropped.append(&mut tables.dropped);
        // A group that was removed since its capture has its pages twice, which is harmless.
        if !captured.iter().any(|(_, source)| Arc::ptr_eq(&source.space, &space)) {
            dropped.extend(tables.chunks.pages().map(|(_, page)| page.clone()));
        }
    }
    dropped
}

/// Captures a group and its split children. Returns nothing if the group was removed since `start`:
/// the removal becomes durable before the checkpoint does, so the group's log would refer to freed
/// payloads.
fn capture(
    core: &Core,
    id: CopysetId,
    start: &Capture,
    installs: &[PendingInstall],
) -> Result<Vec<(GroupImage, Source)>, StoreError> {
    let known = start.groups.get(&id).copied().unwrap_or_default();
    let group = core.groups.read().get(&id).cloned();
    let mut meta = GroupMeta {
        vote: known.vote,
        applied: None,
        last_purged: known.last_purged,
        lost: known.lost,
        first_lsn: known.first_lsn,
        state: Bytes::new(),
    };
    // A group recreated under the same id is not the one that the WAL had at `start`.
    let Some(group) = group.filter(|group| group.first_lsn_is(known.first_lsn)) else {
        return Ok(Vec::new());
    };
    let install = installs.iter().find(|s| Arc::ptr_eq(&s.group, &group));
    let mut log_replaced = false;
    // Capture whole entries only.
    let excluded = group.lock_apply();
    if let Some(install) = install {
        meta.applied = Some(install.applied);
        meta.state = install.state.clone();
        log_replaced = !group.log().holds(install.applied);
        if log_replaced {
            meta.first_lsn = start.lsn;
        }
        if meta.last_purged.is_none_or(|purged| purged.index < install.applied.index) {
            meta.last_purged = Some(install.applied);
        }
    } else {
        (meta.applied, meta.state) = group.state()?;
    }
    let space = install.map_or(&group.space, |install| &install.staged).clone();
    let image = GroupImage { id, meta, chunks: space.snapshot(), placed: Vec::new() };
    // Children split off so far join this checkpoint. The chunks of a later split are still in the
    // captured map.
    let children = group.children();
    let mut captured: Vec<_> = children.iter().map(|it| capture_child(it, start.lsn)).collect();
    drop(children);
    drop(excluded);
    captured.push((image, Source { group, space, log_replaced }));
    Ok(captured)
}

fn capture_child(child: &Child, lsn: u64) -> (GroupImage, Source) {
    let group = child.group.clone();
    group.created_at(lsn);
    let (applied, state) = group.captured_state();
    let meta = GroupMeta {
        vote: group.log().vote,
        applied,
        last_purged: applied,
        lost: None,
        first_lsn: lsn,
        state,
    };
    let space = group.space.clone();
    let image = GroupImage { id: group.id, meta, chunks: space.snapshot(), placed: Vec::new() };
    (image, Source { group, space, log_replaced: false })
}
