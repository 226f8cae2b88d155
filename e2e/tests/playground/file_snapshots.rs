//! Snapshots and clones of file systems, through the CLI and real mounts.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use curve_e2e::journey::Journey;
use curve_e2e::length::short_or_long;
use curve_e2e::mount::Mount;
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::postgres::Postgres;
use nix::sys::signal::Signal;

/// `tree DIRECTORY` prints everything that a snapshot and a clone must keep.
const TREE: &str = r#"
    tree() (
        cd $1; find . -printf '%p %y %m %U %n %s %T@ %l\n' | sort
        find . -type f -printf '%p %b\n' -exec cksum {} + | sort
        python3 -c 'import os; print([(it, os.getxattr("x", it)) for it in os.listxattr("x")])'
    )
"#;

const CREATE: &str = r#"
    mkdir a/{v,plain}; $CURVE fs quota data /v --size 1Gi; mkdir a/v/{d1,d2,d3,d4}
    head -c 9M /dev/urandom >a/v/d1/big; ln a/v/d1/big a/v/d2/link; ln -s d1/big a/v/symlink
    truncate -s 20M a/v/sparse; echo end >>a/v/sparse; echo x >a/v/x; chown 7 a/v/x
    python3 -c 'import os; os.setxattr("a/v/x", "user.k", b"v")'; cp a/v/x a/v/d4/x; mv a/v/d4/x a/v/d1
    for n in $(seq 40); do echo $n >a/v/d3/$n; done
    holds '.directory == "/v" and .files == 49' fs snapshot create data@one /v
    refused 'pass --if-not-exists' $CURVE fs snapshot create data@one /v
    $CURVE fs snapshot create data@one v/ --if-not-exists; tree a/v >expected
    refused 'exists already, of directory "/v"' $CURVE fs snapshot create data@one --if-not-exists
    refused 'has no quota' $CURVE fs snapshot create data@two /plain
    refused 'does not exist' $CURVE fs snapshot create data@two /nowhere
    refused 'expected 1 to 128 letters' $CURVE fs snapshot create data@a/b
    mkdir nothing; refused 'snapshot "two" does not exist' $CURVE fs mount data@two nothing
    holds '.exclusive_bytes == 0 and (.snapshots | map(.name)) == ["one"]' fs snapshot list data
    # After a change of leader, the blocks of a removed file are freed only minutes later.
    echo changed >a/v/x; truncate -s 0 a/v/d1/big; rm -r a/v/d?; echo new >a/v/new
"#;

const READ_AND_CLONE: &str = r#"
    soon holds '.exclusive_bytes >= 9437184' fs snapshot list data
    soon holds '.[] | select(.name == "team") | .used.bytes > 30000000' tenant list
    $CURVE fs gc data; $CURVE fs check data; tree one | diff expected -
    refused 'Read-only' touch one/x; flock a/v/x flock -n one/x true
    mount -i -o remount,rw one; refused 'Read-only' rm one/x; refused 'Read-only' tee one/x <<<lost
    grep -qx changed a/v/x

    refused 'exceed --size' $CURVE fs clone data@one /copy --size 1Mi; test ! -e a/copy
    holds '.files == 49' fs clone data@one /copy; tree a/copy | diff expected -
    test a/copy/d1/big -ef a/copy/d2/link; test ! -e a/.curve-clone.copy
    holds '.bytes_max == 1073741824' fs quota data /copy
    refused 'exists already' $CURVE fs clone data@one /copy
    echo own >a/copy/d3/1; grep -qx 1 one/d3/1; cksum <one/d1/big >sum

    for round in $(seq $ROUNDS); do $CURVE fs snapshot delete data@load-$round; done
    $CURVE fs snapshot delete data@one; refused 'does not exist' $CURVE fs snapshot delete data@one
    soon holds '.exclusive_bytes == 0 and .snapshots == []' fs snapshot list data
    soon refused 'Stale file handle' ls one/d3
    cksum <a/copy/d1/big | diff sum -; $CURVE fs check data
    another() { $CURVE fs snapshot create data@$RANDOM; }
    $CURVE tenant set team --snapshots 1; another; refused 'quota of snapshots' another
    soon holds '.[] | select(.name == "team") | .used.snapshots == 1' tenant list
    $CURVE tenant set team --snapshots 999 --size 1Mi
    soon refused "tenant's quota" another
"#;

/// Path walks in a snapshot need no reply of its mount, whose process is `$SERVER`.
const CACHED: &str = r#"
    look() { test -s one/d3/7 && test ! -e one/d3/missing; }; export -f look; look
    trap 'kill -CONT $SERVER' EXIT; kill -STOP $SERVER; sleep 0.1; timeout -s KILL $DEADLINE bash -c look
"#;

/// A program with queued write-backs creates numbered files in directories of several partitions.
/// Each snapshot must have all that it had closed, and no gap.
const UNDER_LOAD: &str = r#"
    mkdir a/w; $CURVE fs quota data /w --size 1Gi; mkdir a/w/{0,1,2,3}
    python3 -c '
import itertools, os, time
for n in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count(1)):
    with open(f"a/w/{n % 4}/{n}", "w") as file: file.write(str(n))
    if n % 16 == 0: os.rename(f"a/w/0/{n}", f"a/w/1/{n}")
    with open("closed", "a") as file: file.write(f"{n}\n")
    time.sleep(0.01)
' & writer=$!
    trap 'touch stop' EXIT; soon test -e a/w/1/33
    for round in $(seq $ROUNDS); do
        tail -n 1 closed >closed-$round; $CURVE fs snapshot create data@load-$round /w; sleep 0.3
    done
    touch stop; wait $writer
    for round in $(seq $ROUNDS); do
        $CURVE fs clone data@load-$round /load-$round
        find a/load-$round -type f -printf '%f\n' | sort -n >found; seq $(wc -l <found) | diff - found
        closed=$(<closed-$round); grep -qx $closed a/load-$round/*/$closed
    done
    $CURVE fs check data
"#;

/// Each transaction moves money between two of many pages, in one database with a rollback journal
/// and in one with a write-ahead log.
const SQLITE: &str = r#"
    mkdir a/db; $CURVE fs quota data /db --size 1Gi; rm stop
    python3 -c '
import os, random, sqlite3
all = [sqlite3.connect("a/db/" + mode, isolation_level=None) for mode in ["delete", "wal"]]
for db, mode in zip(all, ["delete", "wal"]):
    db.executescript(f"""pragma journal_mode = {mode}; create table log(n); create table t(money, pad);
        with recursive n(i) as (select 1 union select i + 1 from n limit 99)
        insert into t select 0, randomblob(3000) from n""")
for n in range(1, 1 << 30):
    for db in all:
        db.executescript(f"""begin; insert into log values({n});
            update t set money = money + 1 where rowid = {random.randint(1, 99)};
            update t set money = money - 1 where rowid = {random.randint(1, 99)}; commit""")
    with open("committed", "a") as file: file.write(f"{n}\n")
    if os.path.exists("stop"): break
' & writer=$!
    trap 'touch stop' EXIT; soon test -s committed
    for round in $(seq $ROUNDS); do
        before=$(tail -n 1 committed); $CURVE fs snapshot create data@db /db; $CURVE fs clone data@db /db-$round
        for mode in delete wal; do
            check="pragma integrity_check; select sum(money) from t; select count(*) >= $before from log"
            test "$(sqlite3 a/db-$round/$mode "$check" | xargs)" = 'ok 0 1'
        done
        $CURVE fs snapshot delete data@db
    done
    touch stop; wait $writer
"#;

#[test]
fn a_snapshot_stays_the_same_until_it_is_deleted_and_its_clone_outlives_it() -> Result<()> {
    let directory = Directory::create("file-snapshots")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash("$CURVE tenant create team --size 4Gi; $CURVE fs create data --tenant team")?;
    let (at, options) = (directory.path.join("a"), ["--options", "writeback"]);
    let mount = Mount::with_options(&playground, "data", at, &options)?;
    directory.bash(&[TREE, CREATE].concat())?;
    let snapshot = Mount::new(&playground, "data@one", directory.path.join("one"))?;
    directory.bash(&format!("SERVER={}{CACHED}", snapshot.pid()))?;
    let rounds = format!("ROUNDS={}\n", short_or_long(2, 30));
    directory.bash(&[&rounds, UNDER_LOAD].concat())?;
    directory.bash(&[&rounds, SQLITE].concat())?;
    directory.bash(&[&rounds, TREE, READ_AND_CLONE].concat())?;
    [snapshot, mount].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
fn snapshots_are_mounted_beside_their_file_system() -> Result<()> {
    Journey::start("snapshot-mounts", Playground::start_with_files)?
        .step(a_snapshot_that_is_remounted_for_writing_gets_no_delegation_of_the_current_files)?
        .step(an_agent_serves_a_snapshot_beside_the_current_files_across_a_crash)?
        .finish()
}

fn an_agent_serves_a_snapshot_beside_the_current_files_across_a_crash(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    directory.bash("$CURVE fs create shared; $CURVE volume create data --size 16Mi")?;
    let node = Node::create(directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    playground.curve(&["volume", "attach", "data", "--state-dir", &node.at("")])?;
    let current = node.mount("current")?.join("file");
    fs::write(&current, "old".repeat(20_000))?;
    directory.bash("$CURVE fs snapshot create shared@one")?;
    let old = node.mount_with("view", &["snapshot=one"])?.join("file");
    let missing = node.mount_with("missing", &["snapshot=two"]);
    ensure!(missing.is_err_and(|error| format!("{error:#}").contains("does not exist")));
    agent.end(Signal::SIGKILL)?;
    agent = node.start_agent()?;
    fs::write(&current, "new")?;
    ensure!(fs::read_to_string(&old)? == "old".repeat(20_000) && fs::write(&old, "x").is_err());
    ["view", "current"].into_iter().try_for_each(|handle| node.unmount(handle))?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &node.at("")])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    Ok(())
}

#[test]
#[ignore = "long"]
fn postgres_recovers_from_snapshots_that_were_taken_under_load() -> Result<()> {
    let directory = Directory::create("postgres-snapshot")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash("$CURVE fs create data")?;
    let mount = Mount::new(&playground, "data", directory.path.join("a"))?;
    directory.bash("mkdir a/v; $CURVE fs quota data /v --size 1Gi")?;
    let postgres = Postgres::new(&directory.path)?;
    let (mut server, mut load) = postgres.start_under_load(&mount.at.join("v/data"), 100)?;
    let mut committed = Vec::new();
    for round in 0..5 {
        committed.push(postgres.committed()?);
        directory.bash(&format!("$CURVE fs snapshot create data@{round} /v; sleep 1"))?;
    }
    server.0.kill()?;
    server.0.wait()?;
    load.0.wait()?;
    for (round, before) in committed.into_iter().enumerate() {
        directory.bash(&format!("$CURVE fs clone data@{round} /{round}"))?;
        let _server = postgres.serve(&mount.at.join(format!("{round}/data")))?;
        postgres.check_balances()?;
        let kept = postgres.committed()?;
        ensure!(kept >= before, "snapshot {round} has {kept} of {before} transactions");
    }
    playground.curve(&["fs", "check", "data"])?;
    drop(mount);
    playground.stop()
}

/// Prints the times of snapshots and clones. Clones double the tree, which is quicker than `touch`.
#[test]
#[ignore = "long"]
fn a_snapshot_of_a_million_files_takes_under_two_seconds() -> Result<()> {
    const FILL: &str = r#"
        mkdir a/v; $CURVE fs quota data /v --size 1Gi
        for n in $(seq 20); do mkdir a/v/$n; (cd a/v/$n; seq 780 | xargs touch); done
        for n in 1 2 3; do $CURVE fs snapshot create data@$n /v; $CURVE fs clone data@$n /v/copy-$n; done
    "#;
    let directory = Directory::create("large-file-snapshot")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash("$CURVE fs create data")?;
    let mount = Mount::new(&playground, "data", directory.path.join("a"))?;
    directory.bash(FILL)?;
    let timed = |script: &str| {
        let began = Instant::now();
        directory.bash(script).map(|_| began.elapsed().as_secs_f64())
    };
    for round in 4..=7 {
        let files = directory.bash("$CURVE fs quota data /v -o json | jq .files")?;
        let files: f64 = files.trim().parse()?;
        let create = format!("$CURVE fs snapshot create data@{round} /v");
        let (snapshot, pause) = with_longest_pause(&mount.at.join("v/busy"), || timed(&create))?;
        println!("{files} files: snapshot in {snapshot:.2} s, writes paused for {pause:.2} s");
        ensure!(snapshot < 2.0 && pause < 1.0, "the snapshot took too long");
        if round < 7 {
            let clone = timed(&format!("$CURVE fs clone data@{round} /v/copy-{round}"))?;
            println!("{files} files: clone at {:.0} files per second", files / clone);
        }
    }
    let first = timed("$CURVE fs metadata-copies data --now")?;
    let second = timed("touch a/v/1/1; $CURVE fs metadata-copies data --now")?;
    let restore = timed("$CURVE fs restore other --from data")?;
    println!("metadata copy in {first:.1} s, the next in {second:.1} s, restore in {restore:.1} s");
    directory.bash("$CURVE fs check other --metadata-only")?;
    mount.unmount()?;
    playground.stop()
}

/// Commits changes of a file beside `work`. Also returns the seconds of the slowest one.
fn with_longest_pause<T>(path: &Path, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let (file, is_over) = (fs::File::create(path)?, AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut longest = 0.0_f64;
            while !is_over.load(Ordering::Relaxed) {
                let began = Instant::now();
                file.write_all_at(b"x", 0)?;
                file.sync_all()?;
                longest = longest.max(began.elapsed().as_secs_f64());
            }
            anyhow::Ok(longest)
        });
        let done = work();
        is_over.store(true, Ordering::Relaxed);
        Ok((done?, writer.join().expect("no panic")?))
    })
}

fn a_snapshot_that_is_remounted_for_writing_gets_no_delegation_of_the_current_files(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    directory.bash("$CURVE fs create data")?;
    let mount = Mount::new(playground, "data", directory.path.join("a"))?;
    directory.bash("mkdir a/d; touch a/d/x; $CURVE fs snapshot create data@one")?;
    let (at, options) = (directory.path.join("one"), ["--options", "writeback"]);
    let snapshot = Mount::with_options(playground, "data@one", at, &options)?;
    directory.bash(
        "mount -i -o remount,rw one; ls one/d
        refused 'Read-only' rm one/d/x; refused 'Read-only' mv one/d/x one/d/y; test -e a/d/x",
    )?;
    [snapshot, mount].into_iter().try_for_each(Mount::unmount)?;
    Ok(())
}
