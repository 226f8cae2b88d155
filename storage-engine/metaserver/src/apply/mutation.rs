//! Executes one mutation against a partition's records, by calling the operation for its kind.

use curve_api::file::mutation::{Granted, InodeNumbers, Kind, Mutation, Numbers, Output, Response};
use curve_types::Ino;

use crate::Errno;
use crate::ops::data::{blocks, cache_index, content, fragmented, inline};
use crate::ops::transaction::Transaction;
use crate::ops::{
    delegation, file_locks, grants, imported, inodes, namespace, orphans, quota, repair, replay,
    trash,
};
use crate::record::access::{Abort, Records, WriteSet};
use crate::snapshots::clone::clone_files;
use crate::snapshots::{self, catalog, import, purge};

/// Computes a mutation's reply and write set without storing anything. `next_ino` is the number for
/// a new inode. Must be deterministic across replicas: no clock, no randomness.
pub fn execute(
    records: &dyn Records,
    mutation: Mutation,
    next_ino: Ino,
) -> Result<(Response, WriteSet), Abort> {
    let mut t = Transaction::new(records);
    file_locks::check_session(&t, next_ino.partition(), mutation.session)?;
    let is_bulk = matches!(
        mutation.kind,
        Kind::DeleteOrphans(_)
            | Kind::DeleteClosed(_)
            | Kind::CloneFiles(_)
            | Kind::ImportRecords(_)
            | Kind::ImportFiles(_)
    );
    let output = dispatch(&mut t, mutation, next_ino)?;
    orphans::debug_assert_recorded(&t);
    // No mount needs the attributes of a deleted or cloned tree's inodes, and there may be many.
    let changed = if is_bulk { &[] } else { t.changed() };
    let attributes = |ino: &Ino| Ok(t.inode(*ino)?.attributes(*ino));
    let changed = changed.iter().map(attributes).collect::<Result<_, Abort>>()?;
    Ok((Response::applied(changed, output), t.into_write_set()))
}

fn dispatch(t: &mut Transaction<'_>, mutation: Mutation, next_ino: Ino) -> Result<Output, Abort> {
    let Mutation { kind, now_ns: now, session, partitions, expired, allows_inode_quota, .. } =
        mutation;
    let expired = expired.as_ref();
    let partition = next_ino.partition();
    Ok(match kind {
        Kind::MakeRoot(permissions) => inodes::make_root(t, now, permissions)?.into(),
        Kind::Make(request) => inodes::place_and_make(t, now, request, next_ino)?.into(),
        Kind::Link(request) => namespace::link(t, now, request)?.into(),
        Kind::Unlink(request) => namespace::unlink(t, now, &request)?.into(),
        Kind::Rmdir(request) => namespace::rmdir(t, now, &request)?.into(),
        Kind::RemoveTree(request) => namespace::remove_tree(t, now, &request)?.into(),
        Kind::Rename(request) => inodes::rename(t, now, request, next_ino)?.into(),
        Kind::SetAttributes(request) => inodes::set_attributes(t, now, &request)?.into(),
        Kind::NoteAccess(request) => inodes::note_access(t, now, &request)?.into(),
        Kind::SetXattr(request) => inodes::set_xattr(t, now, request)?.into(),
        Kind::RemoveXattr(request) => inodes::remove_xattr(t, now, &request)?.into(),
        Kind::ReserveBlocks(request) => {
            match expired {
                Some(_) => blocks::expire(t, now, expired)?,
                None => replay::expire_reservations(t, now, request.for_move)?,
            }
            blocks::reserve(t, now, session, request.for_move)?.into()
        }
        Kind::ExpireReservations => blocks::expire(t, now, expired)?.into(),
        Kind::Write(request) => content::write(t, now, session, request)?.into(),
        Kind::Allocate(request) => inodes::allocate(t, now, &request)?.into(),
        Kind::CopyRange(request) => content::copy(t, now, &request)?.into(),
        Kind::Compact(request) => content::compact(t, now, session, &request)?.into(),
        Kind::Pack(request) => inline::pack(t, now, request)?.into(),
        Kind::ForgetFragmented(file) => fragmented::unmark(t, &file)?.into(),
        Kind::ForgetBlocks(request) => blocks::forget(t, now, &request)?.into(),
        Kind::KeepOrphans(inos) => orphans::keep_alive(t, now, &inos)?.into(),
        Kind::DeleteOrphans(inos) => orphans::delete(t, now, &inos)?.into(),
        Kind::DeleteClosed(files) => orphans::delete_closed(t, now, &files)?.into(),
        Kind::Lock(request) => {
            t.inode(Ino(request.ino))?;
            file_locks::set(t, now, expired, partitions, &request)?.into()
        }
        Kind::KeepLocks => file_locks::keep_alive(t, now, partition, session)?.into(),
        Kind::EndSession => {
            file_locks::end(t, partition, session);
            delegation::forget(t, partition, session);
            Output::default()
        }
        Kind::SetQuota(request) => quota::set(t, now, &request)?.into(),
        Kind::SetCeiling(ceiling) => quota::set_ceiling(t, ceiling)?.into(),
        Kind::ReserveQuota(request) => Granted(grants::reserve(t, now, request)?).into(),
        Kind::ExpireGrants => grants::expire(t, now, expired)?.into(),
        Kind::Delegate(ino) => {
            delegation::begin(t, ino, allows_inode_quota)?;
            InodeNumbers { first: next_ino }.into()
        }
        Kind::ReturnDelegation(ino) => delegation::end(t, ino, t.records().session())?.into(),
        Kind::RevokeDelegation(ino, owner) => delegation::end(t, ino, owner.0)?.into(),
        // Recalls normally bypass the log. Only a leader that was just elected may log one.
        Kind::Recall(_) => Output::default(),
        Kind::RepairInode(request) => repair::inode(t, now, &request, next_ino)?.into(),
        Kind::RepairEntry(request) => repair::entry(t, now, request)?.into(),
        Kind::AdmitCached(request) => cache_index::admit(t, now, request)?.into(),
        Kind::ForgetCached(blocks) => cache_index::forget(t, &blocks)?.into(),
        Kind::PinFile(request) => cache_index::pin_file(t, request)?.into(),
        Kind::RegisterTrash(request) => trash::register(t, request)?.into(),
        Kind::BeginImport(request) => imported::begin(t, now, request)?.into(),
        Kind::ImportFiles(request) => Numbers(imported::apply(t, now, request, next_ino)?).into(),
        kind => return dispatch_snapshots(t, now, kind, next_ino),
    })
}

fn dispatch_snapshots(
    t: &mut Transaction<'_>,
    now: i64,
    kind: Kind,
    next_ino: Ino,
) -> Result<Output, Abort> {
    Ok(match kind {
        Kind::BeginSnapshot => {
            snapshots::begin(t, now, next_ino)?;
            Numbers(vec![next_ino.0]).into()
        }
        Kind::PrepareSnapshot(request) => snapshots::prepare(t, now, request)?.into(),
        Kind::FreezeSnapshot(id) => Numbers(snapshots::freeze(t, now, id)?).into(),
        Kind::CutSnapshot(id) => snapshots::cut(t, id)?.into(),
        Kind::NameSnapshot(request) => catalog::add(t, request)?.into(),
        Kind::DeleteSnapshot(name) => catalog::remove(t, &name)?.into(),
        Kind::DropSnapshot(id) => snapshots::drop_snapshot(t, id)?.into(),
        Kind::PurgeSnapshot(id) => purge::purge(t, now, id)?.into(),
        Kind::ReserveInodes => InodeNumbers { first: next_ino }.into(),
        Kind::CloneFiles(request) => Numbers(clone_files(t, now, request, next_ino)?).into(),
        Kind::SkipNumbers(unused) => {
            InodeNumbers { first: import::skip_numbers(t, unused, next_ino)? }.into()
        }
        Kind::ImportRecords(batch) => import::import(t, now, batch)?.into(),
        // Earlier layers handle batches and the steps of intents, wherever they are valid.
        _ => return Err(Errno::EINVAL.into()),
    })
}
