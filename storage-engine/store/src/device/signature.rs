//! Recognizes other programs' on-disk formats, so that a refusal can name them.

/// All signatures at a fixed offset lie within this many bytes.
pub(crate) const FIXED_WITHIN: u64 = 128 << 10;

/// Offset, magic number and name.
type Signature = (u64, &'static [u8], &'static str);

const MD: &[u8] = b"\xfc\x4e\x2b\xa9";
/// The end of a label's configuration, and its offset in the label.
const ZFS: &[u8] = b"\x11\x7a\x0c\xb1\x7a\xda\x10\x02";
const ZFS_AT: u64 = 0x1ffd8;
const ZFS_LABEL_LEN: u64 = 256 << 10;

/// The first match wins, so short magic numbers and the boot sector come last.
const FIXED: &[Signature] = &[
    (0, MD, "an md RAID member"),
    (4096, MD, "an md RAID member"),
    (0, b"XFSB", "an xfs file system"),
    (0, b"LUKS", "a LUKS volume"),
    (0x4000, b"SKUL\xba\xbe", "a LUKS volume"),
    (0, b"bluestore block device", "a Ceph OSD"),
    (0, b"QFI\xfb", "a qcow2 image"),
    (0, b"\x7fELF", "an ELF binary"),
    (0, b"PK\x03\x04", "a zip archive"),
    (3, b"NTFS    ", "an NTFS file system"),
    (3, b"EXFAT   ", "an exFAT file system"),
    (0x36, b"FAT1", "a FAT file system"),
    (0x52, b"FAT32", "a FAT file system"),
    // In the second sector, of 512 bytes or 4 KiB.
    (512, b"EFI PART", "a GPT partition table"),
    (4096, b"EFI PART", "a GPT partition table"),
    (0x18, b"LVM2", "an LVM physical volume"),
    (0x218, b"LVM2", "an LVM physical volume"),
    (0x400, b"\x10\x20\xf5\xf2", "an f2fs file system"),
    (0x1018, b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca", "a bcache device"),
    // At the end of the first page, of 4, 16 or 64 KiB.
    (0xff6, b"SWAPSPACE2", "a swap area"),
    (0x3ff6, b"SWAPSPACE2", "a swap area"),
    (0xfff6, b"SWAPSPACE2", "a swap area"),
    (0x8001, b"CD001", "an ISO 9660 image"),
    (0x10000, b"\x01\x16\x19\x70", "a GFS2 file system"),
    (0x10040, b"_BHRfS_M", "a btrfs file system"),
    (ZFS_AT, ZFS, "a ZFS device"),
    (0x438, b"\x53\xef", "an ext2/3/4 file system"),
    (0, b"\x1f\x8b", "a gzip archive"),
    (510, b"\x55\xaa", "an MBR partition table or boot sector"),
];

/// The format that `head`, the first bytes of a device, belongs to.
pub(crate) fn at_start(head: &[u8]) -> Option<&'static str> {
    find(FIXED, head, 0)
}

/// The format that `tail` belongs to: the bytes from `start` to the end of a device of at least
/// 1 MiB.
pub(crate) fn at_end(tail: &[u8], start: u64) -> Option<&'static str> {
    let len = start + tail.len() as u64;
    let aligned = |unit: u64| len / unit * unit;
    let signatures: [Signature; 6] = [
        // Metadata versions 1.0 and 0.90.
        (aligned(4096) - 8192, MD, "an md RAID member"),
        (aligned(0x10000) - 0x10000, MD, "an md RAID member"),
        (len - 512, b"EFI PART", "a backup GPT partition table"),
        (len - 4096, b"EFI PART", "a backup GPT partition table"),
        (aligned(ZFS_LABEL_LEN) - ZFS_LABEL_LEN + ZFS_AT, ZFS, "a ZFS device"),
        (aligned(ZFS_LABEL_LEN) - 2 * ZFS_LABEL_LEN + ZFS_AT, ZFS, "a ZFS device"),
    ];
    find(&signatures, tail, start)
}

fn find(signatures: &[Signature], bytes: &[u8], start: u64) -> Option<&'static str> {
    signatures.iter().find_map(|(at, magic, what)| {
        let rest = bytes.get(at.checked_sub(start)? as usize..)?;
        rest.starts_with(magic).then_some(*what)
    })
}
