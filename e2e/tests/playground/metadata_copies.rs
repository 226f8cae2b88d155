//! Copies of a file system's metadata in its bucket: a new cluster restores them, read-only or as
//! the new owner of the objects.

use std::fs;
use std::path::Path;

use anyhow::Result;
use curve_e2e::length::short_or_long;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::{KEYS, S3Server};
use xtask::paths::Paths;

const ADDRESS: &str = "127.0.0.1:19030";

/// `restore ARGS…` names the bucket, and `tree DIRECTORY` prints what a restore must keep.
const FUNCTIONS: &str = r#"
    bucket="--bucket files --endpoint http://$ADDRESS"
    restore() { $CURVE fs restore "$@" $bucket; }
    objects() { (cd buckets/files; find "$@" -type f ! -path '*/.sgwtmp/*' | sort); }
    tree() (
        cd $1; export LC_ALL=C; find . ! -type d -printf '%p %i %y %m %U %n %s %b %T@ %l\n' | sort
        find . -type d -printf '%p %m %n\n' | sort; find . -type f -exec cksum {} + | sort
        getfacl -cn x; python3 -c 'import os; print(os.getxattr("x", "user.k"))'
    )
"#;

/// Has inline data, a hole, links, an ACL, and blocks that several partitions share.
const FILL: &str = r#"
    mkdir a/v; $CURVE fs quota data /v --size 1Gi; mkdir a/v/d{1,2,3,4}
    yes data | head -c $SIZE >a/v/d1/big; ln a/v/d1/big a/v/d2/link; ln -s d1/big a/v/symlink
    share() { cp --reflink=auto a/v/$1 a/v/$2; }
    share d1/big d2/copy; share d2/copy d3/copy; share d3/copy d4/copy
    python3 -c '
import os
open("a/v/x", "w").write("x"); os.setxattr("a/v/x", "user.k", b"v"); open(b"a/v/\xff", "w")'
    rm a/v/d2/copy; truncate -s 20M a/v/sparse; echo end >>a/v/sparse; mkfifo a/v/fifo
    chown 7 a/v/x; setfacl -m u:9:r a/v/x
"#;

const COPY: &str = r#"
    holds '.every_secs == 3600 and .keep == 24 and .last == null' fs metadata-copies data
    refused 'expected 1 to 1000' $CURVE fs metadata-copies data --keep 0
    refused '--every is "soon"' $CURVE fs metadata-copies data --every soon
    head -c 1M /dev/urandom | tee old >a/old; touch a/new
    # Inline data makes for several segments, in a range of inodes that does not change.
    mkdir a/v/inline; (cd a/v/inline; touch empty{1..256}); for n in $(seq 150); do head -c 30K /dev/urandom >a/v/inline/$n; done
    holds '.last.number == 1' fs metadata-copies data --keep 2 --now
    rm a/old; echo new >a/new
    holds ".copies == 2 and .last.age_secs < $DEADLINE" fs metadata-copies data --now
    # Not earlier, because it changes access times.
    tree a/v >expected
    stored() { cat buckets/files/*/metadata/segments/$1-* | wc -c; }
    test $(stored 1) -gt 4500000; test $(stored 2) -lt 2500000
    refused 'belong to metadata copies' $CURVE fs snapshot delete data@metadata-copy-1
    if grep -rq "$AWS_SECRET_ACCESS_KEY" buckets; then false; fi
    holds 'map(.number) == [1, 2]' fs restore data --list $bucket
    refused 'is not that restore' restore data
    refused 'expected 1 to 2' restore earlier --from data --copy 3
    holds '.read_only' fs restore earlier --from data --copy 1 $bucket
"#;

/// `b` is the read-only restore, beside the original.
const READ_ONLY: &str = r#"
    cmp old b/old; test ! -s b/new; refused 'Read-only' touch b/x
    mount -i -o remount,rw b; refused 'Read-only' rm b/old; refused 'Read-only' tee b/old <<<lost
    refused 'is read-only' $CURVE fs metadata-copies earlier --now
    objects . >before; holds '.left_over.found == 0' fs gc earlier
    refused 'the newest is 2' restore earlier --from data --take-over
    refused 'the newest is 2' restore earlier --from data; restore earlier --from data --copy 1
    refused 'the restore "earlier" reads them' $CURVE fs delete data
"#;

/// Creates numbered files in directories of several partitions, until the cluster is gone.
const WRITE: &str = r#"
    $CURVE fs delete earlier
    mkdir a/w{0,1,2,3}; python3 -c '
import itertools, time
for n in itertools.count(1):
    with open(f"a/w{n % 4}/{n}", "w") as file: file.write(f"{n}\n" * (1 + n % 2 * 20000))
    with open("closed", "a") as file: file.write(f"{n}\n")
    time.sleep(0.05)
' >/dev/null 2>&1 &
    soon test -e a/w0/8
    objects . | comm -13 - before | diff /dev/null -
    tail -n 1 closed >closed-before; $CURVE fs metadata-copies data --now --every 1s --keep 3
    soon holds ".last.number >= 3 + $SCHEDULED_COPIES" fs metadata-copies data
"#;

const RESTORE: &str = r#"
    holds 'map(.file_system) == ["data"]' fs restore --list $bucket
    refused 'source is "other"' restore other
    holds '.read_only == false' fs restore data --take-over $bucket
    holds 'length == 1' fs restore data --list $bucket; restore data --take-over
"#;

const COMPARE: &str = r#"
    tree a/v | diff expected -; grep -qx new a/new; $CURVE fs check data
    find a/w? -type f -printf '%f\n' | sort -n >found; seq $(wc -l <found) | diff - found
    # The last file may have been open.
    for n in $(head -n -1 found) $(<closed-before); do
        test "$(uniq -c a/w$((n % 4))/$n | xargs)" = "$((1 + n % 2 * 20000)) $n"
    done
    holds '.bytes_max == 1073741824 and .files == 419' fs quota data /v
    rm a/v/d1/big a/v/d2/link a/v/d3/copy; head -c 1M /dev/urandom | tee second >a/second
    holds '.copies == 1' fs metadata-copies data --every 1h --keep 1 --now

    segment=$(ls -S buckets/files/*/metadata/segments/* | head -n 1); cp $segment intact
    echo damage 1<>$segment; refused "${segment##*/} is corrupt" restore broken --from data
    refused 'is loading copy' $CURVE fs mount broken b
    $CURVE fs delete broken; holds '.skipped_segments == 1' fs restore broken --from data --skip-damaged $bucket
    refused 'inconsistencies found' $CURVE fs check broken --metadata-only
    $CURVE fs delete broken; cp intact $segment

    restore heir --from data; holds '.read_only == false' fs restore heir --from data --take-over $bucket
    soon holds '.[0].read_only' fs show data; soon refused '' dd if=old of=a/late conv=fsync
    refused 'taken the objects of data over' restore data --take-over
"#;

/// `b` is the second restore, which has displaced the first.
const HEIR: &str = r#"
    objects . >before; soon $CURVE fs delete data; $CURVE fs gc heir; $CURVE fs check heir
    cmp second b/second; yes data | head -c $SIZE | cmp - b/v/d4/copy
    # As after a loss of metadata, the bucket has a copy without a snapshot.
    $CURVE fs metadata-copies heir --keep 1 --now; cp -r buckets/files/*/metadata/copies saved
    $CURVE fs metadata-copies heir --now; cp saved/* buckets/files/*/metadata/copies
    refused 'lost its snapshot' $CURVE fs gc heir; refused 'lost its snapshot' $CURVE fs metadata-copies heir --now
    $CURVE status | grep -q 'HEALTH_WARN: .*heir cannot copy its metadata'
    refused 'has lost records' $CURVE fs delete heir; refused 'has lost records' $CURVE fs metadata-copies heir --every off
    holds '.every_secs == null' fs metadata-copies heir --every off --accept-data-loss
    soon holds '.snapshots == []' fs snapshot list heir; soon holds '. == []' fs restore --list $bucket
"#;

struct Site {
    directory: Directory,
    server: S3Server,
    /// Of the largest file.
    size: &'static str,
}

impl Site {
    fn new(name: &str, size: &'static str) -> Result<Self> {
        let directory = Directory::create(name)?;
        let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
        server.make_bucket("files")?;
        Ok(Self { directory, server, size })
    }

    fn bash(&self, script: &str) -> Result<String> {
        let ([access, secret], size, copies) = (KEYS, self.size, short_or_long(1, 12));
        self.directory.bash(&format!(
            "export AWS_ACCESS_KEY_ID='{access}' AWS_SECRET_ACCESS_KEY='{secret}'
             ADDRESS={ADDRESS} SIZE={size} SCHEDULED_COPIES={copies} {FUNCTIONS}{script}"
        ))
    }

    fn mount(&self, playground: &Playground, name: &str, at: &str) -> Result<Mount> {
        Mount::new(playground, name, self.directory.path.join(at))
    }
}

#[test]
fn a_cluster_that_is_destroyed_during_writes_is_restored_from_its_bucket() -> Result<()> {
    let site = Site::new("metadata-copies", "9M")?;
    let lost = Playground::start_with_files(&site.directory)?;
    // A new leader finishes the interrupted copy before it makes its own, which shifts the numbers.
    lost.curve(&["scheduler", "pause", "leaders"])?;
    site.bash("$CURVE fs create data $bucket")?;
    let mount = site.mount(&lost, "data", "a")?;
    site.bash(&[FILL, COPY].concat())?;
    let earlier = site.mount(&lost, "earlier", "b")?;
    site.bash(READ_ONLY)?;
    earlier.unmount()?;
    site.bash(WRITE)?;
    lost.kill_all()?;
    drop(mount);
    fs::remove_dir_all(site.directory.path.join("playground"))?;

    let playground = Playground::start_with_files(&site.directory)?;
    site.bash(RESTORE)?;
    let displaced = site.mount(&playground, "data", "a")?;
    site.bash(COMPARE)?;
    drop(displaced);
    let heir = site.mount(&playground, "heir", "b")?;
    site.bash(HEIR)?;
    heir.unmount()?;
    playground.curve(&["fs", "delete", "heir"])?;
    site.server.wait_empty("files")?;
    playground.stop()
}

/// The fixture has the objects of a file system with one copy, and the listing of its tree.
/// `CURVE_FIXTURES=write` records it, which is only for a new format.
#[test]
fn a_copy_of_format_1_is_restored_and_files_that_were_in_a_pool_are_named() -> Result<()> {
    let fixture =
        Paths::from_env()?.repo.join("storage-engine/bucket/fixtures/metadata-copy-1.tar.xz");
    let site = Site::new("metadata-copy-format", "1M")?;
    let playground = Playground::start_with_files(&site.directory)?;
    if std::env::var("CURVE_FIXTURES").as_deref() == Ok("write") {
        record(&site, &playground, &fixture)?;
    }
    let unpack = format!("tar -xf {}; restore old --from data 2>said", fixture.display());
    site.bash(&unpack)?;
    let mount = site.mount(&playground, "old", "b")?;
    site.bash(
        r#"tree b/v | diff expected -; grep -q 'also had data in a pool' said
         refused 'Input/output error' cat b/hot
         refused "inode $(stat -c %i b/hot) has 1 missing" $CURVE fs check old"#,
    )?;
    mount.unmount()?;
    playground.stop()
}

fn record(site: &Site, playground: &Playground, fixture: &Path) -> Result<()> {
    site.bash("$CURVE fs create data --pool default $bucket")?;
    let mount = site.mount(playground, "data", "a")?;
    site.bash(FILL)?;
    site.bash(&format!(
        "touch -d 2020-01-01 a/v/d1/big
         $CURVE fs lifecycle data --rule cold --path /v/d1 --after 1d --action move --run
         cp --reflink=auto a/v/d1/big a/v/d3/copy; cp --reflink=auto a/v/d3/copy a/v/d4/copy
         head -c 1M /dev/zero | tr '\\0' h >a/hot; tree a/v >expected
         $CURVE fs metadata-copies data --now
         objects . | sed 's,^.,buckets/files,' | tar -caf {} expected -T -",
        fixture.display()
    ))?;
    mount.unmount()
}
