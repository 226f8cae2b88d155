//! The list of a file system's trash directories, which saves a search of the whole tree for them.

use curve_api::proto::{MakeFile, RegisterTrash};
use curve_types::Ino;

use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::{Key, of_partition};
use crate::record::{TYPE, Trash};

/// Directories that the trash may have beyond an inode quota, so that `rm` still works there.
const INODE_SLACK: i64 = 1024;

pub fn inode_slack(request: &MakeFile) -> i64 {
    if request.for_trash && request.mode & TYPE == libc::S_IFDIR { INODE_SLACK } else { 0 }
}

pub fn register(t: &mut Transaction<'_>, request: RegisterTrash) -> Result<(), Abort> {
    t.put(
        Key::Trash(of_partition(t.partition()), request.ino),
        (!request.remove).then_some(&Trash {}),
    );
    Ok(())
}

pub fn list(records: &dyn Records, from: Ino, count_max: usize) -> Result<Vec<Ino>, Abort> {
    let found = records.range(Key::Trash(of_partition(records.partition()), from.0));
    found.take(count_max).map(|found| Ok(Ino(found?.0))).collect()
}
