//! Checks the guarantees of docs/consistency.md on two mounts of one file system, which may be on
//! different nodes.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::fcntl::{AT_FDCWD, AtFlags, Flock, FlockArg};
use nix::libc;
use nix::unistd::linkat;

use crate::length::short_or_long;
use crate::playground::run;
use crate::random::noise;

const BLOCK: u64 = 4 << 20;
/// Files that one mount creates in a row.
const MANY: usize = 100;

/// Runs all checks in a new directory `sharing` of the mounts `here` and `there`, and leaves less
/// than 48 MiB in it. Calls `kill_metaserver` with 0, 1 and 2 during the run.
pub fn check(here: &Path, there: &Path, kill_metaserver: impl Fn(u32) -> Result<()>) -> Result<()> {
    let [here, there] = &[here, there].map(|at| at.join("sharing"));
    fs::create_dir(here)?;
    names(here, there).context("names")?;
    made_alone(here, there).context("directory delegation")?;
    attributes(here, there, kill_metaserver).context("attributes")?;
    permitted(here, there).context("ACLs")?;
    contents(here, there).context("contents")?;
    appended(here, there).context("concurrent appends")?;
    waited(here, there).context("waited")?;
    counted(here, there).context("counter under a lock")?;
    holes(here, there).context("holes")?;
    removed(here, there).context("removed")?;
    unnamed(here, there).context("unnamed")
}

/// A create, rename or unlink is visible in the other mount at once, whatever that mount has
/// cached.
fn names(here: &Path, there: &Path) -> Result<()> {
    for number in 0..short_or_long(10, 50) {
        let (changes, sees) = if number % 2 == 0 { (here, there) } else { (there, here) };
        let [old, new] = ["old", "new"].map(|name| (changes.join(name), sees.join(name)));
        ensure!(!old.1.exists() && !new.1.exists());
        File::create_new(&old.0)?;
        ensure!(old.1.exists() && !new.1.exists());
        fs::rename(&old.0, &new.0)?;
        ensure!(!old.1.exists() && new.1.exists());
        fs::remove_file(&new.0)?;
        ensure!(fs::read_dir(sees)?.next().is_none());
    }
    Ok(())
}

/// Another mount sees all files created under a directory delegation, and can create files there
/// too.
fn made_alone(here: &Path, there: &Path) -> Result<()> {
    let [one, other] = [here, there].map(|at| at.join("many"));
    fs::create_dir(&one)?;
    fs::set_permissions(&one, Permissions::from_mode(0o2775))?;
    let mut expected = 0;
    for round in 0..short_or_long(3, 10) {
        for number in 0..MANY {
            let [new, name] = ["new", ""].map(|kind| one.join(format!("{kind}{round} {number}")));
            File::create_new(&new)?;
            fs::rename(&new, &name)?;
        }
        fs::create_dir_all(one.join("directory/below"))?;
        symlink("nowhere", one.join("directory/link"))?;
        fs::remove_dir_all(one.join("directory"))?;
        File::create_new(other.join(format!("{round} other")))?;
        expected += MANY + 1;
        let count = |at: &Path| Ok::<_, std::io::Error>(fs::read_dir(at)?.count());
        ensure!(count(&other)? == expected && count(&one)? == expected);
    }
    // Mounts on one machine share a clock, so the attributes must equal the metaserver's.
    let told = |at: &Path| -> Result<_> {
        let found = fs::metadata(at)?;
        let times = [found.mtime_nsec(), found.ctime_nsec(), found.mtime(), found.ctime()];
        Ok((found.ino(), found.mode(), found.gid(), found.nlink(), found.size(), times))
    };
    for name in ["2 0", "2 99", "2 other", ""] {
        let (here, there) = (told(&one.join(name))?, told(&other.join(name))?);
        ensure!(here == there, "{name:?}: {here:?} and {there:?}");
    }
    [&one, &other]
        .into_iter()
        .cycle()
        .zip(fs::read_dir(&one)?)
        .try_for_each(|(at, entry)| fs::remove_file(at.join(entry?.file_name())))?;
    Ok(fs::remove_dir(&other)?)
}

/// No mount returns a stale attribute once a change has completed or has been observed, even while
/// metaservers are killed.
fn attributes(
    here: &Path,
    there: &Path,
    kill_metaserver: impl Fn(u32) -> Result<()>,
) -> Result<()> {
    let (changes_per_kill, looks_min) = short_or_long((30, 300), (100, 1000));
    let changes = 3 * changes_per_kill;
    let (shown, has_failed) = (AtomicU32::new(0), AtomicBool::new(false));
    // Changes continue until every reader has made enough `stat` calls, however slow it is.
    let watch = &|at: &Path| -> Result<()> {
        let (path, mut looks, mut owner) = (at.join("owned"), 0, 0);
        while (looks < looks_min || owner < changes) && !has_failed.load(Ordering::SeqCst) {
            let before = shown.load(Ordering::SeqCst);
            owner = fs::metadata(&path)?.uid();
            ensure!(owner >= before, "stale owner {owner} after {before} was seen");
            shown.fetch_max(owner, Ordering::SeqCst);
            looks += 1;
        }
        Ok(())
    };
    let file = File::create(here.join("owned"))?;
    // Changes the owner, not the size: Linux reports the old size in the same mount until the
    // truncating call resumes.
    let change = |owner: u32| -> Result<()> {
        if owner < changes && owner % changes_per_kill == changes_per_kill / 2 {
            kill_metaserver(owner / changes_per_kill)?;
        }
        fchown(&file, Some(owner), None)?;
        shown.fetch_max(owner, Ordering::SeqCst);
        Ok(())
    };
    thread::scope(|scope| {
        let watching = [here, there, there].map(|at| scope.spawn(move || watch(at)));
        let is_watched = |_: &u32| watching.iter().any(|one| !one.is_finished());
        let changed = (1..).take_while(is_watched).try_for_each(change);
        has_failed.store(changed.is_err(), Ordering::SeqCst);
        watching.into_iter().try_for_each(|one| one.join().expect("no panic")).and(changed)
    })?;
    drop(file);
    fs::remove_file(there.join("owned"))?;
    Ok(())
}

/// Both mounts enforce the same ACLs, and new files inherit their directory's default ACL.
fn permitted(here: &Path, there: &Path) -> Result<()> {
    let [secret, team, made] = ["secret", "team", "team/made"].map(|name| here.join(name));
    let may_read = |user: u32| -> Result<[bool; 2]> {
        let ids = [format!("--reuid={user}"), format!("--regid={user}")];
        // Changes directory before dropping privileges: only root can reach a pod's mount from the
        // host.
        let read = |at: &Path| {
            let cat = ["--clear-groups", "cat", "secret"];
            Command::new("setpriv").current_dir(at).args(&ids).args(cat).output()
        };
        Ok([read(here)?.status.success(), read(there)?.status.success()])
    };
    fs::write(&secret, "for user 4001")?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    run("setfacl", &["-m", "u:4001:r", &secret.to_string_lossy()])?;
    ensure!(may_read(4001)? == [true; 2] && may_read(4002)? == [false; 2]);
    // The group bits of the mode are the ACL mask.
    fs::set_permissions(there.join("secret"), Permissions::from_mode(0o600))?;
    ensure!(may_read(4001)? == [false; 2]);

    fs::create_dir(&team)?;
    let default = "u::rwx,u:4001:rw,g::rx,m::rwx,o::r";
    run("setfacl", &["-d", "-m", default, &team.to_string_lossy()])?;
    // A default ACL overrides the umask.
    run("sh", &["-c", "umask 077; : > \"$0\"", &made.to_string_lossy()])?;
    for at in [here, there] {
        let path = at.join("team/made");
        let found = run("getfacl", &["-cnpE", &path.to_string_lossy()])?;
        let expected = "user::rw-\nuser:4001:rw-\ngroup::r-x\nmask::rw-\nother::r--";
        ensure!(found.trim() == expected, "{found}");
    }
    Ok(())
}

/// Close-to-open consistency of data and timestamps.
fn contents(here: &Path, there: &Path) -> Result<()> {
    let mut file = File::create(here.join("when"))?;
    file.write_all(b"then")?;
    let shown = file.metadata()?;
    thread::sleep(Duration::from_millis(10));
    drop(file);
    for at in [here, there] {
        let found = fs::metadata(at.join("when"))?;
        let times =
            [&shown, &found].map(|m| (m.mtime(), m.mtime_nsec(), m.ctime(), m.ctime_nsec()));
        ensure!(times[0] == times[1], "changed by closing: {times:?}");
    }
    // Longer than a block, and unaligned.
    let long = noise(9_000_001)?;
    fs::create_dir_all(here.join("a/b"))?;
    fs::write(here.join("a/b/long"), &long)?;
    ensure!(fs::read(there.join("a/b/long"))? == long);
    fs::rename(there.join("a/b/long"), there.join("a/renamed"))?;
    let file = OpenOptions::new().write(true).open(here.join("a/renamed"))?;
    file.write_all_at(b"over the edge of a block", BLOCK - 4)?;
    file.set_len(5_000_000)?;
    drop(file);
    let mut expected = long[..5_000_000].to_vec();
    expected[BLOCK as usize - 4..][..24].copy_from_slice(b"over the edge of a block");
    ensure!(fs::read(there.join("a/renamed"))? == expected);
    ensure!(fs::remove_dir(there.join("a")).is_err(), "removed a non-empty directory");
    // Each write splits an extent, which yields more extents than a 4 MiB range of a file may have.
    let table = File::create(here.join("table"))?;
    let mut expected = vec![0; BLOCK as usize];
    table.write_all_at(&expected, 0)?;
    table.sync_all()?;
    const ROWS: u64 = 2100;
    for row in 0..ROWS {
        table.write_all_at(b"x", row * 1024 + 1)?;
        expected[row as usize * 1024 + 1] = b'x';
    }
    table.sync_all()?;
    ensure!(fs::read(there.join("table"))? == expected, "the table has other rows");
    Ok(())
}

/// Concurrent appends are neither lost nor torn.
fn appended(here: &Path, there: &Path) -> Result<()> {
    let (lines, long_lines): (usize, usize) = short_or_long((40, 2), (200, 4));
    let long = |line: &str| line[..1].repeat(999_999);
    let append = |at: &Path, line: &'static str| -> std::io::Result<()> {
        let mut file = OpenOptions::new().append(true).create(true).open(at.join("log"))?;
        for number in 0..lines {
            file.write_all(format!("{line}\n").as_bytes())?;
            if number % (lines / long_lines) == 0 {
                file.write_all(format!("{}\n", long(line)).as_bytes())?;
            }
            if number % 10 == 0 {
                file.sync_data()?;
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| append(there, "theirs"));
        append(here, "ours").and(theirs.join().expect("no panic"))
    })?;
    let text = fs::read_to_string(here.join("log"))?;
    for line in ["ours", "theirs"] {
        let count = |line: &str| text.lines().filter(|found| *found == line).count();
        let counts = (count(line), count(&long(line)));
        ensure!(counts == (lines, long_lines), "{counts:?} of {line}");
    }
    ensure!(text.lines().count() == 2 * (lines + long_lines));
    Ok(())
}

/// A blocking `flock` waits for a lock held through the other mount.
fn waited(here: &Path, there: &Path) -> Result<()> {
    let open = |at: &Path| File::create(at.join("waited"));
    // The two upgrades would deadlock if they kept their shared locks.
    let shared =
        [lock(open(here)?, FlockArg::LockShared)?, lock(open(there)?, FlockArg::LockShared)?];
    thread::scope(|scope| {
        let alone = |held: Flock<File>| held.relock(FlockArg::LockExclusive);
        let waiting = shared.map(|held| scope.spawn(move || alone(held)));
        waiting.into_iter().try_for_each(|waiting| waiting.join().expect("no panic"))
    })?;
    let held = lock(open(here)?, FlockArg::LockExclusive)?;
    ensure!(lock(open(there)?, FlockArg::LockExclusiveNonblock).is_err(), "lock granted twice");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| lock(open(there)?, FlockArg::LockExclusive).map(drop));
        thread::sleep(Duration::from_millis(200));
        ensure!(!waiting.is_finished());
        drop(held);
        Ok(waiting.join().expect("no panic")?)
    })
}

/// A read under a lock sees all earlier writes under that lock, even through a descriptor that was
/// already open.
fn counted(here: &Path, there: &Path) -> Result<()> {
    let times: u32 = short_or_long(10, 50);
    fs::write(here.join("count"), "0")?;
    let count = |at: &Path| -> Result<()> {
        let mut file = OpenOptions::new().read(true).write(true).open(at.join("count"))?;
        for _ in 0..times {
            let locked = lock(file, FlockArg::LockExclusive)?;
            let mut text = String::new();
            (&*locked).seek(SeekFrom::Start(0))?;
            (&*locked).read_to_string(&mut text)?;
            locked.write_all_at((text.parse::<u32>()? + 1).to_string().as_bytes(), 0)?;
            file = locked.unlock().map_err(|(_, errno)| errno)?;
        }
        Ok(())
    };
    let counts = [here, there, here, there];
    thread::scope(|scope| {
        let count = &count;
        let counting = counts.map(|at| scope.spawn(move || count(at)));
        counting.into_iter().try_for_each(|counting| counting.join().expect("no panic"))
    })?;
    let counted = fs::read_to_string(there.join("count"))?;
    ensure!(counted == (times * counts.len() as u32).to_string(), "{counted}");
    Ok(())
}

/// `flock`.
fn lock(file: File, how: FlockArg) -> std::io::Result<Flock<File>> {
    Flock::lock(file, how).map_err(|(_, errno)| errno.into())
}

fn holes(here: &Path, there: &Path) -> Result<()> {
    let data = 2 * BLOCK + 100;
    let file = File::create(here.join("sparse"))?;
    file.write_all_at(&[1; 100], data)?;
    file.set_len(5 * BLOCK)?;
    drop(file);
    let mut file = File::open(there.join("sparse"))?;
    let seek = |whence, from: u64| nix::unistd::lseek(&file, from as i64, whence);
    ensure!(seek(nix::unistd::Whence::SeekData, 0)? == data as i64);
    ensure!(seek(nix::unistd::Whence::SeekHole, data)? == data as i64 + 100);
    let mut found = Vec::new();
    file.seek(SeekFrom::Start(0))?;
    file.read_to_end(&mut found)?;
    let mut expected = vec![0; 5 * BLOCK as usize];
    expected[data as usize..][..100].fill(1);
    ensure!(found == expected, "the holes do not read as zeroes");
    Ok(())
}

/// An open file stays usable after its last name is unlinked.
fn removed(here: &Path, there: &Path) -> Result<()> {
    fs::write(here.join("removed"), "still here")?;
    let mut file = File::open(here.join("removed"))?;
    fs::remove_file(there.join("removed"))?;
    ensure!(!here.join("removed").exists() && file.metadata()?.nlink() == 0);
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    ensure!(text == "still here");
    Ok(())
}

/// An `O_TMPFILE` file has its complete contents as soon as it is linked.
fn unnamed(here: &Path, there: &Path) -> Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options.write(true).custom_flags(libc::O_TMPFILE).open(here)?;
    file.write_all(b"whole")?;
    let descriptor = format!("/proc/self/fd/{}", file.as_raw_fd());
    let named = here.join("named");
    linkat(AT_FDCWD, &*descriptor, AT_FDCWD, &named, AtFlags::AT_SYMLINK_FOLLOW)?;
    ensure!(fs::read(there.join("named"))? == b"whole" && fs::metadata(&named)?.nlink() == 1);
    Ok(())
}
