//! Refuses mutations that grow the records while a voter's disk is short of space.
//!
//! The leader decides before it logs a command, so replicas need not agree on their free space. It
//! cannot simply reply: the command may be a duplicate of one that has been executed, or a batch of
//! which only a part is refused. It therefore logs a placeholder for each refused mutation, and
//! replies are deduplicated as usual. The placeholder sets an xattr without a name, which replicas
//! of every version refuse with `ERANGE` and no effect. The leader passes that on as `ENOSPC`.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::file::mutation::{Failure, Kind, Mutation, Response};
use curve_api::proto::{RecordsFill, SetXattr};
use curve_types::{CopysetId, Ino};

use crate::Errno;
use crate::ops::namespace::NAME_LEN_MAX;

/// The copysets that have a voter whose disk is short of space, according to the MDS.
#[derive(Default)]
pub struct ShortCopysets {
    pub full: BTreeSet<CopysetId>,
    pub exhausted: BTreeSet<CopysetId>,
    /// The least headroom among the voters that are nearly full.
    pub headroom: BTreeMap<CopysetId, u64>,
}

impl ShortCopysets {
    pub fn fill(&self, copyset: CopysetId) -> RecordsFill {
        match (self.exhausted.contains(&copyset), self.full.contains(&copyset)) {
            (true, _) => RecordsFill::Exhausted,
            (false, true) => RecordsFill::Full,
            (false, false) => RecordsFill::Ample,
        }
    }
}

/// The fill from which a mutation is refused. `None` if it frees space, adds a bounded amount, or
/// is a step of removal or garbage collection.
fn refused_from(kind: &Kind) -> Option<RecordsFill> {
    match kind {
        // With a trash, a removal is a rename into directories that it may have to make.
        Kind::Make(request) if request.for_trash => None,
        // Those directories get the ACLs of the originals.
        Kind::SetXattr(request) if crate::ops::acl::is_acl(&request.name) => None,
        Kind::Rename(request) if request.whiteout.is_some() => Some(RecordsFill::Full),
        Kind::ImportFiles(request) if request.entries.iter().all(|it| it.is_removed) => None,
        Kind::Make(_)
        | Kind::ImportFiles(_)
        | Kind::MakeRoot(_)
        | Kind::Link(_)
        | Kind::SetXattr(_)
        | Kind::CopyRange(_)
        | Kind::CloneFiles(_)
        | Kind::ImportRecords(_)
        | Kind::Delegate(_) => Some(RecordsFill::Full),
        // `write` has accepted this data already, and its block map is small.
        Kind::Write(_) | Kind::AdmitCached(_) => Some(RecordsFill::Exhausted),
        // Only a new metadata copy lets go of the records that the old ones keep.
        Kind::BeginSnapshot => Some(RecordsFill::Exhausted),
        _ => None,
    }
}

/// Replaces the refused mutations of a command with placeholders. Returns the delegated inodes whose
/// write-backs grow the records: those were acknowledged and must succeed, so the caller recalls
/// the delegations instead. The disk counts as full for a mutation unless it `may_grow`.
pub fn admit(
    command: &mut Mutation,
    fill: RecordsFill,
    mut may_grow: impl FnMut(&Kind) -> bool,
) -> BTreeSet<Ino> {
    let mut to_recall = BTreeSet::new();
    let mutations = match &mut command.kind {
        Kind::Batch(members) => &mut members[..],
        _ => std::slice::from_mut(command),
    };
    for mutation in mutations {
        let fill = if may_grow(&mutation.kind) { fill } else { fill.max(RecordsFill::Full) };
        let limit = refused_from(&mutation.kind).filter(|_| fill >= RecordsFill::Full);
        let Some(limit) = limit else { continue };
        match (mutation.write_back, &mutation.kind) {
            (Some(_), Kind::Make(request)) => to_recall.extend([Ino(request.parent)]),
            (Some(write_back), _) => to_recall.extend(write_back.delegation),
            // A mutation with an intent was admitted at its first step.
            (None, _) if mutation.intent.is_some() || fill < limit => {}
            (None, _) => mutation.kind = Kind::SetXattr(SetXattr::default()),
        }
    }
    to_recall
}

/// Whether a command, as its sender wrote it, can fail with an `ERANGE` of its own. The kernel lets
/// no such request through to a mount.
pub fn has_invalid_xattr_name(command: &Mutation) -> bool {
    match &command.kind {
        Kind::Batch(members) => members.iter().any(has_invalid_xattr_name),
        Kind::SetXattr(request) => !(1..=NAME_LEN_MAX).contains(&request.name.len()),
        _ => false,
    }
}

/// Turns the results of placeholders into `ENOSPC`.
pub fn report_refusals(response: &mut Response) {
    response.for_each_mut(&mut |response| {
        if response.errno() == Some(Errno::ERANGE.0) {
            response.result = Err(Failure::Refused(Errno::ENOSPC.0));
        }
    });
}
