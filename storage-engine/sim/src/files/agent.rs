//! A node: its agent, the holder that keeps the spool, and the programs that use the mount.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::future::{pending, poll_fn};
use std::io;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use curve_client::MdsClient;
use curve_fs::{FileSystem, Sessions};
use curve_testbed::network::Name;
use futures::future::{LocalBoxFuture, join_all};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Whence, lseek64};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::features::Trash;
use super::mount::{Mount, Status};
use super::world::{FILE_SYSTEM, Phase, World};
use super::{appends, locks, project, races, ranges, replacements, scratch, unmounts};

const RETRY: Duration = Duration::from_millis(500);
/// The agent then begins again with the next incarnation.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Node {
    pub name: Name,
    world: Rc<World>,
    /// The current mount, or the failed one until its successor has attached.
    mount: RefCell<Option<Rc<Mount>>>,
    /// They outlive the agent. It polls them only because they need a runtime.
    programs: RefCell<Option<LocalBoxFuture<'static, ()>>>,
    held: RefCell<Option<(Sessions, Arc<File>)>>,
    is_detaching: Cell<bool>,
}

/// One program on a mount.
pub struct Program {
    pub world: Rc<World>,
    pub mount: Rc<Mount>,
    pub rng: StdRng,
}

impl Program {
    /// Sleeps for up to `ms_max`. Returns false once the program has to end.
    pub async fn pause(&mut self, ms_max: u64) -> bool {
        let factor = if self.world.is_slow.get() { 40 } else { 1 };
        let mut left = Duration::from_millis(self.rng.random_range(0..ms_max * factor));
        while !left.is_zero() && !self.mount.is_stopping.get() {
            let step = left.min(Duration::from_secs(1));
            self.mount.sleep(step).await;
            left -= step;
        }
        !self.mount.is_stopping.get()
    }
}

impl Node {
    pub fn new(name: Name, world: &Rc<World>) -> Rc<Self> {
        Rc::new(Self {
            name,
            world: world.clone(),
            mount: RefCell::default(),
            programs: RefCell::default(),
            held: RefCell::default(),
            is_detaching: Cell::new(false),
        })
    }

    pub fn mount(&self) -> Option<Rc<Mount>> {
        self.mount.borrow().clone()
    }

    /// Ends the programs and unmounts. The node mounts again unless the run is ending.
    pub fn unmount(&self) {
        self.mount().inspect(|mount| mount.is_stopping.set(true));
    }

    pub fn is_unmounted(&self) -> bool {
        self.mount().is_none_or(|mount| mount.status() == Status::Unmounted)
    }

    pub fn describe(&self) -> String {
        let mount = self.mount().map(|mount| (mount.status(), mount.unanswered()));
        format!("{}: {mount:?}, detaching: {}", self.name, self.is_detaching.get())
    }

    /// Call this before the agent is killed. A killed process runs no destructors, so the next agent
    /// gets a copy of the spool from before they run.
    pub fn keep_spool(&self) {
        if self.is_detaching.get() {
            return self.forget_mount();
        }
        if let Some((_, spool)) = &mut *self.held.borrow_mut() {
            *spool = Arc::new(copy_sparse(spool).expect("there is memory for a copy"));
        }
    }

    /// The mount is gone, with its programs and its uncommitted changes.
    pub fn forget_mount(&self) {
        self.held.take();
        self.programs.take();
        self.is_detaching.set(false);
        if let Some(mount) = self.mount().filter(|mount| mount.status() == Status::Mounted) {
            mount.set_status(Status::Failed);
        }
    }

    pub async fn run_agent(self: Rc<Self>, mds: anyhow::Result<MdsClient>) {
        let mds = mds.expect("the certificates are valid");
        while self.world.phase.get() == Phase::Working || !self.is_unmounted() {
            let has_spool = self.held.borrow().is_some();
            let attached =
                if has_spool { self.resume(&mds).await } else { self.attach(&mds).await };
            match attached {
                Ok(fs) => self.serve(&fs).await,
                Err(error) => {
                    tracing::info!("failed to attach: {error:#}");
                    sleep(RETRY).await;
                }
            }
        }
    }

    async fn attach(&self, mds: &MdsClient) -> anyhow::Result<FileSystem> {
        let fs = FileSystem::attach(mds, FILE_SYSTEM, self.name).await?;
        if let Some(failed) = self.mount().filter(|mount| mount.status() == Status::Failed) {
            failed.set_status(Status::Fenced);
        }
        let has_writeback =
            self.world.features.has_writeback && self.world.new_rng().random_bool(0.7);
        let mount = Mount::new(self.name, has_writeback);
        mount.is_stopping.set(self.world.phase.get() != Phase::Working);
        self.programs.replace(Some(Box::pin(run_programs(self.world.clone(), mount.clone()))));
        self.mount.replace(Some(mount));
        self.held.replace(Some((fs.sessions(), fs.spool())));
        Ok(fs)
    }

    async fn resume(&self, mds: &MdsClient) -> anyhow::Result<FileSystem> {
        let (sessions, spool) = self.held.take().expect("the holder has a spool");
        self.held.replace(Some((sessions.next(), spool.clone())));
        let resumed = timeout(RESUME_TIMEOUT, FileSystem::resume(mds, &sessions, spool)).await?;
        if let Err(error @ curve_fs::FsError::Block(curve_client::BlockError::Fenced)) = &resumed {
            self.on_fenced(&error.to_string());
        }
        Ok(resumed?)
    }

    fn on_fenced(&self, why: &str) {
        if self.mount().is_some_and(|mount| !mount.may_be_fenced.get()) {
            self.world.tally.violate(format!("fencing: the mount of {} ended: {why}", self.name));
        }
        self.world.tally.count("mounts fenced");
        self.forget_mount();
    }

    /// Returns once the mount has ended.
    async fn serve(&self, fs: &FileSystem) {
        let mount = self.mount().expect("it has attached");
        tokio::select! {
            biased;
            error = fs.ended() => return self.on_fenced(&error.to_string()),
            () = mount.serve(fs, &self.world) => {}
            () = poll_fn(|context| self.poll_programs(context)) => {}
        }
        self.is_detaching.set(true);
        match fs.detach(pending()).await {
            Ok(()) => mount.set_status(Status::Unmounted),
            Err(_) if self.world.allows_loss(&mount) => {}
            Err(error) => self.world.tally.violate(format!("unmount: {}: {error}", self.name)),
        }
        self.forget_mount();
    }

    fn poll_programs(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut programs = self.programs.borrow_mut();
        let programs = programs.as_mut().expect("they run until the mount ends");
        programs.as_mut().poll(context)
    }
}

async fn run_programs(world: Rc<World>, mount: Rc<Mount>) {
    let new = || Program { world: world.clone(), mount: mount.clone(), rng: world.new_rng() };
    let features = &world.features;
    let all: [(bool, LocalBoxFuture<'_, ()>); 8] = [
        (true, Box::pin(project::run(new()))),
        (true, Box::pin(project::run(new()))),
        (features.has_appends, Box::pin(appends::run(new()))),
        (features.has_locks, Box::pin(locks::run(new()))),
        (features.has_races, Box::pin(races::run(new()))),
        (features.has_ranges, Box::pin(ranges::run(new()))),
        (features.has_replacements, Box::pin(replacements::run(new()))),
        (features.trash == Trash::Lasting, Box::pin(scratch::run(new()))),
    ];
    join_all(all.into_iter().filter(|(is_enabled, _)| *is_enabled).map(|(_, run)| run)).await;
    unmounts::run(new()).await;
}

fn copy_sparse(from: &File) -> io::Result<File> {
    let to = File::from(memfd_create("spool", MFdFlags::MFD_CLOEXEC)?);
    to.set_len(from.metadata()?.len())?;
    let mut at = 0;
    while let Ok(start) = lseek64(from, at, Whence::SeekData) {
        at = lseek64(from, start, Whence::SeekHole)?;
        let mut data = vec![0; (at - start) as usize];
        from.read_exact_at(&mut data, start as u64)?;
        to.write_all_at(&data, start as u64)?;
    }
    Ok(to)
}
