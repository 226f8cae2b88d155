//! The last program of each mount unpacks a few small files, so that the unmount finds changes that
//! are still queued. After a successful unmount, all of them exist.

use std::cell::RefCell;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use curve_fs::Position;
use curve_types::Ino;

use super::agent::Program;
use super::calls::Name;
use super::mount::{Mount, Status};
use super::world::pattern;

/// Enough for the directory to be delegated.
const FILES: u64 = 8;
const FILE_LEN: usize = 100;

pub struct Unmounts {
    parent: Ino,
    /// The directory that each mount has filled.
    unpacked: RefCell<Vec<(Rc<Mount>, Name)>>,
}

impl Unmounts {
    pub fn new(parent: Ino) -> Self {
        Self { parent, unpacked: RefCell::default() }
    }

    async fn unpack(&self, mount: &Rc<Mount>) -> Result<()> {
        let name = Name::from(format!("{}.{}", mount.node, mount.since.as_millis()));
        let directory = mount.mkdir(self.parent, &name).await?;
        for number in 0..FILES {
            let file = mount.create(directory, &number.to_string().into()).await?;
            let written = mount.write(file, Position::Offset(0), pattern(number, FILE_LEN)).await;
            written.and(mount.close(file).await)?;
        }
        self.unpacked.borrow_mut().push((mount.clone(), name));
        Ok(())
    }

    pub async fn check(&self, mount: &Mount) -> Result<()> {
        let unpacked = self.unpacked.take().into_iter();
        for (_, name) in unpacked.filter(|(writer, _)| writer.status() == Status::Unmounted) {
            let directory = mount.look_up(self.parent, &name).await?;
            let directory = directory.with_context(|| format!("unmount: {name:?} is lost"))?;
            for number in 0..FILES {
                let file = mount.look_up(Ino(directory.ino), &number.to_string().into()).await?;
                let file = file.with_context(|| format!("unmount: {name:?}/{number} is lost"))?;
                let data = mount.read_file(Ino(file.ino)).await?;
                ensure!(data == pattern(number, FILE_LEN), "unmount: {name:?}/{number} is damaged");
            }
        }
        Ok(())
    }
}

pub async fn run(Program { world, mount, .. }: Program) {
    world.judge("unmount", &mount, world.workloads().unmounts.unpack(&mount).await);
}
