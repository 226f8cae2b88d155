//! Tells block volumes from the volumes that make up file systems.
//!
//! The kind is stored as a prefix of the volume's name. Names chosen by users contain no slash, so
//! they cannot collide with a prefixed one.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumeKind {
    /// A block volume or a snapshot of one.
    Block,
    /// The metadata of a file system, stored as `fs/NAME`.
    FileSystem,
    /// The file blocks of a file system, stored as `data/NAME`.
    FileData,
    /// The shared cache of a file system, stored as `cache/NAME`.
    FileCache,
}

impl VolumeKind {
    /// Splits a stored name into its kind and the name that the user chose.
    pub fn parse(stored: &str) -> (Self, &str) {
        [Self::FileSystem, Self::FileData, Self::FileCache]
            .into_iter()
            .find_map(|kind| Some((kind, stored.strip_prefix(kind.prefix())?)))
            .unwrap_or((Self::Block, stored))
    }

    /// Inverse of `parse`.
    pub fn stored_name(self, name: &str) -> String {
        format!("{}{name}", self.prefix())
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Block => "",
            Self::FileSystem => "fs/",
            Self::FileData => "data/",
            Self::FileCache => "cache/",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_keep_their_released_form() {
        for (stored, kind, name) in [
            ("fs", VolumeKind::Block, "fs"),
            ("data@one", VolumeKind::Block, "data@one"),
            ("fs/data", VolumeKind::FileSystem, "data"),
            ("data/fs", VolumeKind::FileData, "fs"),
        ] {
            assert_eq!(VolumeKind::parse(stored), (kind, name));
            assert_eq!(kind.stored_name(name), stored);
        }
    }
}
