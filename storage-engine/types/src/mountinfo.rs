//! Parser for the kernel's mount table, `/proc/self/mountinfo`; see proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of the mount table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountInfo {
    /// Major and minor device number.
    pub device: (u64, u64),
    /// Directory of the file system that is mounted; `/` unless it is a bind mount of a part.
    pub root: PathBuf,
    pub path: PathBuf,
    /// Per-mount options such as `ro` and `nosuid`, not those of the superblock.
    pub options: Vec<String>,
    pub fs_type: String,
    /// For a file system on a disk: its device node.
    pub source: PathBuf,
}

/// Parses the mount table in order, skipping lines in an unknown format. The last mount on a path
/// hides the earlier ones.
pub fn parse_mountinfo(text: &[u8]) -> Vec<MountInfo> {
    text.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<MountInfo> {
    let mut fields = line.split(|byte| *byte == b' ');
    let (major, minor) = std::str::from_utf8(fields.nth(2)?).ok()?.split_once(':')?;
    let device = (major.parse().ok()?, minor.parse().ok()?);
    let (root, path) = (unescape(fields.next()?), unescape(fields.next()?));
    let options = String::from_utf8_lossy(fields.next()?).split(',').map(str::to_owned).collect();
    let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
    let fs_type = String::from_utf8_lossy(rest.next()?).into_owned();
    let source = unescape(rest.next()?);
    Some(MountInfo { device, root, path, options, fs_type, source })
}

/// The kernel writes space, tab, newline and backslash as `\` and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        let escaped = (*first == b'\\')
            .then(|| tail.get(..3))
            .flatten()
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match escaped {
            Some(byte) => {
                bytes.push(byte);
                rest = &tail[3..];
            }
            None => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_and_unknown_lines_are_skipped() {
        let text = b"an unknown line\n\
            36 35 0:52 /part /a\\040b\\011c\\012d\\134e ro,nosuid shared:1 - fuse.curve home rw\n";
        let expected = MountInfo {
            device: (0, 52),
            root: "/part".into(),
            path: "/a b\tc\nd\\e".into(),
            options: vec!["ro".to_owned(), "nosuid".to_owned()],
            fs_type: "fuse.curve".to_owned(),
            source: "home".into(),
        };
        assert_eq!(parse_mountinfo(text), [expected]);
    }
}
