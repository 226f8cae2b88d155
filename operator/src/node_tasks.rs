//! What the operator's Jobs do in the directories of a node.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Shows a server that its directory is the node's. A kubelet that runs in a container may have
/// created another one in its own root.
const MARKER: &str = ".curve-node-directory";

/// A cluster's data below one `hostPath` of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// Bytes.
    pub free: u64,
    /// The directories that have data, by the name of their pod.
    pub servers: BTreeMap<String, Data>,
}

/// The names are short, because a termination message holds only 4 KiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Data {
    /// Allocated to the files directly in the directory.
    #[serde(rename = "b")]
    pub bytes: u64,
    /// The length of the longest, which is the device.
    #[serde(rename = "l")]
    pub len: u64,
    /// The last change of one of them, in seconds since 1970.
    #[serde(rename = "m")]
    pub modified: i64,
}

/// Describes `base/cluster`, which need not exist.
pub fn scan(base: &Path, cluster: &str) -> io::Result<Contents> {
    let space = nix::sys::statvfs::statvfs(base)?;
    let free = space.blocks_available().saturating_mul(space.fragment_size());
    let mut contents = Contents { free, servers: BTreeMap::new() };
    let entries = match fs::read_dir(base.join(cluster)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(contents),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.path().is_dir()
            && let Some(data) = data_in(&entry.path())?
        {
            contents.servers.insert(entry.file_name().to_string_lossy().into_owned(), data);
        }
    }
    Ok(contents)
}

fn data_in(directory: &Path) -> io::Result<Option<Data>> {
    let mut found = None;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() != MARKER && entry.file_name() != "lost+found" {
            let (file, data) = (entry.metadata()?, found.get_or_insert(Data::default()));
            data.bytes += file.blocks() * 512;
            data.len = data.len.max(file.len());
            data.modified = data.modified.max(file.mtime());
        }
    }
    Ok(found)
}

pub fn mark(directory: &Path) -> io::Result<()> {
    File::create(directory.join(MARKER)).map(drop)
}

/// Empties a directory. Fails before it removes anything if a server has locked its device file.
pub fn empty(directory: &Path) -> io::Result<()> {
    let entries = fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    for entry in &entries {
        if entry.file_type()?.is_file() {
            File::open(entry.path())?.try_lock()?;
        }
    }
    for entry in entries {
        match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_only_the_marker_has_no_data() -> io::Result<()> {
        let base = tempfile::tempdir()?;
        assert!(scan(base.path(), "ns-demo")?.servers.is_empty());
        for pod in ["blank", "used"] {
            let directory = base.path().join("ns-demo").join(pod);
            fs::create_dir_all(&directory)?;
            mark(&directory)?;
        }
        fs::write(base.path().join("ns-demo/used/device"), [1; 8192])?;
        let Contents { free, servers } = scan(base.path(), "ns-demo")?;
        assert_eq!(Vec::from_iter(servers.keys()), ["used"]);
        assert!(free > 0 && servers["used"].bytes >= 8192 && servers["used"].modified > 0);
        Ok(())
    }
}
