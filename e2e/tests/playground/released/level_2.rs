//! The parts of the data fixture that need feature level 2: encryption, rotated keys, local volumes,
//! file snapshots, metadata copies, backups of files and of encrypted data, and a saved MDS state.

use std::fs;

use anyhow::{Context, Result};
use curve_e2e::facts::Facts;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};

use super::contents::{add_file_system, ask, compare, select, volume_sum};
use super::fixture::{pattern, qemu_io};
use super::level_1::serve_backups;

/// Both are encrypted. One is backed by a bucket, the other by a pool.
const FILE_SYSTEMS: [&str; 2] = ["sealed", "sealed-pool"];
const SNAPSHOTS: [&str; 4] = ["shared@one", "shared@two", "sealed@one", "sealed-pool@one"];
const BUCKET: &str = "backups-2";
pub const SAVED_STATE: &str = "saved.mds";

/// `own ARGS…` is the CLI with the flags for the playground's own bucket.
pub const FUNCTIONS: &str = r#"
    setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" $CURVE_CONFIG; }
    own() {
        AWS_ACCESS_KEY_ID=$(setting access_key) AWS_SECRET_ACCESS_KEY=$(setting secret_key) \
            $CURVE "$@" --bucket $(setting name) --endpoint $(setting endpoint)
    }
    rotate() {
        local old=$($CURVE keys -o json | jq .$1_key) file=playground/tls/$1.key
        (head -c 32 /dev/urandom | base64; cat $file) >new; mv new $file
        soon holds ".$1_key != $old and .problems == []" keys
    }
"#;

/// The interval keeps later builds from making copies of their own.
const CREATE: &str = r#"
    $CURVE encryption enable --wait
    $CURVE pool create local --replicas 1 --allow-single-replica
    $CURVE volume create near --size 8Mi --pool local --host host-1
    $CURVE volume create secret --size 8Mi --encrypted
    $CURVE fs create sealed --encrypted; $CURVE fs create sealed-pool --encrypted --pool default
    for name in sealed archive; do $CURVE fs metadata-copies $name --every 36500d --keep 5; done
    $CURVE tenant revoke team
"#;

/// Ciphertext does not compress, so the files are small. `large` is just above the inline limit.
const FILL: &str = r#"
    cd mount; mkdir first; $CURVE fs quota $NAME /first --size 8Mi; mkdir first/inner
    $CURVE fs quota $NAME /first/inner --size 1Mi --files 50
    cp ../pattern first/large; echo inline >first/small; echo inner >first/inner/file
    ln first/small first/link; ln -s small first/symlink; setfattr -n user.kind -v $NAME first/small
    $CURVE fs snapshot create $NAME@one
"#;

const CHANGE: &str = r#"
    cd mount; echo more >>first/small; rm first/inner/file; mv first/link first/moved
    printf changed | dd of=first/large bs=1 seek=5000 conv=notrunc
"#;

const FIRST_COPIES: &str = r#"
    $CURVE volume snapshot create near@one secret@one
    $CURVE fs snapshot create shared@one /first; $CURVE fs clone shared@one /cloned
    for name in sealed archive; do $CURVE fs metadata-copies $name --now; done
    s3 volume backup secret@one near@one; s3 backup create shared@one sealed@one
"#;

/// The first backups keep the earlier master key, except those of sources that are backed up again.
const SECOND_COPIES: &str = r#"
    rotate master; rotate cluster
    $CURVE volume move near --host host-2 --wait
    $CURVE volume create secret-clone --from secret@one; $CURVE volume snapshot create secret@two
    $CURVE fs snapshot create shared@two /first
    for name in sealed archive; do $CURVE fs metadata-copies $name --now; done
    s3 volume backup secret@two; s3 backup create shared@two
"#;

fn in_mount(
    playground: &Playground,
    directory: &Directory,
    name: &str,
    script: &str,
) -> Result<()> {
    let mount = Mount::new(playground, name, directory.path.join("mount"))?;
    directory.bash(&format!("NAME={name}; {script}"))?;
    mount.unmount()
}

fn with_backups(directory: &Directory, script: &str) -> Result<String> {
    let (_server, prelude) = serve_backups(directory, BUCKET)?;
    directory.bash(&[FUNCTIONS, &prelude, script].concat())
}

/// Runs before the fixture's restart, so that a checkpoint covers it.
pub fn write(playground: &Playground, directory: &Directory) -> Result<()> {
    directory.bash(CREATE)?;
    for volume in ["near", "secret"] {
        qemu_io(playground, directory, volume, &["write -P 1 0 16k", "write -P 2 5M 512"])?;
    }
    for name in FILE_SYSTEMS {
        fs::write(directory.path.join("pattern"), pattern(name, 40_000))?;
        in_mount(playground, directory, name, FILL)?;
    }
    with_backups(directory, FIRST_COPIES).map(drop)
}

/// Runs between the restart and the crash.
pub fn change(playground: &Playground, directory: &Directory) -> Result<()> {
    for volume in ["near", "secret"] {
        qemu_io(playground, directory, volume, &["write -P 3 4k 4k", "discard 8k 4k"])?;
    }
    for name in FILE_SYSTEMS {
        in_mount(playground, directory, name, CHANGE)?;
    }
    let script = "cd mount; echo more >>first/small; rm first/copy; echo own >cloned/large";
    in_mount(playground, directory, "shared", script)?;
    with_backups(directory, SECOND_COPIES).map(drop)
}

pub fn describe(playground: &Playground, directory: &Directory, facts: &mut Facts) -> Result<()> {
    for (command, keys) in [
        ("encryption show", "mode"),
        ("keys", "cluster_key master_key problems"),
        ("volume show near", "local/host"),
        ("volume show secret-clone", "master_key"),
        ("fs metadata-copies sealed", "every_secs keep copies last/number"),
        ("fs quota sealed /first/inner", "bytes bytes_max files files_max"),
        ("fs quota shared /cloned", "bytes bytes_max files files_max"),
    ] {
        facts.add(format!("{command}: {}", select(&ask(playground, command)?, keys)));
    }
    for name in FILE_SYSTEMS.into_iter().chain(SNAPSHOTS) {
        add_file_system(playground, directory, facts, name, &format!("file {name}:"))?;
    }
    Ok(())
}

pub fn describe_copies(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
) -> Result<()> {
    for (restored, flags) in [
        ("sealed-first", "--from sealed --prefix sealed --copy 1"),
        ("sealed-last", "--from sealed --prefix sealed"),
        ("archive-last", "--from archive --prefix archive"),
    ] {
        let restore = format!("own fs restore {restored} {flags}");
        directory.bash(&[FUNCTIONS, &restore].concat())?;
        add_file_system(playground, directory, facts, restored, &format!("file {restored}:"))?;
        playground.curve(&["fs", "delete", restored])?;
    }
    describe_backups(playground, directory, facts)
}

fn describe_backups(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
) -> Result<()> {
    for name in ["near@one", "secret@one", "secret@two"] {
        let restore = format!("s3 backup verify {name}; s3 volume restore {name} --name restored");
        with_backups(directory, &restore)?;
        facts.add(format!("backup {name} {}", volume_sum(playground, directory, "restored")?));
        playground.curve(&["volume", "delete", "restored"])?;
    }
    with_backups(
        directory,
        "$CURVE fs create restored --encrypted --pool default
        for name in shared/first@one shared/first@two sealed@one; do
            s3 backup verify $name; s3 backup restore $name restored/${name//[\\/@]/-}
        done",
    )?;
    add_file_system(playground, directory, facts, "restored", "backup of files ")?;
    playground.curve(&["fs", "delete", "restored"]).map(drop)
}

/// Continues the release's series of backups and metadata copies, and deletes its snapshots.
pub fn takes_new_writes(playground: &Playground, directory: &Directory) -> Result<()> {
    qemu_io(playground, directory, "secret", &["write -P 4 12k 4k"])?;
    in_mount(playground, directory, "sealed", "echo new >mount/first/new")?;
    with_backups(
        directory,
        "s3 volume backup secret --keep 1; s3 volume restore secret --name secret-continued
        s3 backup create sealed --keep 1; s3 backup restore sealed sealed-pool/continued
        $CURVE fs metadata-copies sealed --keep 1 --now; own fs restore newest --from sealed --prefix sealed
        $CURVE volume move near --host host-3 --wait
        $CURVE fs snapshot delete shared@one; $CURVE fs snapshot delete sealed-pool@one
        for name in shared sealed sealed-pool newest; do $CURVE fs check $name; done",
    )?;
    let reads = ["read -P 1 0 4k", "read -P 3 4k 4k", "read -P 0 8k 4k", "read -P 2 5M 512"];
    qemu_io(playground, directory, "near", &reads)?;
    let reads = [&reads[..], &["read -P 4 12k 4k"]].concat();
    qemu_io(playground, directory, "secret-continued", &reads)?;
    for (name, path) in [("newest", "first"), ("sealed-pool", "continued/first")] {
        let script = format!("cd mount/{path}; grep -qx new new; grep -qx more moved");
        in_mount(playground, directory, name, &script)?;
    }
    Ok(())
}

/// Wipes the MDS of the unpacked fixture, and restores the saved state.
pub fn restore_mds(directory: &Directory, expected: &Facts) -> Result<()> {
    let device = directory.path.join("playground/mds-0/mds.device");
    let playground = Playground::start(directory, &[])?;
    fs::remove_file(&device).with_context(|| format!("remove {}", device.display()))?;
    playground.kill_child("mds-0")?;
    directory.bash(&format!(
        "soon $CURVE cluster restore --accept-data-loss --allow-stale --from {SAVED_STATE}"
    ))?;
    compare(&playground, directory, expected, &["plain", "secret", "near"], &["sealed"])?;
    playground.stop()
}
