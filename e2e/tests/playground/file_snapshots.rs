//! Snapshots and clones of file systems, through the CLI and real mounts.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use curve_e2e::length::short_or_long;
use curve_e2e::mount::Mount;
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Playground};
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
    $CURVE fs snapshot create data@one v/; tree a/v >expected
    refused 'exists already, of directory "/v"' $CURVE fs snapshot create data@one
    refused 'has no quota' $CURVE fs snapshot create data@two /plain
    refused 'does not exist' $CURVE fs snapshot create data@two /nowhere
    refused 'expected 1 to 128 letters' $CURVE fs snapshot create data@a/b
    mkdir nothing; refused 'snapshot "two" does not exist' $CURVE fs mount data@two nothing
    holds '.exclusive_bytes == 0 and (.snapshots | map(.name)) == ["one"]' fs snapshot list data
    echo changed >a/v/x; rm -r a/v/d?; echo new >a/v/new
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
    $CURVE tenant set team --size 1Mi; another() { $CURVE fs snapshot create data@$RANDOM; }
    soon refused "tenant's quota" another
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
    time.sleep(0.002)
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

#[test]
fn a_snapshot_stays_the_same_until_it_is_deleted_and_its_clone_outlives_it() -> Result<()> {
    let directory = Directory::create("file-snapshots")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash("$CURVE tenant create team --size 4Gi; $CURVE fs create data --tenant team")?;
    let (at, options) = (directory.path.join("a"), ["--options", "writeback"]);
    let mount = Mount::with_options(&playground, "data", at, &options)?;
    directory.bash(&[TREE, CREATE].concat())?;
    let snapshot = Mount::new(&playground, "data@one", directory.path.join("one"))?;
    let rounds = format!("ROUNDS={}\n", short_or_long(2, 30));
    directory.bash(&[&rounds, UNDER_LOAD].concat())?;
    directory.bash(&[&rounds, TREE, READ_AND_CLONE].concat())?;
    [snapshot, mount].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
fn an_agent_serves_a_snapshot_beside_the_current_files_across_a_crash() -> Result<()> {
    let directory = Directory::create("agent-snapshot")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash("$CURVE fs create shared; $CURVE volume create data --size 16Mi")?;
    let node = Node::create(&directory)?;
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
    playground.stop()
}

#[test]
#[ignore = "long"]
fn a_snapshot_of_100_000_files_takes_under_two_seconds() -> Result<()> {
    const FILL: &str = r#"
        mkdir a/v; $CURVE fs quota data /v --size 1Gi
        for n in $(seq 100); do mkdir a/v/$n; (cd a/v/$n; seq 999 | xargs touch); done
    "#;
    let directory = Directory::create("large-file-snapshot")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash("$CURVE fs create data")?;
    let mount = Mount::new(&playground, "data", directory.path.join("a"))?;
    directory.bash(FILL)?;
    let timed = |script: &str| {
        let began = Instant::now();
        directory.bash(script).map(|_| began.elapsed().as_secs_f64())
    };
    let snapshot = timed("$CURVE fs snapshot create data@one /v")?;
    let clone = timed("holds '.files == 100000' fs clone data@one /copy")?;
    println!("snapshot in {snapshot:.2} s; clone at {:.0} files per second", 100_000.0 / clone);
    ensure!(snapshot < 2.0, "the snapshot took {snapshot} s");
    directory.bash("$CURVE fs check data")?;
    mount.unmount()?;
    playground.stop()
}
