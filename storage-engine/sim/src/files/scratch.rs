//! Files that a lifecycle rule expires, or their program removes, some while they are being written.
//! Everything that was synced can be restored from the trash.

use std::cell::RefCell;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use curve_fs::{Maintenance, Position, Scope};
use curve_testbed::network;
use curve_types::Ino;
use rand::RngExt;

use super::agent::Program;
use super::calls::{File, Name, errno};
use super::mount::Mount;
use super::world::pattern;

pub const NAME: &str = "scratch";
const PIECE_LEN: usize = 20_000;

pub struct Scratch {
    directory: Ino,
    /// The name of each file, and the number of its pieces that are synced.
    synced: RefCell<std::collections::BTreeMap<String, usize>>,
}

impl Scratch {
    pub fn new(directory: Ino) -> Self {
        Self { directory, synced: RefCell::default() }
    }

    async fn write_pieces(&self, program: &mut Program, name: &str, file: File) -> Result<()> {
        let pieces = program.rng.random_range(1..4);
        for piece in 0..pieces {
            program.mount.write(file, Position::Append, pattern(piece as u64, PIECE_LEN)).await?;
            program.mount.fsync(file.ino).await?;
            self.synced.borrow_mut().insert(name.to_owned(), piece + 1);
            let ms_max = if program.rng.random_bool(0.1) { 40_000 } else { 100 };
            program.pause(ms_max).await;
        }
        Ok(())
    }

    async fn write_file(&self, program: &mut Program) -> Result<()> {
        let name = format!("{}.{}", program.mount.node, network::now().as_millis());
        let entry = Name::from(name.clone());
        let file = program.mount.create(self.directory, &entry).await?;
        let written = self.write_pieces(program, &name, file).await;
        written.and(program.mount.close(file).await)?;
        if program.rng.random_bool(0.7) {
            return Ok(());
        }
        match program.mount.remove(self.directory, &entry, false).await {
            // It has expired.
            Err(error) if matches!(errno(&error), Some(libc::ENOENT | libc::ESTALE)) => Ok(()),
            removed => removed,
        }
    }

    /// The lifecycle rules must have been removed. Returns how many files it has restored.
    pub async fn check(&self, mount: &Mount, maintenance: &Maintenance) -> Result<usize> {
        let path = Path::new("/").join(NAME);
        let restored = match maintenance.list_trash(&path).await?.is_empty() {
            true => 0,
            false => maintenance.restore(&path, Scope::All, &[]).await?.files,
        };
        for (name, pieces) in self.synced.take() {
            let found = mount.look_up(self.directory, &name.clone().into()).await?;
            let found = found.with_context(|| format!("trash: {name} cannot be restored"))?;
            let data = mount.read_file(Ino(found.ino)).await?;
            let expected =
                Vec::from_iter((0..pieces).map(|piece| pattern(piece as u64, PIECE_LEN)));
            ensure!(data.starts_with(&expected.concat()), "trash: {name} is damaged");
        }
        Ok(restored)
    }
}

pub async fn run(mut program: Program) {
    let world = program.world.clone();
    while program.pause(3000).await {
        let result = world.workloads().scratch.write_file(&mut program).await;
        world.judge("trash", &program.mount, result);
    }
}
