//! Reads a file of keys: one per line, the current one first.

use std::fs::File;
use std::io;
use std::path::Path;

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use curve_crypto::SecretKey;
use curve_wire::input;

use super::KeyError;

/// The bytes of a key's id in its name.
const NAME_ID_LEN: usize = 8;

#[derive(Clone)]
pub struct NamedKey {
    /// `KIND:ID`
    pub name: String,
    pub key: SecretKey,
}

impl NamedKey {
    pub fn new(kind: &str, key: SecretKey) -> Self {
        Self { name: format!("{kind}:{}", hex::encode(&key.id()[..NAME_ID_LEN])), key }
    }
}

/// Returns at least one key. The files are tiny and local, so this blocks.
pub fn read(path: &Path, kind: &str) -> Result<Vec<NamedKey>, KeyError> {
    let text = read_bytes(path).and_then(|bytes| match bytes.contains(&0) {
        true => Err(io::Error::other("it has NUL bytes: expected text in UTF-8, not UTF-16")),
        // A comment may be in another encoding.
        false => Ok(String::from_utf8_lossy(&bytes).into_owned()),
    });
    let keys = parse(&text.map_err(|error| KeyError::Read { path: path.to_owned(), error })?);
    let keys = keys.map_err(|line| KeyError::Malformed { path: path.to_owned(), line })?;
    Ok(keys.into_iter().map(|key| NamedKey::new(kind, key)).collect())
}

pub(super) fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    input::read(File::open(path)?, input::TEXT_BYTES_MAX)
}

/// The error is the number of a line that is no key.
fn parse(text: &str) -> Result<Vec<SecretKey>, usize> {
    let mut keys = Vec::new();
    for (number, line) in (1_usize..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let line = line.split('#').next().unwrap_or_default().trim();
        if !line.is_empty() {
            keys.push(parse_key(line).ok_or(number)?);
        }
    }
    if keys.is_empty() { Err(1) } else { Ok(keys) }
}

fn parse_key(text: &str) -> Option<SecretKey> {
    let config =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let base64 = |alphabet| GeneralPurpose::new(alphabet, config).decode(text).ok();
    let bytes = hex::decode(text).ok().or_else(|| base64(&STANDARD)).or_else(|| base64(&URL_SAFE));
    SecretKey::from_slice(&bytes?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_may_be_latin_1_but_utf_16_is_named() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, [&b"# Schl\xfcssel\n"[..], &[b'a'; 64]].concat()).expect("write");
        assert!(read(file.path(), "key").is_ok());
        std::fs::write(&file, b"\xff\xfea\0").expect("write");
        let error = read(file.path(), "key").err().expect("refused");
        assert!(curve_wire::with_causes(&error).contains("UTF-16"));
    }

    #[test]
    fn keys_are_read_as_people_save_them() {
        let (hex, base64) = ("Fb".repeat(32), base64::prelude::BASE64_STANDARD.encode([0xfb; 32]));
        let url_safe = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode([0xfb; 32]);
        let text = format!("\u{feff}{hex}\r\n\n# earlier\n  {base64} # of May\n{url_safe}");
        let keys = parse(&text).expect("three keys");
        assert_eq!(Vec::from_iter(keys.iter().map(|key| *key.expose())), [[0xfb; 32]; 3]);
        let (short, second) = (&hex[2..], format!("{hex}\nhunter2"));
        for (text, line) in [("", 1), ("# none\n", 1), (short, 1), (&second, 2)] {
            assert_eq!(parse(text).err(), Some(line), "{text}");
        }
    }
}
