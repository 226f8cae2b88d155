//! Sizes a device file by the free space of its file system.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use curve_types::ByteSize;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr, fstatvfs};

use crate::disk::SIZE_MIN;

/// Left free for the file's extent tree and for small files beside it.
const SLACK: u64 = 8 << 20;
const STEP: u64 = 1 << 20;
/// An extended attribute with the wanted size and the length that was chosen for it, in decimal. It
/// tells a file that was made smaller on purpose from one that cannot grow.
const FITTED: &str = "user.curve.fitted";

/// Bytes of a file system.
#[derive(Clone, Copy)]
struct Space {
    total: u64,
    used: u64,
    available: u64,
}

/// The size to give the empty `file`: `wanted`, or less if that does not fit. A volume's nominal
/// size includes the journal and metadata of its file system, which vary with its type and options.
pub(super) fn fit(file: &File, wanted: u64) -> io::Result<u64> {
    let space = space(file)?;
    let Some(size) = plan(space, wanted) else {
        let (wanted, available) = (ByteSize(wanted), ByteSize(space.available));
        let what = format!("the size is {wanted}, but the file system has only {available} free");
        return Err(io::Error::new(io::ErrorKind::StorageFull, what));
    };
    note_fitted(file, wanted, size);
    if size < wanted {
        let (wanted, size) = (ByteSize(wanted), ByteSize(size));
        tracing::warn!(%wanted, %size, "too little free space; creating a smaller device file");
    }
    Ok(size)
}

/// The length that a device file, of which `used` bytes are formatted, can get instead of `wanted`.
pub(super) fn reach(file: &File, used: u64, wanted: u64) -> io::Result<u64> {
    let (metadata, fitted) = (file.metadata()?, fitted(file));
    let len = metadata.len();
    let wanted = if fitted == Some(format!("{wanted} {len}")) { len } else { wanted.max(len) };
    // A growth that was killed may have allocated space already.
    let own = used.max(metadata.blocks() * 512);
    if wanted < own + STEP {
        return Ok(wanted);
    }
    let space = space(file)?;
    match plan_growth(space, own, wanted) {
        Some(size) => {
            if size < wanted {
                note_fitted(file, wanted, size);
            }
            Ok(size)
        }
        // Releases before 0.4.0 left no attribute, but a length that `fit` chose is rarely round.
        None if fitted.is_none() && len >= wanted / 2 && !len.is_multiple_of(64 * STEP) => Ok(used),
        None => {
            let [wanted, more, free] =
                [wanted, wanted - own + SLACK, space.available].map(ByteSize);
            let what =
                format!("{wanted} needs {more} more, but the file system has only {free} free");
            Err(io::Error::new(io::ErrorKind::StorageFull, what))
        }
    }
}

fn fitted(file: &File) -> Option<String> {
    let mut value = [0; 64];
    let len = fgetxattr(file, FITTED, &mut value[..]).ok()?;
    String::from_utf8(value[..len].to_vec()).ok()
}

/// Without the attribute, the status may report that the file cannot grow, so an error is harmless.
fn note_fitted(file: &File, wanted: u64, size: u64) {
    let _ = fsetxattr(file, FITTED, format!("{wanted} {size}").as_bytes(), XattrFlags::empty());
}

/// For a file that has `own` bytes. As at its creation it may stay smaller than `wanted`, but only by
/// what a file system's overhead explains, and it must get most of the increase.
fn plan_growth(space: Space, own: u64, wanted: u64) -> Option<u64> {
    let (used, available) = (space.used.saturating_sub(own), space.available.saturating_add(own));
    let least = (wanted / 8 * 7).max(own.midpoint(wanted));
    plan(Space { used, available, ..space }, wanted).filter(|size| *size >= least)
}

/// `None` if less than half fits, which is a mistake rather than overhead.
fn plan(Space { total, used, available }: Space, wanted: u64) -> Option<u64> {
    // Some FUSE file systems, and a tmpfs without a limit, report no size.
    if total == 0 || wanted.saturating_add(SLACK) <= available {
        return Some(wanted);
    }
    // Other users of the file system, such as the kubelet, need room to grow.
    let spared = SLACK + used.min(total / 5);
    let size = available.saturating_sub(spared) / STEP * STEP;
    (size >= (wanted / 2).max(SIZE_MIN)).then_some(size)
}

fn space(file: &File) -> io::Result<Space> {
    let found = fstatvfs(file)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok(Space {
        total: bytes(found.f_blocks),
        used: bytes(found.f_blocks.saturating_sub(found.f_bfree)),
        available: bytes(found.f_bavail),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_shrinks_to_the_free_space_but_not_by_more_than_half() {
        // In MiB: total, used, wanted, planned.
        let cases = [
            (960, 50, 900, Some(900)),
            (960, 50, 920, Some(852)),
            (100_000, 15_000, 100_000, Some(69_992)),
            (960, 50, 2048, None),
            (70, 4, 64, None),
            (0, 0, 920, Some(920)),
        ];
        for (total, used, wanted, planned) in cases {
            let space =
                Space { total: total << 20, used: used << 20, available: (total - used) << 20 };
            assert_eq!(plan(space, wanted << 20), planned.map(|size: u64| size << 20), "{wanted}");
        }
    }

    #[test]
    fn a_file_grows_by_most_of_the_increase_or_not_at_all() {
        // In MiB: total, used with the file, the file, wanted, planned.
        let cases = [
            (2000, 600, 512, 1024, Some(1024)),
            (1216, 915, 860, 1160, Some(1098)),
            (600, 590, 512, 576, None),
            (1000, 520, 512, 2048, None),
        ];
        for (total, used, own, wanted, planned) in cases {
            let space =
                Space { total: total << 20, used: used << 20, available: (total - used) << 20 };
            let found = plan_growth(space, own << 20, wanted << 20);
            assert_eq!(found, planned.map(|size: u64| size << 20), "{wanted}");
        }
    }
}
