//! Decides whether a volume is blank, and formats it so that a kill at any point can be repeated.
//!
//! A missing signature proves nothing, because a damaged superblock has none. A volume is blank only
//! if all its allocated blocks are zero, or if it has the *mark*: a block that is written before
//! mkfs starts, and erased before the first mount. The mark is in the volume, so it follows the
//! volume to other nodes, and into clones and backups.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::blocking;
use super::filesystem::{self, Content, FilesystemError};
use crate::attachments::AttachError;
use crate::capability::FsType;
use crate::error::CsiError;

/// The start of the mark. The rest of its block is zero. Stored in volumes, so it must not change.
const MARK: &[u8] = b"Curve: the format of this volume has not finished, and it has no data.\n";
/// The engine writes such a block atomically.
const BLOCK: usize = 4096;
/// The mark is near the end of this many bytes, which mkfs leaves alone at every size. The tables of
/// ext4 end within 42 MiB, and the second allocation group of XFS starts after 75 MiB.
const MARKED_AREA: u64 = 64 << 20;
/// Its distance from that end. In a smaller volume, mkfs zeroes the last 128 KiB.
const MARK_MARGIN: u64 = 256 << 10;
/// The offset of `sb_inprogress` in the superblock of XFS, which mkfs.xfs clears last.
const XFS_IN_PROGRESS: u64 = 126;
/// The range of one request for allocated blocks. Its answer then fits a gRPC message.
const WINDOW: u64 = 1 << 30;
const READ_LEN: usize = 1 << 20;

/// Detects the content of a device, and fails if it has data but no signature. `allocated` returns
/// the parts of a range that may have data.
pub async fn inspect<F>(
    device: &Path,
    read_only: bool,
    allocated: impl Fn(Range<u64>) -> F,
) -> Result<Content, CsiError>
where
    F: Future<Output = Result<Vec<Range<u64>>, AttachError>>,
{
    let (size, is_marked) = read(device, |file| Ok((size_of(file)?, has_mark(file)?))).await?;
    match (filesystem::probe(device).await?, is_marked) {
        (None, true) => return Ok(Content::Blank { zeroed: false }),
        (Some(Content::Filesystem(FsType::Xfs)), true)
            if read(device, is_xfs_unfinished).await? =>
        {
            return Ok(Content::Blank { zeroed: false });
        }
        // mkfs has finished, and an earlier release may have mounted the result since.
        (Some(content @ Content::Filesystem(_)), true) if !read_only => {
            return set_mark(device, &[]).await.map(|()| content);
        }
        (Some(content), _) => return Ok(content),
        (None, false) => {}
    }
    for start in (0..size).step_by(WINDOW as usize) {
        let ranges = allocated(start..size.min(start + WINDOW)).await;
        let ranges = ranges.map_err(CsiError::attach("find the volume's data"))?;
        if let Some(offset) = read(device, move |file| first_data(file, ranges)).await? {
            return Err(FilesystemError::Unrecognized { device: device.into(), offset }.into());
        }
    }
    Ok(Content::Blank { zeroed: true })
}

/// Formats a device that `inspect` has found blank.
pub async fn format(device: &Path, fs_type: FsType, zeroed: bool) -> Result<(), CsiError> {
    set_mark(device, MARK).await?;
    filesystem::format(device, fs_type, zeroed).await?;
    set_mark(device, &[]).await
}

async fn read<T: Send + 'static>(
    device: &Path,
    work: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
) -> Result<T, CsiError> {
    let device = device.to_owned();
    blocking(move || {
        let result = File::open(&device).and_then(|file| work(&file));
        Ok(result.map_err(|source| FilesystemError::Read { device, source })?)
    })
    .await
}

async fn set_mark(device: &Path, text: &'static [u8]) -> Result<(), CsiError> {
    let device = device.to_owned();
    blocking(move || {
        let written = File::options().write(true).open(&device).and_then(|file| {
            file.write_all_at(&block_of(text), mark_offset(&file)?)?;
            file.sync_all()
        });
        Ok(written.map_err(|source| FilesystemError::Mark { device, source })?)
    })
    .await
}

fn block_of(text: &[u8]) -> [u8; BLOCK] {
    let mut block = [0; BLOCK];
    block[..text.len()].copy_from_slice(text);
    block
}

fn size_of(mut file: &File) -> io::Result<u64> {
    file.seek(SeekFrom::End(0))
}

fn mark_offset(file: &File) -> io::Result<u64> {
    let end = size_of(file)?.min(MARKED_AREA);
    Ok((end - end % BLOCK as u64).saturating_sub(MARK_MARGIN))
}

fn has_mark(file: &File) -> io::Result<bool> {
    let mut block = [0; BLOCK];
    file.read_exact_at(&mut block, mark_offset(file)?)?;
    Ok(block == block_of(MARK))
}

fn is_xfs_unfinished(file: &File) -> io::Result<bool> {
    let mut flag = [0];
    file.read_exact_at(&mut flag, XFS_IN_PROGRESS)?;
    Ok(flag != [0])
}

/// The offset of the first byte in `ranges` that is not zero.
fn first_data(file: &File, ranges: Vec<Range<u64>>) -> io::Result<Option<u64>> {
    let (mut buffer, zeroes) = (vec![0; READ_LEN], vec![0; READ_LEN]);
    for range in ranges {
        for offset in range.clone().step_by(READ_LEN) {
            let part = &mut buffer[..(range.end - offset).min(READ_LEN as u64) as usize];
            file.read_exact_at(part, offset)?;
            if *part != zeroes[..part.len()] {
                return Ok(part.iter().position(|byte| *byte != 0).map(|at| offset + at as u64));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tempfile::NamedTempFile;

    use super::*;

    const MIB: u64 = 1 << 20;
    const UNFINISHED: Content = Content::Blank { zeroed: false };

    fn image(size: u64) -> NamedTempFile {
        let image = NamedTempFile::new().expect("a file");
        image.as_file().set_len(size).expect("resize");
        image
    }

    async fn content(image: &NamedTempFile) -> Result<Content, CsiError> {
        inspect(image.path(), false, async |range| Ok(vec![range])).await
    }

    fn is_consistent(image: &NamedTempFile, fs_type: FsType) -> bool {
        let (tool, flags) = match fs_type {
            FsType::Ext4 => ("e2fsck", "-fn"),
            FsType::Xfs => ("xfs_repair", "-fn"),
        };
        Command::new(tool).arg(flags).arg(image.path()).output().expect(tool).status.success()
    }

    #[tokio::test]
    async fn data_anywhere_is_found_and_only_allocated_blocks_are_read() {
        let image = image(1024 * WINDOW);
        let blocks = [0..4096, 700 * WINDOW..700 * WINDOW + 8192];
        let allocated = async |range: Range<u64>| {
            Ok(blocks.iter().filter(|it| range.contains(&it.start)).cloned().collect())
        };
        let zeroed = inspect(image.path(), false, allocated).await.expect("zeroes are no data");
        assert_eq!(zeroed, Content::Blank { zeroed: true });
        let last = blocks[1].end - 1;
        image.as_file().write_all_at(&[1], last).expect("write");
        let error = inspect(image.path(), false, allocated).await.expect_err("it has data");
        assert!(error.to_string().contains(&format!("data at byte {last}:")), "{error}");
    }

    #[tokio::test]
    async fn a_file_system_whose_start_is_lost_is_not_blank() {
        for fs_type in [FsType::Ext4, FsType::Xfs] {
            let image = image(300 * MIB);
            format(image.path(), fs_type, true).await.expect("format");
            for len in [4096, 8 << 20] {
                image.as_file().write_all_at(&vec![0; len], 0).expect("write");
                let error = content(&image).await.expect_err("it has data");
                assert!(error.to_string().contains("refusing to format"), "{error}");
            }
        }
    }

    /// An untouched mark also survives a kill of mkfs at any point.
    #[tokio::test]
    async fn mkfs_leaves_the_mark_alone_and_a_finished_file_system_loses_it() {
        let ext4 = [16, 33, 64, 65, 129, 256, 511, 2048, 1 << 20].map(|mib| (FsType::Ext4, mib));
        let xfs = [300, 511, 2048].map(|mib| (FsType::Xfs, mib));
        for (fs_type, mib) in ext4.into_iter().chain(xfs) {
            let image = image(mib * MIB);
            set_mark(image.path(), MARK).await.expect("mark");
            assert_eq!(content(&image).await.expect("inspect"), UNFINISHED);
            // A repeated format also zeroes the journal, which is large in a large volume.
            for zeroed in [true, mib > 2048] {
                filesystem::format(image.path(), fs_type, zeroed).await.expect("format");
                assert!(has_mark(image.as_file()).expect("read"), "{fs_type:?} of {mib} MiB");
            }
            assert_eq!(content(&image).await.expect("inspect"), Content::Filesystem(fs_type));
            assert!(!has_mark(image.as_file()).expect("read"));
            assert!(mib > 2048 || is_consistent(&image, fs_type), "{fs_type:?} of {mib} MiB");
        }
    }

    #[tokio::test]
    async fn an_unfinished_format_is_repeated() {
        // ext4 writes its superblock last, and XFS first.
        let cases = [(FsType::Ext4, 0, &[0; 4096][..]), (FsType::Xfs, XFS_IN_PROGRESS, &[1])];
        for (fs_type, offset, unfinished) in cases {
            let image = image(300 * MIB);
            set_mark(image.path(), MARK).await.expect("mark");
            filesystem::format(image.path(), fs_type, true).await.expect("format");
            image.as_file().write_all_at(unfinished, offset).expect("write");
            assert_eq!(content(&image).await.expect("inspect"), UNFINISHED, "{fs_type:?}");
            format(image.path(), fs_type, false).await.expect("format");
            assert!(is_consistent(&image, fs_type) && !has_mark(image.as_file()).expect("read"));
        }
    }

    #[test]
    fn the_mark_keeps_its_place_and_its_bytes() {
        let text = b"Curve: the format of this volume has not finished, and it has no data.\n";
        for (size, offset) in [(16 * MIB, 16_515_072), (1024 * MIB, 66_846_720)] {
            let image = image(size);
            image.as_file().write_all_at(text, offset).expect("write");
            assert!(has_mark(image.as_file()).expect("read"));
        }
    }
}
