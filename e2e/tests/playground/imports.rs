//! Imports of buckets whose objects change and vanish between passes and during reads.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::length::{is_long, short_or_long};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_gate;
use curve_e2e::s3_server::{KEYS, S3Server};
use xtask::slow_s3::SlowS3;

const ADDRESS: &str = "127.0.0.1:19320";
const GATE: &str = "127.0.0.1:19321";
type Start = fn(&Path, &str, [&str; 2]) -> Result<S3Server>;

/// `import PATH FILTER ARGS…` runs a pass and checks its counts.
const FUNCTIONS: &str = r#"
    SOURCE="--bucket source --endpoint $ENDPOINT"
    import() { holds ".[0] | .state == \"ready\" and (.last | $2)" fs import data "$1" "${@:3}"; }
    snapshot() { $CURVE fs import data -o json | jq -r ".[] | select(.path == \"$1\").snapshot"; }
    stale() { refused 'Stale file handle' timeout $DEADLINE "$@"; }
"#;

struct Rig {
    playground: Playground,
    server: S3Server,
    directory: Directory,
}

impl Rig {
    /// The file system `data` is in a pool.
    fn start(name: &str, start: Start) -> Result<Self> {
        let directory = Directory::create(name)?;
        let server = start(&directory.path, ADDRESS, KEYS)?;
        let rig = Self { playground: Playground::start_with_files(&directory)?, server, directory };
        rig.bash("$CURVE fs create data; soon s3 source -X PUT")?;
        Ok(rig)
    }

    fn bash(&self, script: &str) -> Result<String> {
        self.directory.bash(&[&self.server.shell(), FUNCTIONS, script].concat())
    }

    /// Runs a script while a new mount, which has cached nothing, is at `a`.
    fn with_mount(&self, name: &str, script: &str) -> Result<()> {
        let mount = Mount::new(&self.playground, name, self.directory.path.join("a"))?;
        self.bash(script)?;
        mount.unmount()
    }

    fn snapshot(&self, path: &str) -> Result<String> {
        Ok(format!("data@{}", self.bash(&format!("snapshot {path}"))?.trim()))
    }
}

const FIRST_PASS: &str = r#"
    head -c 13M /dev/urandom >big; s3 source/set/d/big -T big; put source/set/empty ''
    for key in kept changed vanished gone/a gone/b/c becomes-directory becomes-file/a \
        'odd%20%2B%25%26%3C%C3%A9%20'
    do put "source/set/$key" "first $key"; done
    put source/settings 'not below the prefix'; put source/set/.curve-trash/x reserved
    refused 'there are no objects under prefix' $CURVE fs import data /in $SOURCE --prefix typo
    refused 'is not public' $CURVE fs import data /in $SOURCE --credentials anonymous
    AWS_SECRET_ACCESS_KEY=wrong refused 'check the keys' $CURVE fs import data /in $SOURCE
    refused '--file-mode' $CURVE fs import data /in $SOURCE --file-mode rw
    mkdir a/used; touch a/used/x; refused 'is in use' $CURVE fs import data /used $SOURCE
    holds 'length == 0' fs import data

    import /in '.files == 10 and .skipped == 1 and (.first_skipped[0] | contains(".curve-trash/x"))' \
        $SOURCE --prefix set --uid 7 --gid 8 --file-mode 0640
    cmp big a/in/d/big; test ! -s a/in/empty; grep -q 'first odd' 'a/in/odd +%&<é '
    test "$(stat -c '%u %g %a' a/in/kept a/in/d | xargs)" = '7 8 640 7 8 755'
    for change in 'rm a/in/kept' 'touch a/in/new' 'mv a/in/kept a/in/d' 'chmod 777 a/in/kept' \
        'truncate -s 0 a/in/kept' 'ln a/in/kept a/in/link' 'mv a/used a/in/d'
    do refused 'not permitted' $change; done
    refused 'choose a path outside' $CURVE fs import data /in/d $SOURCE
    first=$(snapshot /in); import /in '.changed == 0'; test $first = $(snapshot /in)
    $CURVE fs check data; $CURVE fs clone data@$first /clone
"#;

/// The snapshot of the first pass is at `a`. One file is replaced while it is being read.
const CHANGE: &str = r#"
    exec 3<a/d/big; head -c 1M <&3 | cmp -n 1M - big
    head -c 13M /dev/urandom >big2; s3 source/set/d/big -T big2
    put source/set/changed 'other changed'; put source/set/new new
    for key in vanished gone/a gone/b/c becomes-directory becomes-file/a
    do s3 source/set/$key -X DELETE; done
    put source/set/becomes-directory/a 1; put source/set/becomes-file 2
    stale dd bs=1M skip=11 count=1 of=/dev/null <&3; stale cat a/changed; stale cat a/vanished
    grep -qx 'first kept' a/kept; refused set/vanished $CURVE fs check data

    import /in '.files == 8 and .changed == 6 and .removed == 2'
    test ! -e a/new; test -e a/gone/a; stale cat a/changed
"#;

const SECOND_PASS: &str = r#"
    cmp big2 a/in/d/big; grep -qx 'other changed' a/in/changed; test ! -e a/in/gone
    test $(cat a/in/becomes-directory/a a/in/becomes-file) = 12

    # A clone is an ordinary directory, and a copy no longer needs the bucket.
    cd a/clone; mv kept renamed; echo ' more' >>renamed; grep -qx 'first kept more' renamed
    rm -r gone d changed vanished becomes-*; cd -; cp a/in/new a/copy
    s3 source/set/new -X DELETE; grep -qx new a/copy

    for n in 1 2; do put source/set/new $n; import /in '.changed == 1' --keep 2; done
    holds '.snapshots | length == 2' fs snapshot list data
    $CURVE fs import data /in --refresh 10s; put source/set/scheduled 1; soon test -e a/in/scheduled

    $CURVE fs import data /in --delete; soon test ! -e a/in
    holds '.snapshots | length == 0' fs snapshot list data; $CURVE fs gc data; $CURVE fs check data
    test "$(s3 source/set/kept)" = 'first kept'; s3 source/set/d/big | cmp - big2
"#;

const VERSIONS: &str = r#"
    s3 versions -X PUT
    put 'versions?versioning=' '<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>'
    for version in 1 2; do for key in changed vanished deleted; do put versions/$key $version; done; done
    s3 versions/deleted -X DELETE
    import /versions '.files == 2' --bucket versions --endpoint $ENDPOINT
    put versions/changed 3; s3 versions/vanished -X DELETE
    test $(cat a/versions/{changed,vanished}) = 22
    import /versions '.files == 1 and .changed == 1'

    put 'source?policy=' '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*",
        "Action": ["s3:GetObject", "s3:ListBucket"],
        "Resource": ["arn:aws:s3:::source", "arn:aws:s3:::source/*"]}]}'
    import /public '.files == 1' $SOURCE --prefix set/d --credentials anonymous; cmp big2 a/public/big
    first=$(snapshot /public); import /public '.changed == 0' --dir-mode 0777; test $first != $(snapshot /public)
"#;

/// The keys of the deleted import stay while a clone or a snapshot has its files.
const FORGET: &str = r#"
    $CURVE fs snapshot create data@kept /clone; rm -r a/clone
    # Each deleted import starts a new search.
    $CURVE fs import data /public --delete
    soon holds 'all(.path != "/public")' fs import data
    holds 'map(.path) == ["/in", "/versions"]' fs import data
    $CURVE fs snapshot delete data@kept; $CURVE fs import data /versions --delete
    soon holds 'all(.path != "/in")' fs import data
"#;

fn follow_changes(name: &str, start: Start) -> Result<()> {
    let rig = Rig::start(name, start)?;
    rig.with_mount("data", FIRST_PASS)?;
    rig.with_mount(&rig.snapshot("/in")?, CHANGE)?;
    rig.with_mount("data", SECOND_PASS)?;
    rig.with_mount("data", VERSIONS)?;
    rig.with_mount("data", "grep -q 'first odd' a/clone/odd*")?;
    if is_long() {
        rig.with_mount("data", FORGET)?;
    }
    rig.playground.stop()
}

#[test]
fn an_import_follows_its_bucket_and_never_returns_another_version() -> Result<()> {
    follow_changes("imports", S3Server::start_with_versions)
}

#[test]
#[ignore = "long: installs MinIO"]
fn an_import_follows_a_bucket_of_minio() -> Result<()> {
    follow_changes("imports-minio", S3Server::start_minio)
}

/// These objects have no ETags, because the server has not written them.
const MANY_OBJECTS: &str = r#"
    python3 -c '
import os, sys
for n in range(int(sys.argv[1])):
    os.makedirs(f"buckets/source/{n // 700}", exist_ok=True)
    open(f"buckets/source/{n // 700}/{n}", "wb").write(os.urandom(100 + n))' $OBJECTS
    $CURVE fs cache set data --pool default --size 64Mi
"#;

#[test]
fn a_pass_resumes_after_kills_and_a_small_job_downloads_little() -> Result<()> {
    let rig = Rig::start("imports-resume", S3Server::start)?;
    // A page of a listing has 1,000 objects. The pass reports the first page once it has the second,
    // whose last key is in the directory `2`, and is the token of the third.
    let objects: u64 = short_or_long(2010, 6000);
    rig.bash(&format!("OBJECTS={objects}{MANY_OBJECTS}"))?;
    s3_gate::start(GATE, &rig.server.address, rig.directory.path.join("hold"))?;
    let slow = SlowS3::start(GATE, Duration::from_millis(2), 1 << 30)?;
    rig.bash(&format!(
        "echo continuation-token=2 >hold
         $CURVE fs import data /in --bucket source --endpoint {} --no-wait
         soon holds '.[0].running.files > 0' fs import data",
        slow.endpoint
    ))?;
    rig.playground.kill_children(&["metaserver-0", "metaserver-1", "metaserver-2"])?;
    rig.bash(&format!("rm hold; soon holds '.[0].last.files == {objects}' fs import data"))?;

    let requests = |script: &str| {
        slow.take_reads();
        rig.with_mount(&rig.snapshot("/in")?, script).map(|()| slow.take_reads())
    };
    let few = objects / 100;
    let first = requests(&format!("find a -type f | shuf -n {few} | xargs cat >/dev/null"))?;
    ensure!((few..=4 * few).contains(&first), "{few} files took {first} requests");
    let rest = requests("diff -r buckets/source a")?;
    ensure!((objects - 5 * few..=objects).contains(&rest), "the other files took {rest} requests");
    ensure!(requests("diff -r buckets/source/1 a/1")? == 0, "the shared cache has lost files");
    rig.playground.stop()
}

const OTHER_FEATURES: &str = r#"
    for bucket in backups cold; do s3 $bucket -X PUT; done
    head -c 5M /dev/urandom >big; s3 source/big -T big; put source/small small; put source/lost lost
    $CURVE fs create cold --bucket cold --endpoint $ENDPOINT; $CURVE fs cache set cold --size 64Mi
    $CURVE fs import cold /in $SOURCE; s3 source/lost -X DELETE
    refused '"/in/lost"' $CURVE fs cache warm cold /in
    BACKUPS="--bucket backups --endpoint $ENDPOINT"
    refused 'file "/lost" cannot be read' $CURVE backup create cold/in $BACKUPS
    $CURVE fs import cold /in; $CURVE backup create cold/in $BACKUPS

    $CURVE fs metadata-copies cold --now
    $CURVE fs restore copy --from cold --bucket cold --endpoint $ENDPOINT
    $CURVE fs import copy /in $SOURCE

    $CURVE tenant create team; $CURVE tenant credential team --ca-dir playground/tls --out team
    $CURVE fs create own --tenant team; $CURVE tenant set team --snapshots 2
    team() { $CURVE "$@" --config team/client.toml; }
    team fs import own /in $SOURCE; refused 'does not exist' team fs import cold /other $SOURCE
    for uid in 1 2; do team fs import own /in --keep 2 --uid $uid; done
    refused 'a tenant' team fs import own /other $SOURCE --credentials web-identity
    if $CURVE fs show own -o json | grep -q "$AWS_SECRET_ACCESS_KEY"; then false; fi
"#;

/// Only the cache and the backup have the data.
const WITHOUT_OBJECTS: &str = r#"
    s3 source/big -X DELETE; s3 source/small -X DELETE; cmp big a/in/big
    $CURVE backup restore cold/in cold/restored --bucket backups --endpoint $ENDPOINT
    cmp big a/restored/big; rm a/restored/small
    refused 'has no objects' $CURVE fs import cold /in; grep -qx small a/in/small
    $CURVE status | grep -q 'HEALTH_WARN.*cannot import /in'
"#;

#[test]
fn imported_files_are_warmed_backed_up_and_in_metadata_copies() -> Result<()> {
    let rig = Rig::start("imports-features", S3Server::start)?;
    rig.bash(OTHER_FEATURES)?;
    rig.with_mount("copy", "cmp big a/in/big")?;
    rig.with_mount("cold", WITHOUT_OBJECTS)?;
    rig.playground.stop()
}
