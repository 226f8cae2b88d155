//! Each node keeps replacing one file by a rename, while the others read it. A reader gets one whole
//! and current version, however long it keeps the replaced file open while the collector runs.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_api::file::INLINE_LEN_MAX;
use curve_api::proto::RenameFile;
use curve_fs::Position;
use curve_testbed::network;
use curve_types::Ino;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::NODES;
use super::agent::Program;
use super::calls::{Name, errno};
use super::mount::Mount;
use super::world::{ORPHAN_READS, pattern};

#[derive(Clone)]
pub struct Versions {
    directory: Ino,
    /// The last version of each node whose rename is durable.
    published: RefCell<BTreeMap<network::Name, u64>>,
}

fn content(version: u64) -> Bytes {
    let len = version as usize * 7919 % (2 * INLINE_LEN_MAX);
    [&version.to_le_bytes()[..], &pattern(version, len)].concat().into()
}

fn check_content(data: &[u8], oldest: u64) -> Result<()> {
    let version = u64::from_le_bytes(*data.first_chunk().context("replacements: an empty file")?);
    ensure!(version >= oldest, "replacements: version {version} is older than {oldest}");
    ensure!(
        version < 1 << 32 && data == content(version),
        "replacements: version {version} is damaged"
    );
    Ok(())
}

impl Versions {
    pub fn new(directory: Ino) -> Self {
        Self { directory, published: RefCell::default() }
    }

    async fn publish(&self, mount: &Mount) -> Result<()> {
        let version = network::now().as_millis() as u64;
        let name = Name::from(format!("{}.{version}", mount.node));
        let is_tmpfile = version.is_multiple_of(3);
        let first_name = if is_tmpfile { Name::new() } else { name.clone() };
        let file = mount.create(self.directory, &first_name).await?;
        let written = mount.write(file, Position::Offset(0), content(version)).await;
        let mut done = written.and(mount.fsync(file.ino).await);
        if is_tmpfile && done.is_ok() {
            done = mount.link(file.ino, self.directory, &name).await;
        }
        done.and(mount.close(file).await)?;
        let parent = self.directory.0;
        let new_name = mount.node.into();
        mount
            .rename(RenameFile { parent, name, new_parent: parent, new_name, ..Default::default() })
            .await?;
        mount.fsync(self.directory).await?;
        self.published.borrow_mut().insert(mount.node, version);
        Ok(())
    }

    async fn read(&self, program: &mut Program) -> Result<()> {
        let node = *NODES.choose(&mut program.rng).expect("not empty");
        let Some(oldest) = self.published.borrow().get(node).copied() else { return Ok(()) };
        let mount = program.mount.clone();
        let found = mount.look_up(self.directory, &node.into()).await?;
        let file = match mount.open(Ino(found.context("a published file is missing")?.ino)).await {
            // It was replaced and deleted since the lookup, which the kernel would repeat.
            Err(error) if errno(&error) == Some(libc::ESTALE) => return Ok(()),
            opened => opened?,
        };
        if program.rng.random_bool(0.1) {
            // An outage must not stretch this.
            for _ in 0..program.rng.random_range(1..30) {
                mount
                    .sleep(std::time::Duration::from_secs(u64::from(!mount.is_stopping.get())))
                    .await;
            }
            let current = mount.look_up(self.directory, &node.into()).await;
            let is_replaced = matches!(current, Ok(Some(found)) if found.ino != file.ino.0);
            program.world.tally.add(ORPHAN_READS, is_replaced.into());
        }
        let data = mount.read_to_end(file).await;
        mount.release(file).await?;
        check_content(&data?, oldest)
    }

    pub async fn check(&self, mount: &Mount) -> Result<()> {
        for (node, oldest) in self.published.take() {
            let found = mount.look_up(self.directory, &node.into()).await?;
            let ino = Ino(found.context("replacements: a published file is missing")?.ino);
            check_content(&mount.read_file(ino).await?, oldest)?;
        }
        Ok(())
    }
}

pub async fn run(program: Program) {
    let world = program.world.clone();
    let versions = &world.workloads().versions;
    let mut reader =
        Program { world: world.clone(), mount: program.mount.clone(), rng: world.new_rng() };
    let mut writer = program;
    let write = async {
        while writer.pause(2000).await {
            world.judge("replacements", &writer.mount, versions.publish(&writer.mount).await);
        }
    };
    let read = async {
        while reader.pause(700).await {
            let result = versions.read(&mut reader).await;
            world.judge("replacements", &reader.mount, result);
        }
    };
    tokio::join!(write, read);
}
