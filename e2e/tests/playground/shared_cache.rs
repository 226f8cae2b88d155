//! The shared cache in front of a real S3 server, judged by the requests that reach the server.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_api::file::FILL_TIMEOUT;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::{KEYS, S3Server, create_file_system};
use xtask::slow_s3::SlowS3;

struct Rig {
    playground: Playground,
    s3: Arc<SlowS3>,
    _server: S3Server,
    directory: Directory,
}

impl Rig {
    /// `files` runs in the local directory `src`, which is then copied to the file system.
    fn start(name: &str, files: &str) -> Result<Self> {
        let directory = Directory::create(name)?;
        let server = S3Server::start(&directory.path, "127.0.0.1:19000", KEYS)?;
        server.make_bucket("data")?;
        let s3 = SlowS3::start(&server.address, Duration::from_millis(20), 1 << 30)?;
        let rig = Self {
            playground: Playground::start_with_files(&directory)?,
            s3,
            _server: server,
            directory,
        };
        create_file_system(&rig.playground, "data", &rig.s3.endpoint)?;
        let make = "files() { mkdir $1; head -c $2 /dev/urandom | split -d -a3 -b $3 - $1/; }";
        rig.gets(&["a"], &format!("{make}; mkdir src; cd src; {files}; cp -r * ../a"))?;
        rig.directory.bash("$CURVE fs cache set data --pool default --size 16Mi")?;
        Ok(rig)
    }

    /// Runs a script with new mounts, and returns its requests to S3.
    fn gets(&self, mounts: &[&str], script: &str) -> Result<u64> {
        let mounts = mounts
            .iter()
            .map(|at| Mount::new(&self.playground, "data", self.directory.path.join(at)));
        let mounts = mounts.collect::<Result<Vec<_>>>()?;
        self.s3.take_reads();
        self.directory.bash(script)?;
        mounts.into_iter().try_for_each(Mount::unmount)?;
        Ok(self.s3.take_reads())
    }

    /// What the chunkservers store, which is only the cache.
    fn stored(&self) -> Result<u64> {
        tokio::runtime::Runtime::new()?.block_on(async {
            Ok(self.playground.mds()?.volume_usage().await?.iter().map(|it| it.used).sum())
        })
    }
}

#[test]
fn mounts_and_warm_ups_fetch_each_block_once_and_survive_the_loss_of_the_cache() -> Result<()> {
    let rig = Rig::start(
        "shared-cache",
        r"files small 2200K 110K; files large 5M 5M; files listed 330K 110K
         printf '\xef\xbb\xbf000 \t\r\n\r\n/listed/001 ' >listed/list",
    )?;
    let racing = "echo a b c | xargs -n1 -P3 diff -r -x listed src";
    let gets = rig.gets(&["a", "b", "c"], racing)?;
    ensure!((22..=26).contains(&gets), "{gets} requests for 22 blocks");
    let warm = "holds '.state == \"done\" and .files == 22' fs cache warm data small --file-list /listed/list
        echo /none | refused 'such as \"/none\"' $CURVE fs cache warm data /listed --from-file -
        refused 'has no room' $CURVE fs cache set data --size 1Ti
        refused 'expected one of default' $CURVE fs cache set data --pool nvme --size 16Mi";
    ensure!(rig.gets(&[], warm)? == 3);
    ensure!(rig.gets(&["a"], "diff -r src a")? == 0);
    let unreadable = "mkdir a/part; head -c 3M /dev/zero | dd of=a/part/lost bs=3M iflag=fullblock conv=fsync
        head -c 64K /dev/zero | dd of=a/part/intact conv=fsync
        find buckets/data -type f -size +3072k -size -3100k -delete
        refused '1 of the files cannot be read, such as \"/part/lost\"' $CURVE fs cache warm data /part";
    rig.gets(&["a"], unreadable)?;
    ensure!(rig.gets(&["a"], "cat a/part/intact >/dev/null; rm -r a/part")? == 0);
    let lost = "cmp {src,a}/small/000; $CURVE fs cache delete data; diff -r src a";
    ensure!(rig.gets(&["a"], lost)? >= 3);
    rig.playground.stop()
}

#[test]
fn pinned_files_need_no_bucket_after_packing_and_compaction() -> Result<()> {
    let rig = Rig::start("pins", "files set 10M 10M; files small 20K 20K; files pieces 40K 40K")?;
    // All these names together would be larger than the cache.
    let warm = "ln a/set/000 a/set/link; cp a/set/000 a/set/copy; ln -s . a/top
        holds '.files == 4' fs cache warm data /top/set /top/small/000 /pieces --pin
        rm a/set/{link,copy} a/top";
    rig.gets(&["a"], warm)?;
    // The writer packs the first file, and compacts the second at its 257th fragment.
    let rewrite = "for at in src a; do
            dd if=src/set/000 of=$at/small/000 bs=20K seek=1 count=3 oflag=dsync
            python3 -c \"if True:
                import os
                file = os.open('$at/pieces/000', os.O_WRONLY | os.O_DSYNC)
                os.pwrite(file, b'far', 3 << 20)
                for n in range(130): os.pwrite(file, b'x', 1 + 2 * n)\"
        done
        test $(stat -c %b a/pieces/000) -lt 100";
    rig.gets(&["a"], rewrite)?;
    ensure!(rig.gets(&["a"], "diff -r src a")? == 0);
    rig.playground.stop()
}

#[test]
#[ignore = "long: a block can be evicted only after ten seconds"]
fn eviction_keeps_the_size_the_pins_and_most_of_a_larger_scan() -> Result<()> {
    // The pinned files take 2 MiB, and the scan is 10 % larger than the rest.
    let rig = Rig::start("eviction", "files pinned 2M 124K; files scan 15252K 124K")?;
    let began = Instant::now();
    rig.gets(&[], "$CURVE fs cache warm data /pinned --pin --job keep --rate 256Ki/s")?;
    ensure!(began.elapsed() > Duration::from_secs(7), "the rate limit has no effect");
    rig.gets(&[], "refused 'the cache has only' $CURVE fs cache warm data /")?;
    for epoch in 0..4 {
        let gets = rig.gets(&["a"], "diff -r {src,a}/scan")?;
        println!("epoch {epoch}: {gets} requests for 123 blocks");
        ensure!(epoch == 0 || gets < 45);
        ensure!((15 << 20..=16 << 20).contains(&rig.stored()?), "{} bytes", rig.stored()?);
        sleep(FILL_TIMEOUT);
    }
    ensure!(rig.gets(&["a"], "diff -r {src,a}/pinned")? == 0);
    rig.gets(&[], "refused 'is full' $CURVE fs cache warm data /scan --pin")?;
    rig.gets(
        &["a"],
        "mkdir a/links; ln -rs a/scan/* a/links
        $CURVE fs cache unpin data keep; $CURVE fs cache warm data /links; rm -r a/links",
    )?;
    ensure!(rig.gets(&["a"], "diff -r {src,a}/scan")? == 0);

    let mount = Mount::new(&rig.playground, "data", rig.directory.path.join("a"))?;
    rig.directory.bash("cmp {src,a}/scan/000")?;
    let frozen = (0..3).map(|n| rig.playground.freeze_child(&format!("chunkserver-{n}")));
    let frozen = frozen.collect::<Result<Vec<_>>>()?;
    rig.gets(&["b"], "timeout $DEADLINE diff -r src a; timeout $DEADLINE diff -r src b")?;
    drop(frozen);
    mount.unmount()?;
    rig.playground.stop()
}
