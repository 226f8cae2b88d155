//! The imports of a file system. A deleted one keeps its bucket and its keys until a metaserver
//! reports that no clone or snapshot has its files.

use curve_api::proto::{Bucket, DataPolicy, Import, ImportStatus, UnusedImport};

use crate::state::refusal::invalid;
use crate::state::{Reason, Refusal, Volume};

/// Including deleted ones. Every mount fetches the list.
const IMPORTS_MAX: usize = 1024;

fn location(import: &Import) -> String {
    import.bucket.as_ref().map(Bucket::location).unwrap_or_default()
}

/// Adds or changes an import, and returns its id.
pub fn set(volume: &Volume, policy: &mut DataPolicy, wanted: Import) -> Result<u64, Refusal> {
    wanted.validate().map_err(invalid)?;
    if volume.key.is_some() {
        let message = format!(
            "file system {:?} is encrypted, but its caches would store imported data in plain text",
            volume.name
        );
        return Err(Refusal::new(Reason::Precondition, message));
    }
    let is_in_the_way = |old: &&Import| {
        !old.is_removed() && old.overlaps(&wanted) && (old.id != wanted.id || old.is_deleted)
    };
    if let Some(old) = policy.imports.iter().find(is_in_the_way) {
        let message = match old.is_deleted {
            true => format!("the import at {:?} is still being deleted", old.path),
            false => format!(
                "{:?} imports {}: delete that import, or choose a path outside of it",
                old.path,
                location(old)
            ),
        };
        return Err(Refusal::new(Reason::Precondition, message));
    }
    let id = wanted.id;
    let position = policy.imports.iter().position(|old| old.id == id);
    if position.is_none() && policy.imports.len() >= IMPORTS_MAX {
        let message = format!(
            "the file system has {IMPORTS_MAX} imports, which is the limit; a deleted one counts while \
             claims, clones or snapshots have its files"
        );
        return Err(Refusal::new(Reason::Exhausted, message));
    }
    let old = position.map(|at| policy.imports.remove(at)).unwrap_or_default();
    // New keys may be what a failing pass lacks.
    let is_request = old.is_removed() || old.error().is_some() || old.revision != wanted.revision;
    let new = Import {
        request: old.request + u64::from(is_request),
        is_deleted: false,
        status: old.status.or(Some(ImportStatus { id, ..ImportStatus::default() })),
        ..wanted
    };
    policy.imports.insert(position.unwrap_or(policy.imports.len()), new);
    Ok(id)
}

fn find(policy: &mut DataPolicy, id: u64) -> Option<&mut Import> {
    policy.imports.iter_mut().find(|import| import.id == id)
}

pub fn refresh(policy: &mut DataPolicy, id: u64) -> Result<(), Refusal> {
    let import = find(policy, id).filter(|import| !import.is_deleted);
    import.ok_or_else(|| Refusal::new(Reason::NotFound, "the import is deleted"))?.request += 1;
    Ok(())
}

pub fn delete(policy: &mut DataPolicy, id: u64) {
    if let Some(import) = find(policy, id).filter(|import| !import.is_deleted) {
        import.is_deleted = true;
        import.request += 1;
    }
}

pub fn forget(policy: &mut DataPolicy, UnusedImport { id, request }: UnusedImport) {
    policy.imports.retain(|it| (it.id, it.request) != (id, request) || !it.is_removed());
}

pub fn record_status(policy: &mut DataPolicy, status: ImportStatus) {
    let is_newer = |import: &&mut Import| {
        import.status.as_ref().is_some_and(|old| old.sequence < status.sequence)
    };
    let Some(import) = find(policy, status.id).filter(is_newer) else { return };
    import.status = Some(status).filter(|status| !(status.is_removed && import.is_deleted));
}
