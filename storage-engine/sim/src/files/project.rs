//! Directory trees that the programs of all nodes take turns in, each beginning the moment another
//! has finished. Only one program is in a tree at a time, so every result is known in advance:
//! stale caches, lost changes and wrong data all show as a difference from the `model`.
//!
//! The documentation allows a difference after a node has crashed, a delegation was revoked, or a
//! write was refused. The tree is then *settled*: its mounts sync, it is compared with every state
//! that is still possible, and the model continues from what was found.

mod model;
mod operations;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use curve_testbed::network;
use curve_types::Ino;
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::sync::Notify;

use self::model::{Model, Tolerance};
use self::operations::{OpenFile, Visit};
use super::agent::Program;
use super::calls::errno;
use super::features::Trash;
use super::mount::{Mount, Status};
use super::tree::{self, Detail};
use super::world::{RECOVERED, REFUSED, World};

pub struct Projects {
    all: Vec<RefCell<Project>>,
    left: Notify,
}

pub struct Project {
    model: Model,
    has_tight_quota: bool,
    /// The mounts that have used the tree since it was settled.
    users: Vec<Rc<Mount>>,
    settled_at: Duration,
    tolerance: Tolerance,
    /// The mount whose change has begun, and has not returned as expected.
    changing: Option<Rc<Mount>>,
    /// Increases whenever the model is replaced.
    generation: u64,
}

impl Projects {
    pub fn new(all: Vec<Project>) -> Self {
        Self { all: all.into_iter().map(RefCell::new).collect(), left: Notify::new() }
    }

    /// Waits until a tree is free, and enters it.
    async fn enter(&self, program: &mut Program) -> Turn<'_> {
        let mut order = Vec::from_iter(&self.all);
        order.shuffle(&mut program.rng);
        loop {
            if let Some(project) = order.iter().find_map(|project| project.try_borrow_mut().ok()) {
                return Turn { project, left: &self.left };
            }
            self.left.notified().await;
        }
    }

    /// Compares every tree with its model. No program may be running.
    pub async fn check(&self, world: &World, mount: &Rc<Mount>) -> Result<()> {
        for project in &self.all {
            let mut turn = Turn { project: project.borrow_mut(), left: &self.left };
            turn.project.settle(world, mount).await?;
        }
        Ok(())
    }
}

/// A program's exclusive use of a tree. It also ends when the program's node crashes.
struct Turn<'a> {
    project: std::cell::RefMut<'a, Project>,
    left: &'a Notify,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.left.notify_waiters();
    }
}

impl Project {
    pub async fn new(mount: &Mount, root: Ino, has_tight_quota: bool) -> Result<Self> {
        Ok(Self {
            model: Model::of(root, tree::read(mount, root, Detail::Contents).await?),
            has_tight_quota,
            users: Vec::new(),
            settled_at: network::now(),
            tolerance: Tolerance::None,
            changing: None,
            generation: 0,
        })
    }

    /// Whether a mount may now miss the changes of one that has used the tree.
    fn is_in_doubt(&self, world: &World) -> bool {
        self.users.iter().any(|user| !world.is_visible(user, self.settled_at))
    }

    fn may_refuse(&self, world: &World) -> bool {
        self.has_tight_quota || world.has_been_full.get()
    }

    fn tolerate(&mut self, tolerance: Tolerance) {
        self.tolerance = self.tolerance.max(tolerance);
    }

    fn allows(&self, world: &World, mount: &Mount, error: &anyhow::Error) -> bool {
        let is_over_quota = self.has_tight_quota && errno(error) == Some(libc::EDQUOT);
        world.tally.add(REFUSED, is_over_quota.into());
        is_over_quota || world.allows(mount, error)
    }

    /// Waits until the tree's users have committed or lost their changes.
    async fn sync_users(&mut self, world: &World) {
        let interrupted = self.changing.take();
        let nodes = Vec::from_iter(self.users.iter().map(|user| user.node));
        // The model knows a writer only by its node, and cannot tell how far a failed call has got.
        let has_exact_facts = |node| {
            interrupted.as_ref().is_none_or(|mount| mount.node != node)
                && nodes.iter().filter(|other| **other == node).count() == 1
        };
        let is_first_attempt = self.tolerance == Tolerance::None;
        if let Some(changing) = &interrupted {
            self.tolerate(Tolerance::Loss);
            let mut others = self.users.iter().filter(|user| !Rc::ptr_eq(user, changing));
            if others.any(|user| !world.is_visible(user, self.settled_at)) {
                self.tolerate(Tolerance::Conflict);
                self.users.iter().for_each(|user| user.may_conflict.set(true));
            }
        }
        while let Some(user) = self.users.last().cloned() {
            let is_whole = tokio::select! {
                biased;
                is_whole = user.ended() => is_whole,
                synced = user.syncfs(), if user.status() == Status::Mounted => {
                    let is_whole = synced.is_ok();
                    world.judge("syncfs", &user, synced);
                    // Every further `syncfs` of this mount would fail too.
                    user.is_stopping.set(user.is_stopping.get() || !is_whole);
                    is_whole
                }
            };
            if !is_whole {
                self.tolerate(if self.may_refuse(world) {
                    Tolerance::Refusal
                } else {
                    Tolerance::Loss
                });
            } else if is_first_attempt
                && self.tolerance <= Tolerance::Loss
                && !self.may_refuse(world)
                && has_exact_facts(user.node)
            {
                self.model.sync_all(user.node);
            }
            self.users.pop();
        }
    }

    async fn settle(&mut self, world: &World, mount: &Rc<Mount>) -> Result<()> {
        self.sync_users(world).await;
        if self.tolerance == Tolerance::None {
            self.model.forget_history();
        }
        let root = self.model.root;
        let tree = tree::read(mount, root, Detail::Contents).await?;
        let checked = self.model.check(&tree, self.tolerance, world.features.trash != Trash::Off);
        checked.with_context(|| format!("tree {root} with tolerance {:?}", self.tolerance))?;
        if self.tolerance != Tolerance::None {
            world.tally.count(RECOVERED);
            self.model = Model::of(root, tree);
            self.generation += 1;
        }
        self.tolerance = Tolerance::None;
        self.settled_at = network::now();
        Ok(())
    }
}

/// Visits trees until the mount stops.
pub async fn run(mut program: Program) {
    let mut open = Vec::new();
    while program.pause(300).await {
        take_turn(&mut program, &mut open).await;
    }
    for OpenFile { file, .. } in open {
        program.world.judge("project", &program.mount, program.mount.release(file).await);
    }
}

/// `open` has the files that the program keeps open between its turns.
async fn take_turn(program: &mut Program, open: &mut Vec<OpenFile>) {
    let world = program.world.clone();
    let mount = program.mount.clone();
    let mut turn = world.workloads().projects.enter(program).await;
    let project = &mut *turn.project;
    let is_unsettled = project.tolerance != Tolerance::None || project.changing.is_some();
    if is_unsettled || project.is_in_doubt(&world) || program.rng.random_bool(0.02) {
        let settled = project.settle(&world, &mount).await;
        if settled.is_err() {
            return world.judge("model", &mount, settled);
        }
    }
    if project.users.iter().all(|user| !Rc::ptr_eq(user, &mount)) {
        project.users.push(mount.clone());
    }
    let mut visit = Visit { program, project, open };
    let Err(error) = visit.run().await else { return };
    // A refused write may be the cause, and may not have been reported yet.
    let closed = visit.close_files().await;
    let is_refused = [Some(&error), closed.as_ref().err()].into_iter().flatten();
    if is_refused.into_iter().any(|error| project.allows(&world, &mount, error)) {
        project.tolerate(Tolerance::Refusal);
    } else if !project.is_in_doubt(&world) {
        world.tally.violate(format!("model: {}: {error:#}", mount.node));
    } else if error.is::<curve_fs::FsError>() && errno(&error).is_none() {
        world.judge("model", &mount, Err(error));
    }
}
