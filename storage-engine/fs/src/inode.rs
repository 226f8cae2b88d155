//! Linux's conventions for file names and modes.

/// `NAME_MAX`, in bytes.
pub const NAME_LEN_MAX: usize = 255;

pub fn is_directory(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFDIR
}

pub fn is_regular(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFREG
}
