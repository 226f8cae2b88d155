//! The calls of a mount, without a kernel.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::pending;
use std::rc::Rc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_api::proto::{FileAttributes, MakeFile, SetAttributes, SetQuota};
use curve_client::{AttachOptions, Files, VolumeOptions};
use curve_fs::{FileSystem, FsError, Maintenance, MetadataClient, Position, Write, WriteMode};
use curve_sim::Stage;
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::{Ino, VolumeId};
use curve_wire::pki::Role;

/// The name of the file system.
pub const NAME: &str = "files";

#[derive(Clone)]
pub struct Mount {
    fs: FileSystem,
    requests: Rc<Cell<u64>>,
}

/// An open file.
#[derive(Clone, Copy)]
pub struct File {
    pub ino: Ino,
    handle: u64,
}

/// Creates the file system in the default pool, and mounts it on the script's host as these nodes.
pub async fn create<const N: usize>(stage: &Stage, nodes: [&str; N]) -> Result<[Mount; N]> {
    script::until("the metadata pool", async || stage.create_file_system(NAME, true).await).await;
    let mut mounts = Vec::new();
    for node in nodes {
        mounts.push(Mount::new(FileSystem::attach(&stage.mds, NAME, node).await?));
    }
    Ok(std::array::from_fn(|at| mounts[at].clone()))
}

/// A metadata session without a cache.
pub async fn open_session(stage: &Stage, node: &str) -> Result<Files> {
    let id = VolumeId::from_bytes(stage.mds.get_file_system(NAME).await?.id[..].try_into()?);
    let options = AttachOptions { node: node.to_owned(), shared: true, ..Default::default() };
    let session = stage.mds.attach(id, &options).await?;
    Ok(Files::open(stage.mds.clone(), session, VolumeOptions::default()).await?)
}

/// Limits the size of a directory, which also spreads its subdirectories over the partitions.
pub async fn set_quota(stage: &Stage, directory: Ino, bytes_max: u64) -> Result<()> {
    let client = MetadataClient::attach_briefly(&stage.mds, NAME, "admin").await?;
    client.set_quota(SetQuota { ino: directory.0, bytes_max, inodes_max: 0 }).await?;
    client.detach().await;
    Ok(())
}

/// As `curve fs check`.
pub async fn check(stage: &Stage) -> Result<()> {
    let maintenance = Maintenance::attach_briefly(&stage.mds, NAME, "admin").await?;
    let (faults, _) = maintenance.check().await?;
    let missing = maintenance.check_blocks().await?;
    maintenance.detach().await;
    ensure!(faults.is_empty(), "{}", faults[0]);
    ensure!(missing.is_empty(), "{missing:?}");
    Ok(())
}

fn bytes(name: &str) -> Bytes {
    name.to_owned().into()
}

impl Mount {
    fn new(fs: FileSystem) -> Self {
        Self { fs, requests: Rc::default() }
    }

    /// Mounts on a new host, which can be paused. Its calls belong in [`script::on`].
    pub async fn on_host(stage: &Stage, host: Name) -> Result<Self> {
        let mds = stage.connect(Role::Admin, host)?;
        script::start(host, pending()).await;
        let attach = async move { FileSystem::attach(&mds, NAME, host).await };
        Ok(Self::new(script::on(host, attach).await?))
    }

    /// The file system, for one request.
    pub fn call(&self) -> FileSystem {
        self.requests.update(|count| count + 1);
        self.fs.for_request(1, self.requests.get(), false)
    }

    pub async fn find(&self, parent: Ino, name: &str) -> Result<Option<FileAttributes>> {
        match self.call().look_up(parent, bytes(name)).await {
            Err(FsError::Refused(libc::ENOENT)) => Ok(None),
            found => Ok(Some(found?.attributes)),
        }
    }

    pub async fn stat(&self, ino: Ino) -> Result<FileAttributes> {
        Ok(self.call().view(ino).await?.attributes)
    }

    pub async fn names(&self, directory: Ino) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let mut cookie = 0;
        loop {
            let page = self.call().list(directory, cookie, 1000, false).await?;
            let Some(last) = page.last() else { return Ok(names) };
            cookie = last.cookie;
            let all = page.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned());
            names.extend(all.filter(|name| name != "." && name != ".."));
        }
    }

    async fn make(&self, parent: Ino, name: &str, mode: u32) -> Result<Ino> {
        let args = MakeFile { parent: parent.0, name: bytes(name), mode, ..MakeFile::default() };
        Ok(Ino(self.call().make(args).await?.ino))
    }

    pub async fn mkdir(&self, parent: Ino, name: &str) -> Result<Ino> {
        self.make(parent, name, libc::S_IFDIR | 0o755).await
    }

    pub async fn create(&self, parent: Ino, name: &str) -> Result<File> {
        let ino = self.make(parent, name, libc::S_IFREG | 0o644).await?;
        Ok(File { ino, handle: self.call().open_created(ino)? })
    }

    pub async fn open(&self, ino: Ino) -> Result<File> {
        self.stat(ino).await?;
        Ok(File { ino, handle: self.call().open_file(ino)? })
    }

    pub async fn write(
        &self,
        file: File,
        at: u64,
        data: &[u8],
        mode: WriteMode,
    ) -> Result<(), FsError> {
        let write = Write { position: Position::Offset(at), data, mode };
        self.call().write(file.ino, write, |_| pending()).await.map(drop)
    }

    /// Syncs and closes the file.
    pub async fn close(&self, File { ino, handle }: File) -> Result<()> {
        let synced = self.call().fsync(ino).await;
        let closed = self.call().close(ino, handle, handle, pending()).await;
        self.call().release(ino, handle, None).await?;
        Ok(synced.and(closed).map(drop)?)
    }

    /// Creates a file with these contents.
    pub async fn write_file(&self, parent: Ino, name: &str, data: &[u8]) -> Result<Ino> {
        let file = self.create(parent, name).await?;
        for (at, piece) in (0..).step_by(1 << 20).zip(data.chunks(1 << 20)) {
            self.write(file, at, piece, WriteMode::Buffered).await?;
        }
        self.close(file).await?;
        Ok(file.ino)
    }

    pub async fn read_file(&self, ino: Ino) -> Result<Vec<u8>> {
        let file = self.open(ino).await?;
        let mut data = Vec::new();
        loop {
            let piece = self.call().read(ino, data.len() as u64, 1 << 20).await?;
            if piece.is_empty() {
                self.close(file).await?;
                return Ok(data);
            }
            data.extend_from_slice(&piece);
        }
    }

    pub async fn truncate(&self, ino: Ino, size: u64) -> Result<(), FsError> {
        let args = SetAttributes { ino: ino.0, size: Some(size), ..SetAttributes::default() };
        self.call().set_attributes(args).await.map(drop)
    }

    pub async fn chmod(&self, ino: Ino, mode: u32) -> Result<()> {
        let args = SetAttributes { ino: ino.0, permissions: Some(mode), ..Default::default() };
        self.call().set_attributes(args).await?;
        Ok(())
    }
}
