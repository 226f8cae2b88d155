//! Copies of the PersistentVolumes of a cluster, for a Kubernetes cluster that has lost them.
//!
//! Every MDS keeps them in a file of its own: they are only read back by `curve cluster manifests`,
//! and would triple the replicated state. `FORMAT.md` describes the file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use curve_api::proto::{Manifest, Manifests};
use parking_lot::Mutex;
use prost::Message;
use sha2::{Digest, Sha256};

pub const FILE: &str = "manifests";
/// The magic and the format number.
const HEADER: &[u8] = b"CURVEPVS\x01\0\0\0";
const CHECKSUM_LEN: usize = 32;

pub struct ManifestFile {
    dir: PathBuf,
    /// Held while the file is replaced.
    writing: Mutex<()>,
}

impl ManifestFile {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), writing: Mutex::default() }
    }

    /// An operator creates the file as soon as it manages the cluster, even without any volume.
    pub fn exists(&self) -> bool {
        self.dir.join(FILE).exists()
    }

    pub fn read(&self) -> io::Result<Vec<Manifest>> {
        match fs::read(self.dir.join(FILE)) {
            Ok(bytes) => decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Replaces the manifests of `publisher`, except those that `is_precious`. These, and those of
    /// earlier publishers, stay until `new` has their names: Kubernetes may have lost them.
    pub fn save(
        &self,
        publisher: &str,
        new: Vec<Manifest>,
        now_unix_ms: u64,
        is_precious: impl Fn(&Manifest) -> bool,
    ) -> io::Result<()> {
        let _writing = self.writing.lock();
        let mut manifests = match self.read() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%error, "replacing the unreadable copies of PersistentVolumes");
                Vec::new()
            }
            read => read?,
        };
        let names: BTreeSet<&String> = new.iter().map(|manifest| &manifest.name).collect();
        manifests.retain(|old| {
            (old.publisher != publisher || is_precious(old)) && !names.contains(&old.name)
        });
        manifests.extend(new.into_iter().map(|manifest| Manifest {
            publisher: publisher.to_owned(),
            saved_unix_ms: now_unix_ms,
            ..manifest
        }));
        let path = self.dir.join(FILE);
        let temporary = path.with_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(&encode(manifests))?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        File::open(&self.dir)?.sync_all()
    }
}

fn encode(manifests: Vec<Manifest>) -> Vec<u8> {
    let mut bytes = [HEADER, &Manifests { manifests }.encode_to_vec()].concat();
    bytes.extend(Sha256::digest(&bytes));
    bytes
}

fn decode(bytes: &[u8]) -> io::Result<Vec<Manifest>> {
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "the file `manifests` is corrupt");
    let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_LEN>().ok_or_else(corrupt)?;
    if Sha256::digest(content)[..] != checksum[..] {
        return Err(corrupt());
    }
    let Some(message) = content.strip_prefix(HEADER) else {
        let what = "the file `manifests` has a newer format: upgrade this MDS";
        return Err(io::Error::new(io::ErrorKind::Unsupported, what));
    };
    Ok(Manifests::decode(message).map_err(|_| corrupt())?.manifests)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(names: &[&str]) -> Vec<Manifest> {
        let manifest = |name: &&str| Manifest { name: (*name).into(), ..Manifest::default() };
        names.iter().map(manifest).collect()
    }

    #[test]
    fn a_new_publisher_removes_nothing_that_it_has_not_reported() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let save = |publisher, names: &[&str]| {
            ManifestFile::new(dir.path())
                .save(publisher, named(names), 1, |old| old.name == "p")?;
            let all = ManifestFile::new(dir.path()).read()?;
            io::Result::Ok(String::from_iter(all.into_iter().map(|manifest| manifest.name)))
        };
        assert_eq!(save("old", &["a", "b", "c"])?, "abc");
        assert_eq!(save("old", &["a", "b"])?, "ab");
        assert_eq!(save("new", &[])?, "ab");
        assert_eq!(save("new", &["a", "d"])?, "bad");
        assert_eq!(save("new", &["d"])?, "bd");
        assert_eq!([save("new", &["p"])?, save("new", &[])?], ["bp", "bp"]);
        Ok(())
    }

    #[test]
    fn a_corrupt_file_is_reported_and_replaced_and_a_newer_one_is_kept() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (file, path) = (ManifestFile::new(dir.path()), dir.path().join(FILE));
        let mut bytes = encode(named(&["a"]));
        bytes[HEADER.len()] ^= 1;
        fs::write(&path, bytes)?;
        assert_eq!(file.read().map_err(|error| error.kind()), Err(io::ErrorKind::InvalidData));
        file.save("one", named(&["b"]), 1, |_| false)?;
        assert_eq!(file.read()?.len(), 1);

        let mut newer = b"CURVEPVS\x02\0\0\0".to_vec();
        newer.extend(Sha256::digest(&newer));
        fs::write(&path, &newer)?;
        assert!(file.save("one", Vec::new(), 2, |_| false).is_err());
        assert_eq!(fs::read(&path)?, newer);
        Ok(())
    }

    #[test]
    fn the_fixture_of_format_1_is_read() -> io::Result<()> {
        let expected = Manifest {
            name: "pvc-1".into(),
            volume_id: vec![7; 16].into(),
            json: "{}".into(),
            publisher: "uid".into(),
            saved_unix_ms: 5,
        };
        assert_eq!(decode(include_bytes!("../../fixtures/manifests-1.bin"))?, [expected]);
        Ok(())
    }
}
