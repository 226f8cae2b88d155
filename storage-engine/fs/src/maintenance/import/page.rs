//! Turns a page of keys into directories and files. Pure.

use bytes::Bytes;
use curve_bucket::Listed;
use curve_types::Ino;

use crate::inode::NAME_LEN_MAX;

/// As in S3. It bounds the depth of the tree, and the progress that the MDS stores.
const KEY_LEN_MAX: usize = 1024;
/// Of an object's ETag and version id together, which each of its parts stores.
const IDS_LEN_MAX: usize = 512;
/// S3's largest object is smaller.
const SIZE_MAX: u64 = 1 << 46;
/// Starts the names of the trash, of unfinished clones and of the large files of an import.
const RESERVED: [&str; 3] = [".curve-trash", ".curve-clone.", ".curve-import."];
pub const SHADOWED: &str = "a directory has the same name";

#[derive(Clone, PartialEq, Debug)]
pub struct Directory {
    /// Empty for the top, and else with a final slash.
    pub key: Bytes,
    /// Its position in the page; 0 for the top itself.
    pub parent: usize,
    /// 0 until it is known.
    pub ino: Ino,
    /// The entries that the listing has had so far.
    pub count: u64,
}

impl Directory {
    /// A count that never agrees with a directory, and so has it checked.
    pub const UNCOUNTED: u64 = 1 << 62;

    /// The directories from the top down to `key`.
    pub fn chain(key: &Bytes, counts: &[u64], top: Ino) -> Vec<Self> {
        let ends = key.iter().zip(1..).filter(|(byte, _)| **byte == b'/').map(|(_, end)| end);
        let directory = |(depth, end): (usize, usize)| Self {
            key: key.slice(..end),
            parent: depth.saturating_sub(1),
            ino: if depth == 0 { top } else { Ino(0) },
            count: counts.get(depth).copied().unwrap_or(0),
        };
        [0].into_iter().chain(ends).enumerate().map(directory).collect()
    }
}

/// The last name in the key of a file or a directory.
pub fn name_of(key: &Bytes) -> Bytes {
    let path = key.strip_suffix(b"/").unwrap_or(key);
    key.slice_ref(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default())
}

fn check_name(name: &[u8]) -> Result<(), &'static str> {
    match name {
        b"" => Err("it has an empty name"),
        b"." | b".." => Err("it has the name . or .."),
        _ if name.len() > NAME_LEN_MAX => Err("it has a name of over 255 bytes"),
        _ if name.contains(&0) => Err("it has a NUL character"),
        _ if RESERVED.iter().any(|start| name.starts_with(start.as_bytes())) => {
            Err("it has a name that Curve reserves")
        }
        _ => Ok(()),
    }
}

pub struct Page {
    /// Parents come first.
    pub directories: Vec<Directory>,
    /// Each with the position of its directory.
    pub files: Vec<(usize, Listed)>,
    pub skipped: Vec<(Bytes, &'static str)>,
    /// The position of the innermost directory that may get more entries.
    current: usize,
}

impl Page {
    /// `open` are the directories from the top down to the last key of the previous page.
    pub fn plan(open: Vec<Directory>, objects: Vec<Listed>) -> Self {
        let current = open.len() - 1;
        let mut page = Self { directories: open, files: Vec::new(), skipped: Vec::new(), current };
        for object in objects {
            let key = object.key.clone();
            if let Err(reason) = page.add(object) {
                page.skipped.push((key, reason));
            }
        }
        page
    }

    /// Enters the valid directories of an invalid key too, so that their other entries are checked.
    fn add(&mut self, object: Listed) -> Result<(), &'static str> {
        let key = &object.key;
        let has_long_id = object.e_tag.len() + object.version.len() > IDS_LEN_MAX;
        if key.len() > KEY_LEN_MAX || object.size > SIZE_MAX || has_long_id {
            return Err("its size, key or version id is beyond the limits");
        }
        while !key.starts_with(&self.directories[self.current].key) {
            self.current = self.directories[self.current].parent;
        }
        loop {
            let directory = &mut self.directories[self.current];
            let rest = &key[directory.key.len()..];
            if rest.is_empty() {
                // Tools create such markers for folders.
                return if object.size == 0 { Ok(()) } else { Err(SHADOWED) };
            }
            let slash = rest.iter().position(|byte| *byte == b'/');
            check_name(&rest[..slash.unwrap_or(rest.len())])?;
            directory.count += 1;
            let Some(slash) = slash else {
                self.files.push((self.current, object));
                return Ok(());
            };
            let key = key.slice(..=directory.key.len() + slash);
            self.directories.push(Directory { key, parent: self.current, ino: Ino(0), count: 0 });
            self.current = self.directories.len() - 1;
        }
    }

    /// The positions of the directories that lack an inode, while their parents have one.
    pub fn directories_to_make(&self) -> Vec<usize> {
        let has_inode = |at: usize| self.directories[at].ino.0 != 0;
        let is_next = |at: &usize| !has_inode(*at) && has_inode(self.directories[*at].parent);
        (0..self.directories.len()).filter(is_next).collect()
    }

    /// The directories that may get more entries, from the top down, and all others.
    pub fn into_directories(self) -> (Vec<Directory>, Vec<Directory>) {
        let (mut open, mut closed, mut next_open) = (Vec::new(), Vec::new(), self.current);
        for (at, directory) in self.directories.into_iter().enumerate().rev() {
            if at == next_open {
                next_open = directory.parent;
                open.insert(0, directory);
            } else {
                closed.push(directory);
            }
        }
        open.iter_mut().zip(0usize..).for_each(|(it, depth)| it.parent = depth.saturating_sub(1));
        (open, closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(open: Vec<Directory>, keys: &[&str]) -> Page {
        let object = |key: &&str| Listed { key: key.to_string().into(), ..Listed::default() };
        Page::plan(open, keys.iter().map(object).collect())
    }

    fn counts(directories: &[Directory]) -> Vec<(&str, u64)> {
        directories.iter().map(|it| (str::from_utf8(&it.key).expect("text"), it.count)).collect()
    }

    #[test]
    fn directories_stay_open_across_pages_and_after_a_restart() {
        let top = Directory::chain(&Bytes::new(), &[], Ino(9));
        let first = plan(top, &["", "a.txt", "a/", "a/b/1", "c/d/1", "c/d/2"]);
        assert_eq!((first.files.len(), first.directories_to_make()), (4, vec![1, 3]));
        let (open, closed) = first.into_directories();
        assert_eq!(counts(&closed), [("a/b/", 1), ("a/", 1)]);
        assert_eq!(open, Directory::chain(&"c/d/".into(), &[3, 1, 2], Ino(9)));
        let (open, closed) = plan(open, &["c/d/3", "c/e"]).into_directories();
        assert_eq!((counts(&open), counts(&closed)), (vec![("", 3), ("c/", 2)], vec![("c/d/", 3)]));
    }

    #[test]
    fn keys_that_cannot_be_paths_are_skipped_but_enter_their_directories() {
        let long = format!("d/{}", "x".repeat(256));
        let keys = ["/a", "a//b", "b/../c", "c/./d", &long, "e\0", ".curve-trash/x", "ok \n"];
        let page = plan(Directory::chain(&Bytes::new(), &[], Ino(9)), &keys);
        assert_eq!(Vec::from_iter(page.skipped.iter().map(|(key, _)| key.clone())), keys[..7]);
        assert_eq!(name_of(&page.files[0].1.key), "ok \n");
        assert_eq!(
            counts(&page.directories),
            [("", 5), ("a/", 0), ("b/", 0), ("c/", 0), ("d/", 0)]
        );
    }
}
