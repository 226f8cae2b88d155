//! The list of a file system's trash directories, which saves a search of the whole tree for them.

use curve_wire::proto::RegisterTrash;

use crate::key::{Key, of_partition};
use crate::record::Trash;
use crate::transaction::{Abort, Records, Transaction};

pub fn register(t: &mut Transaction<'_>, request: RegisterTrash) -> Result<(), Abort> {
    t.put(
        Key::Trash(of_partition(t.partition()), request.ino),
        (!request.remove).then_some(&Trash {}),
    );
    Ok(())
}

pub fn list(records: &dyn Records, from: u64, count_max: usize) -> Result<Vec<u64>, Abort> {
    let found = records.range(Key::Trash(of_partition(records.partition()), from));
    found.take(count_max).map(|found| Ok(found?.0)).collect()
}
