//! Reads a whole directory tree through a mount.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_api::proto::FileAttributes;
use curve_types::Ino;

use super::calls::{Name, is_directory};
use super::mount::Mount;

pub const TRASH: Name = Name::from_static(b".curve-trash");

pub type Tree = BTreeMap<Ino, Found>;

pub struct Found {
    pub attributes: FileAttributes,
    /// How many entries of the tree point to it.
    pub names: u32,
    pub entries: BTreeMap<Name, Ino>,
    pub content: Bytes,
    pub xattr: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Contents and extended attributes, without the trash.
    Contents,
    /// Only names and attributes, with the trash that listings hide.
    Names,
}

pub async fn read(mount: &Mount, root: Ino, detail: Detail) -> Result<Tree> {
    let mut tree = Tree::new();
    let mut unread = vec![root];
    while let Some(ino) = unread.pop() {
        if let Some(known) = tree.get_mut(&ino) {
            ensure!(!is_directory(&known.attributes), "directory {ino} has two names");
            known.names += 1;
            continue;
        }
        let found = read_inode(mount, ino, detail).await?;
        unread.extend(found.entries.values());
        tree.insert(ino, found);
    }
    Ok(tree)
}

async fn read_inode(mount: &Mount, ino: Ino, detail: Detail) -> Result<Found> {
    let attributes = mount.stat(ino).await?;
    let mut found = Found {
        attributes,
        names: 1,
        entries: BTreeMap::new(),
        content: Bytes::new(),
        xattr: None,
    };
    if is_directory(&attributes) {
        found.entries = mount.list(ino, 64).await?;
        if detail == Detail::Contents {
            found.entries.remove(&TRASH);
        } else if attributes.has_quota {
            let trash = mount.look_up(ino, &TRASH).await?;
            found.entries.extend(trash.map(|trash| (TRASH, Ino(trash.ino))));
        }
    } else if detail == Detail::Contents {
        found.content = mount.read_file(ino).await?;
        found.xattr = mount.xattr(ino).await?;
    }
    Ok(found)
}
