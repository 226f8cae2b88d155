//! A metaserver whose records disk fills up.

use std::path::PathBuf;

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

const SCRIPT: &str = r#"
    $CURVE fs create files; mkdir m
    $CURVE fs mount files m --background --log-file mount.log; trap '$CURVE fs umount m' EXIT
    echo kept >m/old; mkdir m/many
    fill='
import os, sys
for number in range(2000):
    with open(f"m/{sys.argv[1]}/{number}", "w") as file:
        os.setxattr(file.fileno(), "user.note", os.urandom(60000))
'
    for claim in runaway other; do mkdir m/$claim; $CURVE fs quota files /$claim --size 1Ti; done
    refused 'No space left on device' python3 -c "$fill" runaway
    touch m/other/{1..100}; holds 'all(.devices[].records.fill; . != "full")' status
    refused 'No space left on device' python3 -c "$fill" many
    soon holds '.health == "error" and any(.messages[]; test("records disk .* is full"))' status
    refused 'No space left on device' mkdir m/new
    grep -q kept m/old
    rm -r m/many m/runaway
    is_freed() { holds '.health == "ok" and all(.devices[].records.stored; . < 10000000)' status; }
    soon is_freed
    soon mkdir m/new
    $CURVE fs check files
"#;

struct Tmpfs(PathBuf);

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
#[ignore = "after a leader change, removed files are kept for up to three minutes"]
fn full_metaservers_refuse_new_files_until_some_are_removed() -> Result<()> {
    let directory = Directory::create("records-full")?;
    let mut disks = Vec::new();
    for number in 0..3 {
        let at = directory.path.join(format!("playground/metaserver-{number}/records"));
        std::fs::create_dir_all(&at)?;
        mount(Some("records"), &at, Some("tmpfs"), MsFlags::empty(), Some("size=48m"))?;
        disks.push(Tmpfs(at));
    }
    let playground = Playground::start_with_files(&directory)?;
    let pids = playground.pids()?;
    directory.bash(SCRIPT)?;
    anyhow::ensure!(playground.pids()? == pids, "a server has restarted");
    playground.stop()
}
