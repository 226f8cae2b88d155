//! The administrator's host, which no fault is aimed at. It creates the file system and its files,
//! maintains it during the faults, and then runs the `ending`.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::policy_change::Kind as Policy;
use curve_api::proto::{self, Lifecycle, LifecycleRule, SetQuota, SharedCache, Warmup};
use curve_client::{FileStore, MdsClient};
use curve_fs::{FileSystem, Maintenance, MetadataClient};
use curve_testbed::os;
use curve_types::Ino;
use rand::RngExt;
use tokio::time::sleep;

use super::appends::Log;
use super::features::{Store, Trash};
use super::locks::Counter;
use super::mount::Mount;
use super::project::{Project, Projects};
use super::races::Races;
use super::ranges::Ranges;
use super::replacements::Versions;
use super::scratch::{self, Scratch};
use super::unmounts::Unmounts;
use super::world::{FILE_SYSTEM, Phase, Workloads, World};
use super::{ADMIN, bucket, ending, full_pool, imports, snapshots};
use crate::cluster::POOL;

pub const TIGHT_QUOTA: u64 = 250_000;
const PROJECTS: usize = 4;
const RETRY: Duration = Duration::from_millis(200);

pub struct Admin {
    pub mds: MdsClient,
    pub world: Rc<World>,
}

pub async fn run(mds: Result<MdsClient>, world: Rc<World>) {
    let admin = Admin { mds: mds.expect("the certificates are valid"), world };
    admin.retry("create the file system", async || admin.create_file_system().await).await;
    let run = async {
        admin.with_mount(async |mount| admin.create_files(mount).await).await?;
        admin.wait_for(Phase::Working).await;
        let fill = async {
            if admin.world.features.has_full_pool {
                full_pool::run(&admin).await;
            }
            Ok(())
        };
        tokio::try_join!(admin.maintain(), fill, snapshots::run(&admin), imports::run(&admin))?;
        ending::run(&admin).await
    };
    match run.await {
        Ok(()) => admin.world.enter(Phase::Finished),
        Err(error) => admin.world.tally.violate(format!("{error:#}")),
    }
}

impl Admin {
    /// Repeats a step until it succeeds. If it never does, its last error is reported.
    pub async fn retry<T>(&self, step: &str, attempt: impl AsyncFn() -> Result<T>) -> T {
        tracing::info!(step, cpu_time = ?os::cpu_time(), "the admin begins a step");
        let mut pause = RETRY;
        loop {
            match attempt().await {
                Ok(done) => return done,
                Err(error) => self.world.awaited.replace(format!("{step}: {error:#}")),
            };
            tracing::debug!(awaited = *self.world.awaited.borrow(), "retrying");
            sleep(pause).await;
            pause = (2 * pause).min(10 * RETRY);
        }
    }

    async fn wait_for(&self, phase: Phase) {
        while self.world.phase.get() != phase {
            sleep(RETRY).await;
        }
    }

    /// Mounts, runs `work`, and unmounts.
    pub async fn with_mount(&self, work: impl AsyncFnOnce(&Rc<Mount>) -> Result<()>) -> Result<()> {
        self.with_mount_as(ADMIN, &Mount::new(ADMIN, false), work).await
    }

    /// Two mounts at a time need different values of `host`, or the second fences the first.
    pub async fn with_mount_as(
        &self,
        host: &str,
        mount: &Rc<Mount>,
        work: impl AsyncFnOnce(&Rc<Mount>) -> Result<()>,
    ) -> Result<()> {
        let attach = async || Ok(FileSystem::attach(&self.mds, FILE_SYSTEM, host).await?);
        let fs = self.retry("mount", attach).await;
        tokio::select! {
            biased;
            done = work(mount) => done?,
            () = mount.serve(&fs, &self.world) => {}
        }
        Ok(fs.detach(pending()).await?)
    }

    pub async fn set_policy(&self, change: Policy) -> Result<()> {
        let id = self.mds.get_file_system(FILE_SYSTEM).await?.id;
        self.mds.change_policy(&id, change).await?;
        Ok(())
    }

    async fn create_file_system(&self) -> Result<()> {
        let status = self.mds.status().await?;
        let is_ready = status.devices.iter().filter(|device| device.up).count() == 6;
        ensure!(is_ready && status.copysets_whole > 0, "not ready: {:?}", status.messages);
        let features = &self.world.features;
        let store = FileStore {
            pool: (features.store != Store::Bucket).then(|| POOL.to_owned()),
            bucket: (features.store != Store::Pool).then(bucket::settings),
            encrypted: features.is_encrypted,
        };
        if self.mds.get_file_system(FILE_SYSTEM).await.is_err() {
            self.mds.create_file_system(FILE_SYSTEM, store).await?;
        }
        let found = self.mds.get_file_system(FILE_SYSTEM).await?;
        if let Some(copies) = found.policy.and_then(|policy| policy.copies) {
            // They would keep blocks once the clocks skip hours, and the bucket must become empty.
            self.set_policy(Policy::Copies(proto::CopySchedule { every_secs: 0, ..copies }))
                .await?;
        }
        if features.has_shared_cache {
            let cache = SharedCache { pool: POOL.into(), size: 16 << 20, ..SharedCache::default() };
            self.set_policy(Policy::Cache(cache)).await?;
        }
        if features.trash != Trash::Off {
            let retention_secs = if features.trash == Trash::Brief { 3 } else { 30 * 86_400 };
            self.set_policy(Policy::Trash(proto::Trash { retention_secs, on_delete: true }))
                .await?;
        }
        let rule = |name: &str, path: String, expires| LifecycleRule {
            name: name.into(),
            path,
            after_secs: 1,
            by_access: false,
            expires,
        };
        let moves = (features.store == Store::Tiered).then(|| rule("move", "/".into(), false));
        let path = format!("/{}", scratch::NAME);
        let expires = (features.trash == Trash::Lasting).then(|| rule("expire", path, true));
        let rules = moves.into_iter().chain(expires).collect();
        self.set_policy(Policy::Lifecycle(Lifecycle { rules, bytes_per_second: 0 })).await
    }

    async fn create_files(&self, mount: &Rc<Mount>) -> Result<()> {
        let client = MetadataClient::attach_briefly(&self.mds, FILE_SYSTEM, ADMIN).await?;
        let mut quotas = vec![Ino::ROOT];
        let mut mkdir = async |name: &str, bytes_max: Option<u64>| {
            let ino = mount.mkdir(Ino::ROOT, &name.to_owned().into()).await?;
            if let Some(bytes_max) = bytes_max {
                client.set_quota(SetQuota { ino: ino.0, bytes_max, inodes_max: 0 }).await?;
                quotas.push(ino);
            }
            anyhow::Ok(ino)
        };
        let mut projects = Vec::new();
        for number in 0..PROJECTS {
            let is_tight = number == 0 && self.world.features.has_tight_quota;
            let quota =
                if is_tight { Some(TIGHT_QUOTA) } else { (number % 2 == 0).then_some(1 << 40) };
            let root = mkdir(&format!("project-{number}"), quota).await?;
            projects.push(Project::new(mount, root, is_tight).await?);
        }
        let shared = mkdir("shared", None).await?;
        let counter = mount.touch(shared, &"counter".into()).await?;
        let workloads = Workloads {
            projects: Projects::new(projects),
            log: Log::new(mount.touch(shared, &"log".into()).await?),
            counter: Counter::new(counter, self.world.new_rng().random()),
            races: Races::create(mount, mkdir("races", Some(1 << 40)).await?).await?,
            ranges: Ranges::new(mount.touch(shared, &"ranges".into()).await?, shared),
            versions: Versions::new(mkdir("versions", None).await?),
            scratch: Scratch::new(mkdir(scratch::NAME, None).await?),
            unmounts: Unmounts::new(mkdir("unpacked", None).await?),
            quotas,
        };
        client.detach().await;
        self.world.workloads.get_or_init(|| workloads);
        Ok(())
    }

    /// Returns when the checks begin. Only a finding is an error: the faults can make any
    /// command fail.
    async fn maintain(&self) -> Result<()> {
        let mut rng = self.world.new_rng();
        let mut is_collecting = self.world.features.has_maintenance;
        while self.world.phase.get() == Phase::Working {
            sleep(Duration::from_millis(rng.random_range(2000..8000))).await;
            if self.world.is_slow.get() || self.world.phase.get() != Phase::Working {
                continue;
            }
            if self.world.features.has_shared_cache {
                let warmup = Warmup {
                    name: "all".into(),
                    id: rng.random_range(1..u64::MAX),
                    paths: vec!["/".into()],
                    pin: rng.random(),
                    ..Warmup::default()
                };
                let _ = self.set_policy(Policy::StartWarmup(warmup)).await;
            }
            if is_collecting {
                self.check_and_collect().await?;
                is_collecting = rng.random_bool(0.7);
            }
        }
        self.wait_for(Phase::Checking).await;
        Ok(())
    }

    async fn check_and_collect(&self) -> Result<()> {
        let Ok(maintenance) = Maintenance::attach_briefly(&self.mds, FILE_SYSTEM, ADMIN).await
        else {
            return Ok(());
        };
        if let Ok((faults, _)) = maintenance.check().await {
            ensure!(faults.is_empty(), "fsck of a file system in use: {}", faults[0]);
        }
        if let Ok(lost) = maintenance.check_blocks().await {
            ensure!(lost.is_empty(), "blocks of a file system in use: {lost:?}");
        }
        if let Ok(garbage) = maintenance.find_garbage().await {
            let _ = maintenance.delete_garbage(&garbage).await;
        }
        maintenance.detach().await;
        Ok(())
    }
}
