//! Holes, birth times, inode flags, set-group-ID, whiteouts, signals and `mount.curve`, as seen by
//! everyday tools.

use std::os::unix::fs::symlink;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, binary};
use curve_e2e::wait;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The scripts run beside the mounts `a` and `b`.
const HOLES: &str = r#"
truncate -s 100G a/image
head -c 3M /dev/urandom | dd of=a/image bs=1M seek=5000 conv=notrunc
[ $(stat -c %b b/image) = 6144 ]
fallocate -p -o 5001M -l 1M b/image
cp a/image a/copy
[ $(stat -c %b b/copy) = 4096 ]
touch -d 2020-01-01 a/image
[ $(stat -c %W b/image) -gt $(($(date +%s) - 600)) ]
"#;

const FLAGS: &str = r#"
refused() { for c; do sh -c "$c" 2>&1 | grep -q 'not permitted'; done; }
mkdir a/d; echo x >a/d/f; touch a/d/{1,2,3,4}
for flag in i a; do
  chattr +$flag a/d/f; lsattr b/d/f | grep -q -- -$flag-
  for d in a/d b/d; do
    refused "rm $d/f" "mv $d/f $d/g" "mv $d/1 $d/f" "ln $d/f $d/g" "chmod 0 $d/f" "echo 1<>$d/f"
  done
  refused "touch -d 2020-01-01 a/d/f" "touch -m b/d/f" "touch -a b/d/f"
  if [ $flag = a ]; then touch b/d/f; fi
  if [ $flag = i ]; then refused "echo >>b/d/f" "touch b/d/f"; else echo y >>b/d/f; fi
  chattr -$flag b/d/f; chattr +$flag a/d
  refused "touch -d 2020-01-01 a/d" "rm a/d/1" "mv b/d/1 b/1" "mv a/d a/e"
  if [ $flag = i ]; then refused "touch a/d/new"; else touch a/d/new; fi
  chattr -$flag a/d
done
[ "$(cat a/d/f)" = $'x\ny' ]
exec 3<>b/d/f 4>>b/d/f
chattr +a a/d/f; refused "env echo z >&3"
chattr -a +i a/d/f; refused "env echo z >&3" "env echo z >&4"
chattr -i a/d/f; exec 3>&- 4>&-
chattr +i a/d; refused "perl -e 'sysopen F, q(b/d), 0x410002 or die \$!'"; chattr -i a/d
chown 1000 a/d/f; refused "setpriv --reuid 1000 chattr +i a/d/f"
rm -r b/d
"#;

const SET_GROUP_ID: &str = r#"
for change in 'echo x >>a/s' 'truncate -s 9 a/s' 'fallocate -l 99 a/s'; do
  for case in 7:2666 8:666; do
    install -g 7 -m 2666 /dev/null a/s
    setpriv --reuid 1000 --regid 1000 --groups ${case%:*} sh -c "$change"
    [ $(stat -c %a b/s) = ${case#*:} ]
  done
done
"#;

const OVERLAY: &str = r#"
mkdir -p lower merged a/o/{upper,work}; echo x >lower/old
unshare -m sh -ec 'mount -t overlay -o lowerdir=lower,upperdir=a/o/upper,workdir=a/o/work o merged
  mv merged/old merged/new; [ "$(ls merged)" = new ]'
[ -c b/o/upper/old ]
"#;

const LOST_OBJECT: &str = r#"
$CURVE fs check data
yes to be lost | head -c 1M >a/lost
rm $(grep -rl 'to be lost' playground/s3)
$CURVE fs check data | grep "inode $(stat -c %i a/lost) has 1 missing"
$CURVE fs check data --metadata-only
"#;

const HELPER: &str = r#"
mkdir c; options=rw,_netdev,nofail,x-systemd.automount,config=playground/client.toml,log-file=log
./mount.curve missing c -o $options 2>&1 | grep -q missing
./mount.curve data c -o $options,fast 2>&1 | grep -q 'not a supported mount option'
./mount.curve data c -n -o $options,noatime 2>&1 | cat
trap '$(readlink mount.curve) fs umount c' EXIT
findmnt -O noatime c; cmp a/s c/s
./mount.curve data c -o remount,ro,noatime,user_id=0,allow_other; findmnt -O ro c
touch c/s 2>&1 | grep -q Read-only
touch -a -d 2020-01-01 a/s; ./mount.curve data c -o $options,remount,strictatime
until [ $(stat -c %X c/s) -gt 1600000000 ]; do cat c/s >/dev/null; [ $SECONDS -lt $DEADLINE ]; done
./mount.curve data . -o remount 2>&1 | grep -q 'nothing is mounted'
$CURVE fs umount c

mkdir cwd; generic=user,users,lazytime,sync,dirsync,allow_other,comment=x,X-mount.mkdir
(cd cwd; ../mount.curve data ../c -o $generic,config=../playground/client.toml,log-file=../log)
[ -z "$(find /proc/[0-9]*/cwd -maxdepth 0 -lname "$(realpath cwd)" 2>/dev/null)" ]
findmnt -O sync,dirsync c; mkdir c/sync; touch c/sync/{1,2,3,4,5}; rm -r c/sync
"#;

const USAGE: &str = r#"
used() { df -B1 --output=$1 b | tail -n1; }
bytes=$(used used); inodes=$(used iused)
mkdir a/q; $CURVE fs quota data /q --size 4Mi
dd if=/dev/zero of=a/q/f bs=1M count=4
[ $(($(used used) - bytes)) = $((4 << 20)) ]
[ $(($(used iused) - inodes)) = 2 ]
setfattr -n user.a -v 1 a/q/f 2>&1 | grep -q quota
truncate -s 100 a/q/f; setfattr -n user.a -v 1 a/q/f
$CURVE fs quota data /q -o json | grep -w 107
$CURVE fs du data /q -o json | grep -w 100
"#;

/// Each process locks one file and then waits for the other's. Exactly one must be refused.
const DEADLOCK: &str = r#"
lock() { timeout $DEADLINE perl -MFcntl -e '
  for $name (@ARGV) {
    open $file{$name}, ">>", $name;
    fcntl $file{$name}, F_SETLKW, $lock = pack "s x30", F_WRLCK or die "$!\n";
    mkdir "locked-$$";
    select undef, undef, undef, 0.02 until 2 == (() = glob "locked-*");
  } print "done\n"' "$@" 2>&1; }
mkdir a/x a/y
[ "$({ lock a/x/f a/y/f & lock b/y/f b/x/f; } | LC_ALL=C sort)" = $'Resource deadlock avoided\ndone' ]
"#;

#[test]
fn everyday_tools_work_as_on_a_local_file_system() -> Result<()> {
    let directory = Directory::create("posix")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    // A smaller write buffer is full sooner.
    let a =
        Mount::with_options(&playground, "data", directory.path.join("a"), &["--memory", "256Mi"])?;
    let b = Mount::new(&playground, "data", directory.path.join("b"))?;
    symlink(binary()?, directory.path.join("mount.curve"))?;
    for script in [USAGE, HOLES, FLAGS, SET_GROUP_ID, OVERLAY, HELPER, DEADLOCK] {
        directory.bash(script)?;
    }
    signals_end_waits_without_losing_data(&playground, &directory)?;
    directory.bash(LOST_OBJECT)?;
    [a, b].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

fn signals_end_waits_without_losing_data(
    playground: &Playground,
    directory: &Directory,
) -> Result<()> {
    let frozen = playground.freeze_child("s3")?;
    let programs = [
        (Signal::SIGKILL, "if=a/image of=/dev/null skip=5000 count=1 iflag=direct"),
        (Signal::SIGKILL, "if=/dev/urandom of=a/long"),
        (Signal::SIGTERM, "if=/dev/urandom of=a/closed count=1"),
        (Signal::SIGINT, "if=/dev/urandom of=a/synced count=1 conv=fsync"),
        // It only prints its progress.
        (Signal::SIGUSR1, "if=/dev/urandom of=a/patient count=1"),
    ];
    let start = |(_, args): &(_, &str)| {
        let mut dd = Command::new("env");
        dd.args(["--default-signal", "dd", "bs=1M"]).args(args.split(' '));
        dd.current_dir(&directory.path).spawn()
    };
    let mut children = programs.iter().map(start).collect::<Result<Vec<_>, _>>()?;
    for (number, child) in children.iter().enumerate() {
        // Only the first program writes nothing before it blocks.
        wait_until_blocked(child, if number == 0 { 0 } else { 1 << 20 })?;
    }
    for ((signal, _), child) in programs.iter().zip(&children) {
        kill(Pid::from_raw(child.id() as i32), *signal)?;
    }
    wait::until("all but the last program to end", || {
        let ended =
            Vec::from_iter(children.iter_mut().map(|dd| matches!(dd.try_wait(), Ok(Some(_)))));
        (ended == [true, true, true, true, false]).then_some(()).ok_or(format!("{ended:?}"))
    })?;
    drop(frozen);
    ensure!(children[4].wait()?.success());
    for name in ["closed", "synced"] {
        let read = |mount| std::fs::read(directory.path.join(mount).join(name));
        ensure!(read("a")?.len() == 1 << 20 && read("a")? == read("b")?, "{name} has lost data");
    }
    Ok(())
}

/// Waits until a program has written `bytes`, and then stays in one system call.
fn wait_until_blocked(program: &Child, bytes: u64) -> Result<()> {
    let read = |name| std::fs::read_to_string(format!("/proc/{}/{name}", program.id()));
    wait::until("a program to block", || {
        let look = || read("io").and_then(|io| Ok(io + &read("syscall")?));
        let first = look().map_err(|error| error.to_string())?;
        std::thread::sleep(Duration::from_millis(100));
        let written = first.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok());
        let is_still = !first.contains("running") && look().is_ok_and(|second| second == first);
        (written >= Some(bytes) && is_still).then_some(()).ok_or(first)
    })
}
