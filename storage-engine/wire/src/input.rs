//! Reads the files that a user names. A wrong one, such as a disk image or `/dev/zero`, is refused
//! at a limit instead of filling the memory.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use curve_types::ByteSize;

/// The size limit of a Kubernetes Secret, which is where most of these files come from.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// Reads `source` to its end, and fails as soon as it exceeds `limit` bytes.
pub fn read(source: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let message = format!("it exceeds the limit of {}", ByteSize(limit as u64));
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads a configuration, certificate or key. A byte order mark selects UTF-16, and is dropped.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = read(File::open(path)?, TEXT_BYTES_MAX)?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed || text.contains('\0') {
        let message = "it is not text: expected UTF-8, or UTF-16 with a byte order mark";
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused_at_the_limit() {
        let error = read_text("/dev/zero").expect_err("it is endless");
        assert_eq!(error.to_string(), "it exceeds the limit of 1 MiB");
        assert_eq!(read(&b"four"[..], 4).expect("it fits"), b"four");
    }

    #[test]
    fn text_is_read_as_editors_save_it() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let cases: [(&[u8], Option<&str>); 6] = [
            (b"a\xc3\xa9", Some("aé")),
            (b"\xef\xbb\xbfa\xc3\xa9", Some("aé")),
            (b"\xff\xfea\0\xe9\0", Some("aé")),
            (b"\xfe\xff\0a\0\xe9", Some("aé")),
            (b"a\0b\0", None),
            (b"a\xe9", None),
        ];
        for (bytes, expected) in cases {
            std::fs::write(&file, bytes)?;
            assert_eq!(read_text(&file).ok().as_deref(), expected);
        }
        Ok(())
    }
}
