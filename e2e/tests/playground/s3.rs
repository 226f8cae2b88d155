//! File systems on two S3 implementations, directly and through a fault-injecting proxy.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use curve_e2e::length::{is_long, short_or_long};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, memory_peak};
use curve_e2e::random::{Random, noise};
use curve_e2e::s3_proxy::{S3Proxy, with_wrong_clock};
use curve_e2e::s3_server::{KEYS, S3Server, create_file_system, env};
use curve_e2e::{posix, sharing};

const SERVER: &str = "127.0.0.1:19020";
const READ_ONLY: &str = "127.0.0.1:19022";
const SEED: u64 = 1;
/// The proxy injects a fault into one in this many requests.
const HARMED: u64 = 4;
/// A lower rate for tests that read thousands of objects.
const RARELY_HARMED: u64 = 100;
/// Initial file sizes: empty, less than a page, and around the checksum unit and the block size.
const LENGTHS: [u64; 7] = [0, 1, 65_536, 65_537, 4 << 20, (4 << 20) + 1, 9_500_000];
const CHANGED_MAX: u64 = 2 << 20;
/// Limit on a mount's peak memory. The files total more, so the mount cannot cache them all.
const MEMORY_MAX: u64 = 128 << 20;

#[test]
fn synced_data_survives_injected_faults_with_versitygw() -> Result<()> {
    let directory = Directory::create("s3")?;
    let server = S3Server::start(&directory.path.join("versitygw"), SERVER, KEYS)?;
    let playground = Playground::start_with_files(&directory)?;
    server.make_bucket("direct")?;
    unusable_buckets_are_refused(
        &playground,
        &directory.path,
        &server.endpoint(),
        "(XAdminUserNotFound)",
    )?;
    works_through_a_faulty_proxy(&playground, &directory.path, &server)?;
    playground.stop()
}

#[test]
#[ignore = "long: the second S3 server"]
fn synced_data_survives_injected_faults_with_minio() -> Result<()> {
    let directory = Directory::create("s3-minio")?;
    let server = S3Server::start_minio(&directory.path.join("minio"), SERVER, KEYS)?;
    let playground = Playground::start_with_files(&directory)?;
    server.make_bucket("direct")?;
    unusable_buckets_are_refused(
        &playground,
        &directory.path,
        &server.endpoint(),
        "(InvalidAccessKeyId)",
    )?;
    works_through_a_faulty_proxy(&playground, &directory.path, &server)?;
    keeps_files(&playground, &directory.path.join("direct"), "direct", &server.endpoint())?;
    server.wait_empty("direct")?;
    playground.stop()
}

fn works_through_a_faulty_proxy(
    playground: &Playground,
    dir: &Path,
    server: &S3Server,
) -> Result<()> {
    server.make_bucket("proxy")?;
    let proxy = S3Proxy::start(&server.address, HARMED, SEED)?;
    keeps_files(playground, &dir.join("proxy"), "proxy", &proxy.endpoint())?;
    server.wait_empty("proxy")?;
    if is_long() {
        is_shared(playground, dir, server, "shared")?;
    }
    proxy.ensure_harmful()
}

/// `unknown_key` is the server's error code for an access key that it does not know.
fn unusable_buckets_are_refused(
    playground: &Playground,
    dir: &Path,
    endpoint: &str,
    unknown_key: &str,
) -> Result<()> {
    let read_only = S3Server::start_read_only(&dir.join("read-only"), READ_ONLY, KEYS)?;
    read_only.make_bucket("direct")?;
    let denying = &*read_only.endpoint();
    let late = &*with_wrong_clock(SERVER)?;
    let cases = [
        (late, KEYS, "direct", "(RequestTimeTooSkewed)"),
        (denying, KEYS, "direct", "(AccessDenied)"),
        (endpoint, KEYS, "missing", "The specified bucket does not exist"),
        (endpoint, KEYS, "missing", "(NoSuchBucket)"),
        (endpoint, ["curve", "wrong secret"], "direct", "(SignatureDoesNotMatch)"),
        (endpoint, ["nobody", "first secret"], "direct", unknown_key),
    ];
    for (endpoint, keys, bucket, reason) in cases {
        let create = ["fs", "create", "refused", "--bucket", bucket, "--endpoint", endpoint];
        let refused = playground.curve_with(&env(keys), &create).expect_err("refused");
        ensure!(format!("{refused:#}").contains(reason), "{reason}: {refused:#}");
    }
    Ok(())
}

/// Creates a file system in the bucket `name`, verifies its data, and deletes it.
fn keeps_files(playground: &Playground, dir: &Path, name: &str, endpoint: &str) -> Result<()> {
    create_file_system(playground, name, endpoint)?;
    let writer = Mount::new(playground, name, dir.join("writer"))?;
    let files = write_files(&writer.at)?;
    ensure_small(&writer)?;
    // A new mount starts with cold caches, including the kernel's.
    let reader = Mount::new(playground, name, dir.join("reader"))?;
    for (file, expected) in files {
        let path = reader.at.join(&file);
        ensure!(fs::read(&path)? == expected, "{name}: {file} is not what was written");
    }
    ensure_small(&reader)?;
    if is_long() {
        posix::check(&writer.at)?;
    }
    writer.unmount()?;
    reader.unmount()?;
    playground.curve(&["fs", "delete", name])?;
    Ok(())
}

/// Creates a file system in the bucket `name`, runs the two-mount checks through the proxy, and
/// deletes it.
fn is_shared(playground: &Playground, dir: &Path, server: &S3Server, name: &str) -> Result<()> {
    server.make_bucket(name)?;
    let proxy = S3Proxy::start(&server.address, RARELY_HARMED, SEED)?;
    create_file_system(playground, name, &proxy.endpoint())?;
    let mount = |at| Mount::new(playground, name, dir.join(name).join(at));
    let (one, other) = (mount("one")?, mount("other")?);
    sharing::check(&one.at, &other.at, |_| Ok(()))?;
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    playground.curve(&["fs", "delete", name])?;
    server.wait_empty(name)?;
    proxy.ensure_harmful()
}

/// Writes and modifies files, syncing each change. Returns their expected contents.
fn write_files(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let (mut random, source) = (Random(SEED), noise(MEMORY_MAX as usize)?);
    let mut files = BTreeMap::new();
    let long = File::create(dir.join("long"))?;
    long.write_all_at(&source, 0)?;
    long.sync_all()?;
    for (number, len) in LENGTHS.into_iter().enumerate() {
        let file = File::create(dir.join(number.to_string()))?;
        let data = part(&source, len, &mut random);
        file.write_all_at(data, 0)?;
        file.sync_all()?;
        files.insert(number.to_string(), data.to_vec());
    }
    for _ in 0..short_or_long(12, 60) {
        let name = random.below(LENGTHS.len() as u64).to_string();
        let expected = files.get_mut(&name).context("a file")?;
        let file = File::options().write(true).open(dir.join(&name))?;
        let at = random.below(expected.len() as u64 + 1);
        if random.below(4) == 0 {
            file.set_len(at)?;
            expected.truncate(at as usize);
        } else {
            let len = random.below(CHANGED_MAX);
            let (data, end) = (part(&source, len, &mut random), (at + len) as usize);
            file.write_all_at(data, at)?;
            expected.resize(expected.len().max(end), 0);
            expected[at as usize..end].copy_from_slice(data);
        }
        file.sync_all()?;
    }
    files.insert("long".to_owned(), source);
    Ok(files)
}

fn part<'a>(source: &'a [u8], len: u64, random: &mut Random) -> &'a [u8] {
    let from = random.below(source.len() as u64 - len) as usize;
    &source[from..][..len as usize]
}

/// Checks the peak memory of the mount.
fn ensure_small(mount: &Mount) -> Result<()> {
    let peak = memory_peak(mount.pid())?;
    ensure!(peak <= MEMORY_MAX, "{} took {peak} bytes of memory", mount.at.display());
    Ok(())
}
