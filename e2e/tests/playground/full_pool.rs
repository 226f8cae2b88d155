//! Kernel devices in a full pool and in an outage: their IO waits, and then continues.

use anyhow::Result;
use curve_e2e::length::short_or_long;
use curve_e2e::playground::{Directory, Playground};

/// `mounted NAME SIZE MKFS…` mounts a new volume at NAME. Whatever happens, no IO stays waiting.
const VOLUMES: &str = r#"
    agent="--state-dir $PWD/agent"; volumes=
    trap 'set +e; for name in $volumes; do
        $CURVE volume detach $name --force $agent; umount -l $name
      done; wait; for name in $volumes; do $CURVE volume detach $name $agent; done' EXIT
    mounted() {
      $CURVE volume create $1 --size $2; volumes="$volumes $1"
      device=$($CURVE volume attach $1 $agent); "${@:3}" $device; mkdir $1; mount $device $1
    }
    waits() { grep 'wait.* for space' agent/agent.log | tail -1 | grep -q 'the pool is full'; }
    fill() {
      for i in $(seq $2); do
        dd if=/dev/urandom of=$1/$i bs=1M count=20 oflag=direct conv=fsync status=none
      done
    }
"#;
const EXT4: &str = "mkfs.ext4 -q -b 4096 -E nodiscard,assume_storage_prezeroed=1";
const XFS: &str = "mkfs.xfs -q -K -s size=4096";

fn run(name: &str, device_size: &str, script: &str) -> Result<()> {
    let directory = Directory::create(name)?;
    let playground = Playground::start(&directory, &["--device-size", device_size, "--mds", "1"])?;
    playground.curve(&["pool", "set-overcommit", "default", "2000"])?;
    directory.bash(&[VOLUMES, script].concat())?;
    playground.stop()
}

#[test]
fn ext4_and_xfs_delete_and_trim_in_a_full_pool_and_their_writers_continue() -> Result<()> {
    let script = format!(
        r#"mounted a 512Mi {EXT4}; mounted b 512Mi {XFS}
        fill a 2; fill b 2; mkdir a/new b/new
        fill a/new 3 & first=$!; fill b/new 3 & second=$!
        soon waits
        soon holds 'any(.messages[]; contains("is full:"))' status
        soon holds '.rates.stall == "space"' status
        for at in a b; do
          timeout $DEADLINE dd if=/dev/urandom of=$at/1 bs=1M count=2 oflag=direct conv=notrunc,fsync
          date >$at/line; timeout $DEADLINE sync $at/line
        done
        kill -0 $first || kill -0 $second
        for at in a b; do rm $at/[12]; sync $at; done
        fstrim a; fstrim b; wait $first; wait $second
        for at in a b; do
          device=$(findmnt -no SOURCE $at); umount $at
          if [ $at = a ]; then e2fsck -fn $device; else xfs_repair -n $device; fi
          $CURVE volume detach $at $agent
        done"#
    );
    run("full-block", "256Mi", &script)
}

/// The writer holds the inode lock that `rm` needs.
fn remove_the_file_of_a_waiting_writer(name: &str, mkfs: &str) -> Result<()> {
    let stall_secs = short_or_long(5, 400);
    let script = format!(
        r#"mounted big 1Gi {mkfs}; fill big 22 & writer=$!
        until waits; do kill -0 $writer; sleep 1; done; sleep {stall_secs}
        timeout -s KILL $DEADLINE sh -ec 'rm big/[0-9]*; sync -f big; fstrim big'
        wait $writer; umount big; $CURVE volume detach big $agent"#
    );
    run(name, "512Mi", &script)
}

#[test]
#[ignore = "long: waits for a write to become overdue"]
fn ext4_removes_the_file_of_a_waiting_writer() -> Result<()> {
    remove_the_file_of_a_waiting_writer("full-ext4", EXT4)
}

#[test]
#[ignore = "long: waits for a write to become overdue"]
fn xfs_removes_the_file_of_a_waiting_writer() -> Result<()> {
    remove_the_file_of_a_waiting_writer("full-xfs", XFS)
}

#[test]
#[ignore = "long: waits through an outage"]
fn io_waits_through_an_outage_unless_it_has_a_deadline_or_is_detached_by_force() -> Result<()> {
    let directory = Directory::create("block-outage")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(
        r#"for name in waits forced late; do $CURVE volume create $name --size 16Mi; done
        attach() { $CURVE volume attach "$@" --state-dir $PWD/agent >$1; }
        attach waits; attach forced; attach late --io-deadline 2s"#,
    )?;
    let functions = r#"
        write() { dd if=/dev/zero of=$(<$1) bs=4k count=1 oflag=direct; }
        detach() { $CURVE volume detach "$@" --state-dir $PWD/agent; }
    "#;
    let frozen =
        [playground.freeze_child("chunkserver-0")?, playground.freeze_child("chunkserver-1")?];
    let outage_secs = short_or_long(1, 660);
    let during = directory.bash(&format!(
        r#"{functions}
        (write waits && touch written) &>/dev/null &
        (write forced || touch failed) &>/dev/null &
        refused 'Input/output error' write late; refused 'writes to it had failed' detach late
        sleep {outage_secs}; refused 'is in use' detach forced
        refused 'writes to it had failed' detach forced --force; soon test -e failed"#
    ));
    drop(frozen);
    let after = directory.bash(&format!("{functions} soon test -e written; detach waits"));
    during.and(after)?;
    playground.stop()
}
