//! All nodes move the same directories into each other, and create the same names. No rename makes a
//! cycle or loses an entry, an exclusive creation has one winner, and a listing has each stable
//! entry once.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::RenameFile;
use curve_testbed::network;
use curve_types::Ino;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::agent::Program;
use super::calls::{Name, errno};
use super::mount::Mount;
use super::tree::{self, Detail};
use super::world::World;

const DIRECTORIES: usize = 4;
const FILES: usize = 2;
const STABLE: usize = 6;

pub struct Races {
    pub root: Ino,
    /// The entries that are moved, directories first. Each keeps its name.
    moving: Vec<(Name, Ino)>,
    /// Who has created each contended name, and when that began.
    winners: RefCell<BTreeMap<Name, (Rc<Mount>, Duration)>>,
}

fn stable_name(number: usize) -> Name {
    format!("stable-{number}").into()
}

impl Races {
    /// `root` must have a quota, which spreads its subdirectories over the partitions.
    pub async fn create(mount: &Mount, root: Ino) -> Result<Self> {
        let mut moving = Vec::new();
        for number in 0..DIRECTORIES + FILES {
            let name = Name::from(format!("moving-{number}"));
            let ino = match number < DIRECTORIES {
                true => mount.mkdir(root, &name).await?,
                false => mount.touch(root, &name).await?,
            };
            moving.push((name, ino));
        }
        for number in 0..STABLE {
            mount.touch(root, &stable_name(number)).await?;
        }
        Ok(Self { root, moving, winners: RefCell::default() })
    }

    fn pick_directory(&self, program: &mut Program) -> Ino {
        let index = program.rng.random_range(0..=DIRECTORIES);
        if index == DIRECTORIES { self.root } else { self.moving[index].1 }
    }

    /// The kernel's own check for a cycle is left out, because its view of the tree may be stale.
    async fn move_entry(&self, program: &mut Program) -> Result<()> {
        let from = self.pick_directory(program);
        let to = self.pick_directory(program);
        let entries = program.mount.list(from, 64).await?;
        let here =
            self.moving.iter().filter(|(name, ino)| entries.contains_key(name) && *ino != to);
        let here = Vec::from_iter(here);
        let Some((name, _)) = here.choose(&mut program.rng).filter(|_| from != to) else {
            return Ok(());
        };
        let args = RenameFile {
            parent: from.0,
            name: name.clone(),
            new_parent: to.0,
            new_name: name.clone(),
            no_replace: true,
            ..RenameFile::default()
        };
        match program.mount.rename(args).await {
            Err(error)
                if matches!(errno(&error), Some(libc::ENOENT | libc::EINVAL | libc::EEXIST)) =>
            {
                Ok(())
            }
            done => done,
        }
    }

    async fn create_exclusively(&self, program: &mut Program) -> Result<()> {
        let began = network::now();
        let name = Name::from(format!("contended-{}", began.as_millis() / 700));
        let mount = &program.mount;
        mount.may_conflict.set(true);
        match mount.touch(self.root, &name).await {
            Err(error) if errno(&error) == Some(libc::EEXIST) => return Ok(()),
            created => created?,
        };
        let earlier = self.winners.borrow_mut().insert(name.clone(), (mount.clone(), began));
        if let Some((other, since)) = earlier {
            let world = &program.world;
            let is_certain = is_won(world, &other, since) && is_won(world, mount, began);
            ensure!(!is_certain, "{} has created {name:?} too", other.node);
        }
        Ok(())
    }

    async fn list(&self, program: &mut Program) -> Result<()> {
        let found = program.mount.list(self.root, program.rng.random_range(2..30)).await?;
        for name in (0..STABLE).map(stable_name) {
            ensure!(found.contains_key(&name), "a listing misses {name:?}");
        }
        Ok(())
    }

    pub async fn check(&self, world: &World, mount: &Mount) -> Result<()> {
        let tree = tree::read(mount, self.root, Detail::Names).await?;
        for (name, ino) in &self.moving {
            let names = tree.get(ino).map_or(0, |found| found.names);
            ensure!(names == 1, "races: {name:?} has {names} names");
        }
        for (name, (winner, since)) in self.winners.borrow().iter() {
            let exists = tree[&self.root].entries.contains_key(name);
            ensure!(exists || !is_won(world, winner, *since), "races: {name:?} is lost");
        }
        Ok(())
    }
}

/// Whether a name that `mount` has created at `time` is its own. Only a queued one may be lost.
fn is_won(world: &World, mount: &Mount, time: Duration) -> bool {
    !mount.may_queue_names.get() || world.is_visible(mount, time)
}

pub async fn run(mut program: Program) {
    let world = program.world.clone();
    let races = &world.workloads().races;
    while program.pause(250).await {
        let result = match program.rng.random_range(0..10) {
            0 => races.list(&mut program).await,
            1..4 => races.create_exclusively(&mut program).await,
            _ => races.move_entry(&mut program).await,
        };
        world.judge("races", &program.mount, result);
    }
}
