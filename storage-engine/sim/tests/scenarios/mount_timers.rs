//! How long a mount keeps a lock, a delegation or dirty data, and how long others wait for it.

use std::cell::Cell;
use std::future::{pending, ready};
use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use curve_api::file::LEASE;
use curve_api::proto::{LockFile, MakeFile};
use curve_fs::{FileSystem, Position, Write, WriteMode};
use curve_sim::bucket::Health;
use curve_sim::{Scenario, Stage};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::Ino;
use curve_wire::pki::Role;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const NAME: &str = "files";
/// Enough creates for a delegation of their directory.
const MANY: usize = 100;

/// An attachment of the file system on a host of its own.
struct Mount {
    host: Name,
    fs: FileSystem,
    requests: Cell<u64>,
    is_write_back: bool,
}

impl Mount {
    /// Creates the file system in the bucket, and attaches it twice.
    async fn pair(stage: &Stage) -> Result<[Self; 2]> {
        stage.create_file_system(NAME, false).await?;
        Ok([Self::attach(stage, "one").await?, Self::attach(stage, "other").await?])
    }

    async fn attach(stage: &Stage, host: Name) -> Result<Self> {
        let mds = stage.connect(Role::Admin, host)?;
        script::start(host, pending()).await;
        let fs = script::on(host, async move { FileSystem::attach(&mds, NAME, host).await });
        Ok(Self { host, fs: fs.await?, requests: Cell::new(0), is_write_back: false })
    }

    async fn call<T: 'static>(
        &self,
        work: impl AsyncFnOnce(FileSystem) -> Result<T> + 'static,
    ) -> Result<T> {
        self.requests.update(|count| count + 1);
        let fs = self.fs.for_request(1, self.requests.get(), false);
        script::on(self.host, work(fs.with_write_back(self.is_write_back))).await
    }

    async fn make(&self, parent: Ino, name: String, kind: u32) -> Result<Ino> {
        let (name, mode) = (name.into(), kind | 0o755);
        let args = MakeFile { parent: parent.0, name, mode, ..MakeFile::default() };
        self.call(async |fs| Ok(Ino(fs.make(args).await?.ino))).await
    }

    async fn make_files(&self, parent: Ino, numbers: Range<usize>) -> Result<()> {
        for number in numbers {
            self.make(parent, number.to_string(), libc::S_IFREG).await?;
        }
        Ok(())
    }

    /// Creates a file and leaves it open.
    async fn create(&self) -> Result<Ino> {
        let ino = self.make(Ino::ROOT, "file".into(), libc::S_IFREG).await?;
        self.call(async move |fs| Ok(fs.open_created(ino)?)).await?;
        Ok(ino)
    }

    /// Opens a file, and waits for an exclusive `flock`.
    async fn lock(&self, ino: Ino) -> Result<()> {
        self.call(async move |fs| {
            fs.view(ino).await?;
            let (owner, last) = (fs.open_file(ino)?, i64::MAX as u64);
            let all = LockFile { ino: ino.0, owner, last, ..LockFile::default() };
            let lock = LockFile { whole: true, exclusive: true, ..all };
            fs.register_lock_owner(owner, &lock)?;
            Ok(fs.wait_for_lock(lock, ready(Ok(())), &CancellationToken::new()).await?)
        })
        .await
    }

    async fn write(&self, ino: Ino, at: u64, data: &'static [u8], mode: WriteMode) -> Result<()> {
        let write = Write { position: Position::Offset(at), data, mode };
        self.call(async move |fs| Ok(fs.write(ino, write, |_| pending()).await.map(drop)?)).await
    }

    /// The length of a file, or the number of entries of a directory.
    async fn size(&self, ino: Ino) -> Result<u64> {
        self.call(async move |fs| Ok(fs.view(ino).await?.attributes.size)).await
    }
}

fn assert_took(began: Instant, millis: Range<u128>) {
    let took = began.elapsed();
    assert!(millis.contains(&took.as_millis()), "it took {took:?}, not {millis:?} ms");
}

#[test]
fn a_silent_mount_loses_its_lock_after_a_minute_and_its_dirty_data_with_it() {
    Scenario::FILES.run(async |stage| {
        let [one, other] = Mount::pair(stage).await?;
        let file = one.create().await?;
        one.lock(file).await?;
        one.write(file, 0, b"too late", WriteMode::Buffered).await?;

        script::pause(one.host).await;
        let began = Instant::now();
        other.lock(file).await?;
        assert_took(began, 60_000..80_000);
        other.write(file, 0, b"in time", WriteMode::Direct).await?;

        script::resume(one.host).await;
        assert!(one.call(async move |fs| Ok(fs.fsync(file).await?)).await.is_err());
        one.fs.ended().await;
        let found = other.call(async move |fs| Ok(fs.read(file, 0, 100).await?)).await?;
        assert_eq!(found, "in time");
        Ok(())
    });
}

/// Returns a directory with `MANY` files that is delegated to `mount`, which then queues its changes.
async fn delegate(mount: &mut Mount) -> Result<Ino> {
    mount.is_write_back = true;
    let directory = mount.make(Ino::ROOT, "delegated".into(), libc::S_IFDIR).await?;
    mount.make_files(directory, 0..MANY).await?;
    Ok(directory)
}

#[test]
fn a_mount_returns_a_delegation_as_soon_as_it_is_recalled() {
    Scenario::FILES.run(async |stage| {
        let [mut one, other] = Mount::pair(stage).await?;
        let directory = delegate(&mut one).await?;

        let began = Instant::now();
        other.make_files(directory, MANY..MANY + 1).await?;
        assert_took(began, 0..LEASE.as_millis() / 4);
        assert_eq!(other.size(directory).await?, MANY as u64 + 1);
        Ok(())
    });
}

#[test]
fn a_silent_mount_loses_its_delegation_after_six_seconds_and_none_of_its_files() {
    Scenario::FILES.run(async |stage| {
        let [mut one, other] = Mount::pair(stage).await?;
        let directory = delegate(&mut one).await?;
        // Nothing asks for the creates, but the mount sends them.
        sleep(LEASE / 4).await;

        script::pause(one.host).await;
        let began = Instant::now();
        other.make_files(directory, MANY..MANY + 1).await?;
        assert_took(began, 5_000..7_000);
        assert_eq!(other.size(directory).await?, MANY as u64 + 1);

        script::resume(one.host).await;
        assert!(one.make_files(directory, MANY..MANY + 1).await.is_err(), "the name is taken");
        one.make_files(directory, MANY + 1..2 * MANY).await?;
        assert_eq!(other.size(directory).await?, 2 * MANY as u64);
        Ok(())
    });
}

#[test]
fn a_change_waits_for_a_silent_mount_that_caches_its_inode_only_until_the_lease_ends() {
    Scenario::FILES.run(async |stage| {
        let [one, other] = Mount::pair(stage).await?;
        let file = one.create().await?;
        // The first call may only start acquiring the lease.
        other.size(file).await?;
        sleep(LEASE / 5).await;
        other.size(file).await?;

        script::pause(other.host).await;
        let began = Instant::now();
        one.write(file, 0, b"new", WriteMode::Direct).await?;
        assert_took(began, LEASE.as_millis() / 2..LEASE.as_millis() * 5 / 4);

        script::resume(other.host).await;
        assert_eq!(other.size(file).await?, 3);
        Ok(())
    });
}

#[test]
fn dirty_data_of_an_open_file_is_written_back_within_fifteen_seconds() {
    Scenario::FILES.run(async |stage| {
        let [one, other] = Mount::pair(stage).await?;
        let file = one.create().await?;
        one.write(file, 0, b"unsynced", WriteMode::Buffered).await?;

        let began = Instant::now();
        while other.size(file).await? == 0 {
            sleep(Duration::from_millis(100)).await;
        }
        // The write-back begins by then, and its commit follows.
        assert_took(began, 12_000..16_500);
        Ok(())
    });
}

/// The first writes are inline, and one of them makes the mount pack the file into a block.
#[test]
fn small_direct_writes_wait_only_a_second_for_packing_while_the_bucket_is_down() {
    Scenario::FILES.run(async |stage| {
        let [one, _] = Mount::pair(stage).await?;
        let file = one.create().await?;

        stage.bucket.set_health(Health::Down);
        let began = Instant::now();
        for page in 0..20 {
            one.write(file, page * 4096, &[7; 4096], WriteMode::Direct).await?;
        }
        assert_took(began, 1_000..2_000);
        Ok(())
    });
}
