//! Local changes to data and attributes. They are possible where another mount needs a recall to
//! see the inode: it is delegated itself, or was created in a directory that has stayed delegated.

use curve_api::file::mutation::{Changed, Kind, WriteBack};
use curve_api::file::{INLINE_LEN_MAX, now_ns};
use curve_api::proto::{FileAttributes, FileVersion, SetAttributes, WriteFile};
use curve_client::clock::now;
use curve_types::{Ino, ciphertext};

use super::delegation::write_back_at;
use super::{Cache, Slices, State};
use crate::inode::is_directory;

/// Only a synchronous write compacts and packs a file, so one must follow after this much inline
/// data, or 64 slices.
const QUEUED_COST_MAX: usize = 2 * INLINE_LEN_MAX;
const SLICE_COST: usize = QUEUED_COST_MAX / 64;

/// An operation that may be applied locally.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    Write(&'a WriteFile),
    SetAttributes(&'a SetAttributes),
}

impl From<Change<'_>> for Kind {
    fn from(change: Change<'_>) -> Self {
        match change {
            Change::Write(args) => Self::Write(args.clone()),
            Change::SetAttributes(args) => Self::SetAttributes(*args),
        }
    }
}

impl State {
    /// The inode whose delegation covers this one.
    fn delegation_of(&self, ino: Ino) -> Option<Ino> {
        if self.delegated.contains_key(&ino) {
            return Some(ino);
        }
        let directory = self.inodes.get(&ino)?.created_in?;
        (self.delegated.get(&directory)?.first_ino <= ino.0).then_some(directory)
    }
}

impl Cache {
    /// Calls `begin` with the delegation that covers a file of this size, under the cache's lock.
    pub fn under_delegation<T>(
        &self,
        ino: Ino,
        size: u64,
        begin: impl FnOnce(Ino) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.state();
        let delegation = state.delegation_of(ino)?;
        state.valid(delegation)?;
        let file = state.valid(ino)?.attributes?;
        if file.flags != 0 || file.links == 0 || file.size != size {
            return None;
        }
        state.delegated.entry(delegation).and_modify(|delegation| delegation.used_at = now());
        begin(delegation)
    }

    /// Applies a write or a change of attributes, if `enqueue` accepts it under the cache's lock.
    /// Returns the reply that the partition will give. On `None` it must be sent synchronously.
    pub fn change(
        &self,
        ino: Ino,
        change: Change<'_>,
        enqueue: impl FnOnce(WriteBack) -> bool,
    ) -> Option<Changed> {
        let mut state = self.state();
        let delegation = state.delegation_of(ino)?;
        state.valid(delegation)?;
        let cached = state.valid(ino)?;
        let before = cached.attributes.filter(|found| found.flags == 0 && found.links > 0)?;
        let at_ns = now_ns().max(before.changed_ns + 1);
        let (after, cost) = match change {
            Change::Write(args) => (after_write(before, args, at_ns)?, cost(args)),
            Change::SetAttributes(args) => (after_set(before, args, at_ns)?, 0),
        };
        let write_back = WriteBack { delegation: Some(delegation), ..write_back_at(at_ns, ino.0) };
        if cached.queued_cost + cost > QUEUED_COST_MAX || !enqueue(write_back) {
            return None;
        }
        state.delegated.entry(delegation).and_modify(|delegation| delegation.used_at = now());
        self.kernel_cache.invalidate(&[ino]);
        let cached = state.entry(ino);
        (cached.attributes, cached.slices) = (Some(after), Slices::Unknown);
        cached.queued_cost += cost;
        cached.unflushed += 1;
        Some(Changed { attributes: after, before: Some(before.version()) })
    }
}

fn cost(args: &WriteFile) -> usize {
    args.appended.len()
        + args.slices.iter().map(|slice| SLICE_COST + slice.data.len()).sum::<usize>()
}

/// Only for inline writes that extend the file. The effect of an overwrite depends on its slices,
/// and a block may have to be uploaded again if its reservation has expired.
fn after_write(mut file: FileAttributes, args: &WriteFile, time: i64) -> Option<FileAttributes> {
    if args.slices.iter().any(|slice| slice.at < file.size || !slice.is_inline()) {
        return None;
    }
    let appended = match args.is_appended_encrypted {
        true => ciphertext::plain_len(args.appended.len())? as u64,
        false => args.appended.len() as u64,
    };
    file.size = args.slices.last().map_or(file.size + appended, |last| last.end());
    file.data_len += appended + args.slices.iter().map(|slice| u64::from(slice.len)).sum::<u64>();
    let has_time = args.shown_ns != 0 && args.before_ns == file.modified_ns;
    let times = match has_time || args.keeps_write_time {
        true => file.version().after_write(args.shown_ns, args.before_ns),
        false => FileVersion { modified_ns: time, changed_ns: time },
    };
    (file.modified_ns, file.changed_ns) = (times.modified_ns, times.changed_ns);
    Some(file)
}

fn after_set(mut inode: FileAttributes, args: &SetAttributes, time: i64) -> Option<FileAttributes> {
    if args.size.is_some() || args.flags.is_some() {
        return None;
    }
    inode.mode = args.permissions.map_or(inode.mode, |mode| inode.mode & libc::S_IFMT | mode);
    if args.drop_privileges && !is_directory(inode.mode) {
        let is_for_group = inode.mode & libc::S_IXGRP != 0;
        inode.mode &= !(libc::S_ISUID | if is_for_group { libc::S_ISGID } else { 0 });
    }
    Some(FileAttributes {
        uid: args.uid.unwrap_or(inode.uid),
        gid: args.gid.unwrap_or(inode.gid),
        accessed_ns: args.accessed_ns.unwrap_or(inode.accessed_ns),
        modified_ns: args.modified_ns.unwrap_or(inode.modified_ns),
        changed_ns: time,
        ..inode
    })
}
