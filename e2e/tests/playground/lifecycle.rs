//! Lifecycle rules, the trash and `curve fs du`, on a file system with a pool and a bucket.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::DataPolicy;
use curve_e2e::journey::Journey;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::random::Random;
use curve_e2e::wait;
use tokio::runtime::Runtime;

const MOVES: &str = r#"
    mkdir -p src/{old,new} a/q; $CURVE fs quota data /q --size 1Gi
    head -c 5M /dev/urandom >src/old/large; head -c 1K /dev/urandom >src/old/tiny
    head -c 64K /dev/urandom | tee src/new/file >src/old/sparse
    dd if=src/new/file of=src/old/sparse bs=1M seek=2
    touch -d '40 days ago' src/old/*; cp -a --sparse=always src/* a/q
    before=$(stat -c '%i %s %b %y %z' a/q/old/*)
    cold='fs lifecycle data --rule cold --path /q --after 30d --action move'
    refused 'rule "cold": action is move, which needs' $CURVE $cold
    holds '.[0].metadata_copies.every_secs == 3600' fs add-bucket data
    refused 'rule "x": after is missing' $CURVE fs lifecycle data --rule x --path /q --action move
    holds 'map(.path) == ["/q/old/large", "/q/old/sparse", "/q/old/tiny"]' $cold --dry-run
    holds '.rules == []' fs lifecycle data
    $CURVE $cold
    soon holds '.[0].pool_bytes == 65536' fs du data
    holds 'map([.path, .walked, .bucket_bytes / 1024])
        == [["/q", false, 5249], ["/q/new", true, 0], ["/q/old", true, 5249]]' fs du data /q -d1
    test "$before" = "$(stat -c '%i %s %b %y %z' b/q/old/*)"; diff -r src b/q
    for at in src a/q; do truncate -s 1M $at/old/large; echo more 1<>$at/old/large; done
    diff -r src b/q; holds '.[0].bucket_bytes == 1153 * 1024 - 5' fs du data /q
    holds '.left_over.found == 0' fs gc data --dry-run
"#;

const TRASH: &str = r#"
    $CURVE fs lifecycle data --rule drop --path '/*/old' --after 5w --action expire --run
    test "$(ls b/q/old)" = large; cmp src/old/tiny b/q/.curve-trash/*/old/tiny
    $CURVE fs trash restore data /q/old; $CURVE fs lifecycle data --run; diff -r {src,b/q}/old

    install -d -o nobody -m 700 a/home a/home/private
    for version in 1 2; do echo $version >a/home/private/file; rm b/home/private/file; done
    rm -r a/home
    test "$(stat -c %U%a a/.curve-trash/*/home/private | uniq)" = nobody700
    holds 'map(.path) == ["/home/private/file", "/home/private/file"]' fs trash list data
    $CURVE fs trash restore data /home
    test "$(cat b/home/private/file) $(stat -c %U%a b/home)" = '2 nobody700'
    refused 'paths are in use' $CURVE fs trash restore data /home --all

    mkdir a/.curve-trash/new; touch a/.curve-trash/new/written; touch -d 2019-01-01 a/.curve-trash/new/idle
    mv a/.curve-trash/{new,2020-01-01T0000Z.expired}
    mkdir -p a/.curve-trash/{2020-01-01T0000Z/old,mine}; $CURVE fs trash set data --retention 1h
    soon test ! -e b/.curve-trash/2020-01-01T0000Z -a ! -e b/.curve-trash/2020-01-01T0000Z.expired
    test -e b/written -a ! -e b/idle
    holds 'length == 1' fs trash list data; rm -r a/.curve-trash/2*
    rm a/q/new/file; $CURVE fs trash empty data; holds '. == []' fs trash list data
    test -d b/.curve-trash/mine

    install -d -o daemon a/.curve-trash/2100-01-01T0000Z/home; touch a/.curve-trash/2100-01-01T0000Z/home/planted
    refused 'other permissions' $CURVE fs trash restore data /home/planted
    rm -r a/.curve-trash; touch a/.curve-trash; mkdir a/team; setfacl -m u:daemon:rwx,d:u:bin:r a/team
    getfacl a/team >acl; for n in {1..12}; do echo $n >a/team/lock; rm a/team/lock; done; rmdir a/team
    holds 'length <= 8' fs trash list data /team; $CURVE fs trash restore data /team
    getfacl a/team | cmp - acl; grep -qx 12 a/team/lock
    mkdir a/full; $CURVE fs quota data /full --files 1; touch a/full/file; rm a/full/file
    $CURVE fs check data
"#;

/// The expiry of one link changes the inode of the others, and the logs have buffered writes.
const LINKS_AND_WRITERS: &str = r#"
    mkdir a/logs a/links; echo old | tee a/logs/{appended,overwritten} >a/links/0
    for n in {1..20}; do ln a/links/0 a/links/$n; done; ln a/links/0 a/kept
    touch -d '40 days ago' a/logs/* a/kept
    python3 - <<END
import subprocess
with open("a/logs/appended", "ab", 0) as one, open("a/logs/overwritten", "r+b", 0) as other:
    one.write(b"new"); other.write(b"new")
    rule = "--rule logs --path /l* --after 30d --action expire --run"
    subprocess.run(["$CURVE", "fs", "lifecycle", "data", *rule.split()], check=True)
END
    test "$(ls b/logs | xargs) $(ls b/links | wc -l)" = 'appended overwritten 0'
    test "$(stat -c %h b/kept)" = 22
"#;

/// The write is still in a mapped page when its file expires, so the mtime does not show it.
/// The rule for `/l*` must not match the directory: the metaserver may run it at any time.
const LATE_WRITER: &str = r#"
    mkdir a/tardy; echo old | tee a/tardy/idle >a/tardy/mapped; touch -d '40 days ago' a/tardy/*
    python3 - <<END
import mmap, subprocess
with open("a/tardy/mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
    pages[:3] = b"new"
    rule = "--rule tardy --path /tardy --after 1m --action expire --run"
    subprocess.run(["$CURVE", "fs", "lifecycle", "data", *rule.split()], check=True)
END
    soon grep -qx new b/tardy/mapped; test ! -e b/tardy/idle
"#;

/// The warm-up has nothing to load: one file is in the pool and the other is inline.
const PINNED_MOVES: &str = r#"
    mkdir src a/set; head -c 1M /dev/urandom >src/large; echo tiny >src/tiny; cp src/* a/set
    ln a/set/large a/set/link; touch -d '40 days ago' a/set/*
    $CURVE fs cache set data --pool default --size 16Mi; $CURVE fs cache warm data /set --pin
    $CURVE fs lifecycle data --rule cold --path /set --after 30d --action move --run
    holds '.[0].pool_bytes == 0' fs du data /set
"#;

/// The run takes 24 s at this rate. The first file that it lists is not due.
const SLOW_RUN: &str = r#"
    mkdir a/old; for n in {1..49}; do head -c 512K /dev/urandom >a/old/$n; done
    touch -d '40 days ago' a/old/*; ls -U b/old | sed -n 1p >first; touch a/old/$(cat first)
    $CURVE fs lifecycle data --rule cold --path /old --after 30d --action move --rate 1Mi
"#;

/// Creates the file system `data` in the pool, and mounts it twice.
fn create(directory: &Directory, playground: &Playground, setup: &str) -> Result<[Mount; 2]> {
    directory.bash(&format!("$CURVE fs create data --pool default; $CURVE {setup}"))?;
    let [a, b] = ["a", "b"].map(|at| Mount::new(playground, "data", directory.path.join(at)));
    Ok([a?, b?])
}

#[test]
fn rules_move_and_expire_old_files() -> Result<()> {
    Journey::start("lifecycle", Playground::start_with_bucket)?
        .step(old_files_move_unnoticed_or_go_to_the_trash_and_return)?
        .step(rules_take_every_old_link_spare_open_logs_and_keep_pins)?
        .finish()
}

fn old_files_move_unnoticed_or_go_to_the_trash_and_return(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    let mounts = create(directory, playground, "fs trash set data --on-delete")?;
    directory.bash(MOVES)?;
    directory.bash(TRASH)?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.curve(&["fs", "delete", "data"]).map(drop)
}

fn rules_take_every_old_link_spare_open_logs_and_keep_pins(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    let mounts = create(directory, playground, "fs add-bucket data")?;
    directory.bash(LINKS_AND_WRITERS)?;
    directory.bash(LATE_WRITER)?;
    directory.bash(PINNED_MOVES)?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    let mount = Mount::new(playground, "data", directory.path.join("a"))?;
    let frozen = playground.freeze_child("s3")?;
    directory.bash("timeout -s KILL $DEADLINE diff -r -x link src a/set")?;
    drop(frozen);
    mount.unmount()?;
    Ok(())
}

#[test]
#[ignore = "long: one minute"]
fn a_run_resumes_behind_the_files_that_it_has_passed() -> Result<()> {
    let directory = Directory::create("lifecycle-resume")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let mounts = create(&directory, &playground, "fs add-bucket data")?;
    directory.bash(SLOW_RUN)?;
    let runtime = Runtime::new()?;
    let mds = runtime.block_on(async { playground.mds() })?;
    let wait_for = |what: &str, holds: fn(&DataPolicy) -> bool| {
        wait::until(what, || {
            let found = runtime.block_on(mds.get_file_system("data"));
            let policy = found.map_err(|error| error.to_string())?.policy.unwrap_or_default();
            if holds(&policy) { Ok(()) } else { Err(format!("{policy:?}")) }
        })
    };
    wait_for("a cursor", |policy| policy.cursor.as_ref().is_some_and(|it| it.cookies.len() == 2))?;
    directory.bash("touch -d '40 days ago' a/old/$(cat first)")?;
    playground.kill_children(&["metaserver-0", "metaserver-1", "metaserver-2"])?;
    directory.bash("$CURVE fs lifecycle data --rate 64Mi")?;
    wait_for("the end of the run", |policy| policy.last_run.is_some() && policy.cursor.is_none())?;
    directory.bash(
        "holds '.[0].pool_bytes == 512 * 1024' fs du data
        $CURVE fs lifecycle data --run; holds '.[0].pool_bytes == 0' fs du data",
    )?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
#[ignore = "long: kills movers for minutes"]
fn moves_are_throttled_and_lose_nothing_to_writers_and_crashes() -> Result<()> {
    let directory = Directory::create("lifecycle-kills")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let [a, b] = create(&directory, &playground, "fs add-bucket data")?;
    directory.bash(
        "head -c 24M /dev/urandom >a/file; touch -d 2020-01-01 a/file; SECONDS=0
        $CURVE fs lifecycle data --rule all --path / --after 1s --action move --rate 2Mi
        soon holds '.[0].pool_bytes == 0' fs du data; test $SECONDS -ge 10
        $CURVE fs lifecycle data --rate 64Mi",
    )?;
    let (mut model, mut random) = (fs::read(a.at.join("file"))?, Random(44));
    for round in 0..40 {
        let mover = format!(
            "timeout -s KILL 0.{} $CURVE fs lifecycle data --run || true",
            10 + random.below(80)
        );
        std::thread::scope(|scope| {
            let mover = scope.spawn(|| directory.bash(&mover));
            let file = File::options().write(true).open(a.at.join("file"))?;
            for _ in 0..6 {
                std::thread::sleep(Duration::from_millis(random.below(100)));
                let (at, len) = (random.below(23 << 20), random.below(100_000) as usize);
                model[at as usize..][..len].fill(round);
                file.write_all_at(&vec![round; len], at)?;
                file.set_modified(std::time::UNIX_EPOCH)?;
            }
            mover.join().expect("no panic")
        })?;
        if round % 5 == 4 {
            playground.wait_healthy()?;
            playground.kill_child(&format!("metaserver-{}", round % 3))?;
        }
        ensure!(fs::read(b.at.join("file"))? == model, "round {round}");
    }
    directory
        .bash("soon holds '.[0].bucket_bytes == .[0].bytes' fs du data; $CURVE fs check data")?;
    [a, b].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}
