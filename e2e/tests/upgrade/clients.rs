//! The `curve` command of the latest release, as a client of this checkout's servers.

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};
use xtask::paths::Paths;
use xtask::progress::Step;
use xtask::release::LATEST;

/// `old` is the release's command.
const PRELUDE: &str = r#"
    old() { "$OLD" "$@"; }
    trap 'for m in old new; do umount -l $m || true; done; kill $(jobs -p) || true' EXIT
    mkdir -p old new
    mount_old() { "$OLD" fs mount $1 old & mounted=$!; soon mountpoint -q old; }
    umount_old() { kill $mounted; wait $mounted; }
    mount_new() { $CURVE fs mount $1 new --background --log-file mount.log; }
    io() {
        rm -f nbd; "$1" volume export $2 --nbd unix:$PWD/nbd & local exported=$!
        soon test -S nbd; qemu-io -f raw "${@:3}" "nbd+unix:///?socket=$PWD/nbd"
        kill $exported; wait $exported
    }
"#;

const VOLUMES: &str = r#"
    old status; old disk list; old pool list; old copyset list
    old volume create data --size 8Mi
    io "$OLD" data -c 'write -P 1 0 5M' -c 'discard 1M 64k'
    old volume snapshot create data@one; old volume resize data --size 16Mi
    old volume create clone --from data@one
    io $CURVE clone -c 'read -P 1 0 1M' -c 'read -P 0 1M 64k' -c 'write -P 2 512 1k'
    io "$OLD" clone -c 'read -P 2 512 1k' -c 'read -P 1 2M 3M'
    old volume delete clone; old volume snapshot delete data@one; old volume delete data
"#;

const FILES: &str = r#"
    old fs create pooled --pool default; old fs create bucket
    head -c 5M /dev/urandom >large
    for name in pooled bucket; do
        mount_new $name; mount_old $name
        for from in old new; do
            mkdir $from/$from; old fs quota $name /$from --size 16Mi
            cp large $from/$from/large; echo $from >$from/$from/small
            setfacl -m u:daemon:r $from/$from/small; flock $from/$from/small true
        done
        for at in old new; do for from in old new; do
            cmp large $at/$from/large; grep -qx $from $at/$from/small
            getfacl $at/$from/small | grep -q daemon
        done; done
        rm -r old/new new/old; umount_old; $CURVE fs umount new
        $CURVE fs check $name
    done
    $CURVE fs create newest
    old fs trash set pooled --on-delete
    mount_old pooled; echo kept >old/file; rm old/file
    old fs trash restore pooled /file; grep -qx kept old/file; umount_old
    mount_old newest; echo small >old/file; umount_old
    for name in pooled bucket; do old fs delete $name; done
"#;

#[test]
fn a_client_of_the_latest_release_uses_what_it_creates() -> Result<()> {
    let old = LATEST.build(&Paths::from_env()?, &mut Step::quiet())?.programs.join("curve");
    let directory = Directory::create("old-client")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let variables = format!("OLD={}\n", old.display());
    for script in [VOLUMES, FILES] {
        directory.bash(&[&variables, PRELUDE, script].concat())?;
    }
    playground.wait_healthy()?;
    playground.stop()
}
