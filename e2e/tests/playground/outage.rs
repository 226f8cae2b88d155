//! File system mounts in an outage: they wait and lose nothing, or else say so.

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::wait;
use nix::sys::signal::Signal;

/// `write FILE` writes `data`, which is too large to be inline, and then waits for its commit.
const FUNCTIONS: &str = r#"
    write() { exec dd if=data of=$1 bs=1M conv=fsync status=none; }
    has_size() { test "$(stat -c %s $1)" = "$(stat -c %s data)"; }
    has_ended() { ! grep -qs '^State:.[^Z]' /proc/$1/status; }
"#;

fn bash(directory: &Directory, script: &str) -> Result<String> {
    directory.bash(&[FUNCTIONS, script].concat())
}

fn freeze(playground: &Playground, names: &[&str]) -> Result<Vec<Frozen>> {
    names.iter().map(|name| playground.freeze_child(name)).collect()
}

#[test]
fn writes_wait_through_an_outage_unless_they_are_killed_late_or_unmounted_by_force() -> Result<()> {
    let directory = Directory::create("fs-outage")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "shared"])?;
    let mount = |name: &str, options: &[&str]| {
        Mount::with_options(&playground, "shared", directory.path.join(name), options)
    };
    let (hard, forced) = (mount("hard", &[])?, mount("forced", &[])?);
    let late = mount("late", &["--options", "io-deadline=2s"])?;
    bash(&directory, "head -c 100000 /dev/urandom >data")?;

    let frozen = freeze(&playground, &["chunkserver-0", "chunkserver-1"])?;
    bash(
        &directory,
        r#"( (write hard/waits) && touch written ) &>/dev/null &
        ( (write forced/lost) || touch failed ) &>/dev/null &
        write hard/killed &>/dev/null & killed=$!
        fails_late() { refused 'Input/output error' write late/late && has_size late/late; }
        soon fails_late
        soon has_size hard/killed; kill -KILL $killed; soon has_ended $killed
        soon has_size forced/lost; refused 'is in use' $CURVE fs umount forced
        refused 'did not commit all changes' $CURVE fs umount --force forced/
        soon test -e failed; test ! -e written"#,
    )?;
    ensure!(forced.wait()?.code() == Some(1), "the forced unmount lost data and did not exit 1");
    drop(frozen);
    bash(
        &directory,
        "soon test -e written; for it in waits killed late; do soon cmp data hard/$it; done",
    )?;
    late.unmount()?;

    let frozen = playground.freeze_metaservers()?;
    bash(
        &directory,
        r#"mkdir hard/made &>/dev/null & making=$!
        soon grep -q '(mkdir) [SD]' /proc/$making/stat; kill -KILL $making; soon has_ended $making
        timeout $DEADLINE $CURVE fs umount --force hard"#,
    )?;
    drop(frozen);
    ensure!(hard.wait()?.success(), "the forced unmount lost nothing and failed");
    playground.stop()
}

#[test]
#[ignore = "long: one minute"]
fn the_agent_keeps_uncommitted_writes_across_restarts_or_reports_their_loss() -> Result<()> {
    let directory = Directory::create("agent-outage")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    playground.curve(&["volume", "attach", "data", "--state-dir", &node.at("")])?;
    bash(&directory, "head -c 100000 /dev/urandom >data")?;
    let refusal = |name| {
        let error = node.unmount(name).err().context("the unmount succeeded")?;
        anyhow::Ok(format!("{error:#}"))
    };
    let kill_writer = |file: PathBuf| {
        let file = file.display();
        let script = format!(
            "write {file} &>/dev/null & soon has_size {file}; kill -KILL $!; soon has_ended $!"
        );
        bash(&directory, &script)
    };

    let hard = node.mount("hard")?;
    let frozen = freeze(&playground, &["chunkserver-0", "chunkserver-1"])?;
    kill_writer(hard.join("kept"))?;
    ensure!(refusal("hard")?.contains("not committed yet"));
    agent.end(Signal::SIGKILL)?;
    agent = node.start_agent()?;
    ensure!(refusal("hard")?.contains("not committed yet"));
    drop(frozen);
    let unmount = || node.unmount("hard").map_err(|error| format!("{error:#}"));
    wait::until("the unmount", unmount)?;

    let late = node.mount_with("late", &["io-deadline=5s"])?;
    ensure!(fs::read(late.join("kept"))? == fs::read(directory.path.join("data"))?);
    let frozen = freeze(&playground, &["chunkserver-0", "chunkserver-1"])?;
    kill_writer(late.join("lost"))?;
    ensure!(refusal("late")?.contains("were lost"));
    drop(frozen);
    agent.end(Signal::SIGKILL)?;
    agent = node.start_agent()?;
    ensure!(refusal("late")?.contains("were lost"), "the next agent has forgotten the loss");
    node.mount("late")?;
    node.unmount("late")?;
    node.detach_all()?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    playground.stop()
}

/// Has buffered writes and appends, a lock and an unlinked file when it creates `ready`. Uses them
/// all once `down` exists.
const HOLDER: &str = r#"
import fcntl, os, sys, time
data, at = open("data", "rb").read(), sys.argv[1]
def create(name, flags=0): return os.open(f"{at}/{name}", os.O_CREAT | os.O_RDWR | flags)
written, appended, orphan = create("written"), create("appended", os.O_APPEND), create("orphan")
os.write(orphan, data); os.fsync(orphan); os.unlink(f"{at}/orphan")
os.posix_fadvise(orphan, 0, 0, os.POSIX_FADV_DONTNEED)
fcntl.flock(written, fcntl.LOCK_EX)
os.write(written, data); os.write(appended, data)
open(f"{at}.ready", "w")
while not os.path.exists("down"): time.sleep(0.1)
os.fsync(written); os.write(appended, data); os.fsync(appended)
os.mkdir(f"{at}/made"); os.statvfs(at)
assert os.pread(orphan, len(data), 0) == data
open(f"{at}.done", "w")
"#;

#[test]
#[ignore = "long: five minutes"]
fn files_locks_and_orphans_outlast_an_outage_of_all_servers() -> Result<()> {
    /// Longer than every timeout of a request, a lock and an orphan.
    const OUTAGE: Duration = Duration::from_secs(130);
    let directory = Directory::create("fs-long-outage")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", "bucket"])?;
    playground.curve(&["fs", "create", "pool", "--pool", "default"])?;
    let mount = |name| Mount::new(&playground, name, directory.path.join(name));
    let mounts = [mount("bucket")?, mount("pool")?];
    fs::write(directory.path.join("holder.py"), HOLDER)?;
    bash(
        &directory,
        r#"head -c 100000 /dev/urandom >data
        for at in bucket pool; do python3 holder.py $at &>$at.log & done
        soon test -e bucket.ready -a -e pool.ready"#,
    )?;
    let mut data = freeze(&playground, &["s3", "chunkserver-0", "chunkserver-1"])?;
    let (metadata, began) = (playground.freeze_metaservers()?, Instant::now());
    fs::write(directory.path.join("down"), "")?;
    // Unlike a mount, a command gives up.
    bash(
        &directory,
        "status=0; timeout $DEADLINE $CURVE fs check pool || status=$?; test $status = 1",
    )?;
    data.push(playground.freeze_child("mds-0")?);
    let metadata_outage = OUTAGE.saturating_sub(began.elapsed());
    thread::sleep(metadata_outage);
    drop(metadata);
    thread::sleep(OUTAGE);
    drop(data);
    bash(
        &directory,
        r#"soon test -e bucket.done -a -e pool.done || { cat *.log; exit 1; }
        for at in bucket pool; do
          cmp data $at/written; cat data data | cmp - $at/appended; $CURVE fs check $at
        done"#,
    )?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}
