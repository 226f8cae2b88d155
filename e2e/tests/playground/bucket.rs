//! A file system backed by an S3 bucket, with server outages and corrupt objects.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use curve_api::file::mutation;
use curve_api::file::{INLINE_LEN_MAX, RESERVATION_TTL};
use curve_api::proto::{ForgetBlocks, ReserveBlocks};
use curve_e2e::mount::{Mount, attach};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::random::noise;
use curve_e2e::s3_server::{KEYS, S3Server, create_file_system, env};
use curve_e2e::wait;
use curve_types::Ino;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::mount::{MsFlags, mount, umount};
use nix::sys::stat::{major, minor};
use serde_json::Value;

const NAME: &str = "archive";
const ADDRESS: &str = "127.0.0.1:19000";
const NEW_KEYS: [&str; 2] = ["curve", "second secret"];

#[test]
fn files_in_a_bucket_are_as_safe_as_in_a_pool() -> Result<()> {
    let directory = Directory::create("bucket")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    server.make_bucket("files")?;
    let playground = Playground::start_with_files(&directory)?;
    unusable_buckets_are_refused(&playground, &server)?;
    let endpoint = server.endpoint();
    let create =
        ["fs", "create", NAME, "--bucket", "files", "--endpoint", &endpoint, "--prefix", "a/b"];
    playground.curve_with(&env(KEYS), &create)?;
    let shown = playground.curve(&["fs", "list", "-o", "json"])?;
    ensure!(shown.contains("\"prefix\": \"a/b\"") && !shown.contains("secret"), "{shown}");

    // Mounts on top of another mount, which must survive the unmount.
    let at = directory.path.join("one");
    fs::create_dir(&at)?;
    mount(Some("beneath"), &at, Some("tmpfs"), MsFlags::empty(), None::<&str>)?;
    let mut one = Mount::new(&playground, NAME, at)?;
    let other = Mount::new(&playground, NAME, directory.path.join("other"))?;
    // Longer than a block, and unaligned.
    let long = noise(9_000_001)?;
    fs::write(one.at.join("long"), &long)?;
    ensure!(fs::read(other.at.join("long"))? == long);

    let copied = copy_without_objects(&server, &one.at)?;
    only_what_is_left_over_is_deleted(&playground, &server, &one.at)?;
    ensure!(fs::read(other.at.join("copy"))? == copied, "the copy lost its shared objects");
    ["original", "copy"].into_iter().try_for_each(|name| fs::remove_file(one.at.join(name)))?;
    files_on_this_machines_disk_need_no_server(&playground, &directory, server, &long)?;

    // A write blocks while the server is down. It runs in a separate process: any child of this one
    // would close the inherited descriptor, and block in the flush too.
    let (source, waits) = (directory.path.join("source"), one.at.join("waits"));
    fs::write(&source, &long)?;
    let mut copy = Command::new("cp").arg(source).arg(&waits).spawn()?;
    thread::sleep(Duration::from_secs(1));
    ensure!(copy.try_wait()?.is_none(), "the write completed while the S3 server was down");
    let server = S3Server::start(&directory.path, ADDRESS, NEW_KEYS)?;
    playground.curve_with(&env(NEW_KEYS), &["fs", "set-keys", NAME])?;
    ensure!(copy.wait()?.success());
    ensure!(fs::read(other.at.join("waits"))? == long);

    for object in server.objects("files")? {
        let file = File::options().read(true).write(true).open(object)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, 3)?;
        file.write_all_at(&[byte[0] ^ 1], 3)?;
    }
    // Evicts the intact data from the page cache.
    posix_fadvise(
        File::open(other.at.join("long"))?,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?;
    let damaged = fs::read(other.at.join("long"));
    ensure!(damaged.is_err(), "corrupt data was returned");

    let at = one.at.display().to_string();
    let open = File::open(one.at.join("long"))?;
    let busy = playground.curve(&["fs", "umount", &at]).expect_err("the mount is busy");
    ensure!(format!("{busy:#}").contains("it is in use"), "{busy:#}");
    drop(open);
    playground.curve(&["fs", "umount", &at])?;
    ensure!(one.process.wait()?.success(), "the mount failed");
    let other_kind = playground.curve(&["fs", "umount", &at]).expect_err("not a Curve mount");
    ensure!(
        format!("{other_kind:#}").contains("beneath (tmpfs) is mounted there"),
        "{other_kind:#}"
    );
    umount(&one.at)?;
    other.unmount()?;
    playground.curve(&["fs", "delete", NAME])?;
    server.wait_empty("files")?;
    playground.stop()
}

#[test]
#[ignore = "long: two minutes"]
fn garbage_collection_frees_only_unreferenced_blocks() -> Result<()> {
    let directory = Directory::create("garbage")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    server.make_bucket("files")?;
    let playground = Playground::start_with_files(&directory)?;
    create_file_system(&playground, "files", &server.endpoint())?;
    playground.curve(&["fs", "create", "pool"])?;
    let in_bucket = || -> Result<u64> {
        server.objects("files")?.iter().map(|object| Ok(fs::metadata(object)?.len())).sum()
    };
    let in_pool = || -> Result<u64> {
        let pools: Value =
            serde_json::from_str(&playground.curve(&["pool", "list", "-o", "json"])?)?;
        pools[0]["used"].as_u64().context("the pool's usage")
    };
    thread::scope(|scope| {
        let pool = scope.spawn(|| collects(&playground, &directory.path, "pool", in_pool));
        let bucket = collects(&playground, &directory.path, "files", in_bucket);
        bucket.and(pool.join().expect("no panic"))
    })?;
    playground.stop()
}

/// Writes five files' worth of data, of which three must survive garbage collection. `used` returns
/// the bytes that the file system's blocks occupy.
fn collects(
    playground: &Playground,
    directory: &Path,
    name: &str,
    used: impl Fn() -> Result<u64>,
) -> Result<()> {
    const LEN: u64 = 16 << 20;
    let bytes = |byte: u8| vec![byte; LEN as usize];
    let wait_for = |files: u64| {
        wait::until(&format!("{name} to use the space of {files} files"), || match used() {
            Ok(used) if (used + LEN / 2) / LEN == files => Ok(()),
            other => Err(format!("{other:?}")),
        })
    };
    let mount = |at| Mount::new(playground, name, directory.join(name).join(at));
    let (one, other) = (mount("one")?, mount("other")?);
    let written = ["open", "original", "overwritten", "overwritten", "removed"];
    (1..).zip(written).try_for_each(|(byte, file)| fs::write(one.at.join(file), bytes(byte)))?;
    fs::copy(one.at.join("original"), one.at.join("copy"))?;
    wait_for(5)?;
    // This file is unlinked first, through the other mount, and none of its data is cached here.
    let mut open = File::open(other.at.join("open"))?;
    ["open", "original", "removed"]
        .into_iter()
        .try_for_each(|file| fs::remove_file(one.at.join(file)))?;
    wait_for(3)?;
    // Gives the collector time to delete any block that it wrongly considers garbage.
    thread::sleep(Duration::from_secs(60));
    let mut found = Vec::new();
    open.read_to_end(&mut found)?;
    ensure!(found == bytes(1) && fs::read(other.at.join("copy"))? == bytes(2));
    ensure!(fs::read(other.at.join("overwritten"))? == bytes(4));
    drop(open);
    playground.curve(&["fs", "check", name])?;
    [one, other].into_iter().try_for_each(Mount::unmount)
}

#[test]
#[ignore = "long: five minutes"]
fn a_write_waits_while_s3_rejects_the_keys_or_is_down() -> Result<()> {
    let directory = Directory::create("away")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    server.make_bucket("files")?;
    let playground = Playground::start_with_files(&directory)?;
    create_file_system(&playground, "files", &server.endpoint())?;
    let mount = Mount::new(&playground, "files", directory.path.join("mount"))?;
    drop(server);
    let server = S3Server::start(&directory.path, ADDRESS, NEW_KEYS)?;
    let (path, data) = (mount.at.join("file"), [1; INLINE_LEN_MAX + 1]);
    fs::write(directory.path.join("data"), data)?;
    // Another process: a child of this one would inherit the descriptor, and wait to close it.
    let mut writer = Command::new("cp").arg(directory.path.join("data")).arg(&path).spawn()?;
    // Longer than the S3 client retries a request.
    thread::sleep(Duration::from_secs(80));
    drop(server);
    thread::sleep(Duration::from_secs(200));
    ensure!(writer.try_wait()?.is_none(), "the writer did not wait");
    let _server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    ensure!(wait::exit(&mut writer)?.success(), "the writer failed");
    ensure!(fs::read(path)? == data);
    mount.unmount()?;
    playground.stop()
}

/// Makes a copy that shares the original's objects, then truncates the original. Returns the
/// expected contents of the copy.
fn copy_without_objects(server: &S3Server, mount: &Path) -> Result<Vec<u8>> {
    let bytes = noise(20_000_003)?;
    let [original, copy] = ["original", "copy"].map(|name| mount.join(name));
    fs::write(&original, &bytes)?;
    let before = server.objects("files")?.len();
    let (mut from, mut to) = (File::open(&original)?, File::create(&copy)?);
    from.seek(SeekFrom::Start(12_345))?;
    to.seek(SeekFrom::Start(777))?;
    // Uses `copy_file_range`, as `cp` does.
    io::copy(&mut from, &mut to)?;
    drop((from, to));
    ensure!(server.objects("files")?.len() == before, "something was uploaded");
    fs::write(&original, "")?;
    Ok([&[0; 777][..], &bytes[12_345..]].concat())
}

/// An upload that completes after its block number was released leaves an unreferenced object,
/// which is collected. An object whose number is still reserved may yet be committed, and must be
/// kept regardless of its age.
fn only_what_is_left_over_is_deleted(
    playground: &Playground,
    server: &S3Server,
    mount: &Path,
) -> Result<()> {
    let (before, path) = (server.objects("files")?, mount.join("short-lived"));
    fs::write(&path, [1; INLINE_LEN_MAX + 1])?;
    let left = server.objects("files")?.into_iter().find(|object| !before.contains(object));
    let left = left.context("its object")?;
    // Kept open, or the metaservers would soon delete it.
    let _open = File::create(&path)?;
    fs::remove_file(&path)?;
    let block = left.file_name().and_then(|name| name.to_str()).context("its name")?.parse()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let (mds, files, reserved) = runtime.block_on(async {
        let mds = playground.mds()?;
        let files = attach(&mds, NAME, "forgetful").await?;
        let forget = mutation::ForgetBlocks(ForgetBlocks { may_reuse: false, blocks: vec![block] });
        ensure!(files.mutate(Ino::ROOT.partition(), forget).await?.is_ok());
        let reserve = mutation::ReserveBlocks(ReserveBlocks::default());
        let blocks = files.mutate(Ino::ROOT.partition(), reserve).await?;
        let blocks = blocks.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;
        anyhow::Ok((mds, files, blocks.first))
    })?;
    let root = left.ancestors().nth(3).context("the file system's prefix")?;
    let reserved = root.join(format!("{:02x}/{}/{reserved}", reserved % 256, reserved >> 20));
    fs::create_dir_all(reserved.parent().context("its prefix")?)?;
    // Simulates an upload by that session.
    fs::hard_link(&left, &reserved)?;
    let gc = |more: &[&str]| -> Result<Value> {
        let found = playground.curve(&[&["fs", "gc", NAME, "-o", "json"], more].concat())?;
        Ok(serde_json::from_str(&found)?)
    };
    ensure!(gc(&["--dry-run"])?["left_over"]["due"] == 0, "a recent object is due for collection");
    for object in server.objects("files")? {
        let object = File::options().write(true).open(object)?;
        object.set_modified(SystemTime::now() - RESERVATION_TTL * 3)?;
    }
    let found = gc(&["--dry-run"])?;
    ensure!(found["left_over"]["due"] == 1 && found["unnamed"]["found"] == 1, "{found}");
    let listed = playground.curve(&["fs", "gc", NAME, "--dry-run"])?;
    ensure!(listed.contains(&format!("upload {block}: due\n")) && left.exists(), "{listed}");
    let found = gc(&[])?;
    ensure!(found["left_over"]["deleted"] == 1, "{found}");
    ensure!(!left.exists() && before.iter().all(|object| object.exists()));
    ensure!(reserved.exists(), "an object with a reserved block number was deleted");
    runtime.block_on(mds.detach(files.session().id, files.session().volume))?;
    Ok(fs::remove_file(reserved)?)
}

/// Cached files stay readable after `server` is stopped.
fn files_on_this_machines_disk_need_no_server(
    playground: &Playground,
    directory: &Directory,
    server: S3Server,
    long: &[u8],
) -> Result<()> {
    let cache = directory.path.join("cache").display().to_string();
    let mount = || {
        let options = ["--cache-dir", &cache, "--cache-size", "64MiB"];
        Mount::with_options(playground, NAME, directory.path.join("cached"), &options)
    };
    let mounted = mount()?;
    let read = playground.curve(&["fs", "warmup", &mounted.at.display().to_string()])?;
    ensure!(read.contains("read 1 files"), "{read}");
    mounted.unmount()?;
    drop(server);
    // A new mount has an empty memory cache.
    let mounted = mount()?;
    ensure!(fs::read(mounted.at.join("long"))? == long);
    let device = fs::metadata(&mounted.at)?.dev();
    let device = format!("/sys/class/bdi/{}:{}", major(device), minor(device));
    let ahead = fs::read_to_string(format!("{device}/read_ahead_kb"))?;
    ensure!(ahead.trim() == "8192", "the kernel reads {} KiB ahead", ahead.trim());
    mounted.unmount()
}

fn unusable_buckets_are_refused(playground: &Playground, server: &S3Server) -> Result<()> {
    let endpoint = server.endpoint();
    let wrong = ["curve", "wrong"];
    let cases = [
        (KEYS, "files", "http://127.0.0.1:1", "Connection refused"),
        (KEYS, "files", "127.0.0.1:1", "endpoint is"),
        (KEYS, "missing", &endpoint, "NoSuchBucket"),
        (wrong, "files", &endpoint, "SignatureDoesNotMatch"),
    ];
    for (keys, bucket, endpoint, reason) in cases {
        let create = ["fs", "create", NAME, "--bucket", bucket, "--endpoint", endpoint];
        let refused = playground.curve_with(&env(keys), &create).expect_err("refused");
        ensure!(format!("{refused:#}").contains(reason), "{reason}: {refused:#}");
    }
    Ok(())
}
