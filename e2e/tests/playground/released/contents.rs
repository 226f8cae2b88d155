//! Lists all user-visible contents of a cluster: settings, volumes, snapshots and files.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use curve_e2e::facts::Facts;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, run};
use rustix::fs::{lgetxattr, llistxattr};
use serde_json::Value;

use super::fixture::{FILE_SYSTEMS, words};
use super::{level_1, level_2, level_3};

const TRASH: &str = ".curve-trash";

/// Commands that list stored objects, and the keys of each that are stored rather than measured.
const SETTINGS: [(&str, &str); 5] = [
    ("pool list", "id name replicas failure_domain device_class overcommit_percent"),
    ("disk list", "name device_id host zone device_class capacity"),
    (
        "volume list",
        "name id pool size created_unix_ms stripe_unit source_id snapshots limits/iops \
         limits/read_iops limits/write_bytes_per_second limits/burst_seconds",
    ),
    ("volume snapshot list", "name id pool size created_unix_ms volume_id ready"),
    ("fs list", "name id pool partitions created bucket/name bucket/prefix bucket/endpoint"),
];

/// The JSON output of a command.
pub fn ask(playground: &Playground, line: &str) -> Result<Value> {
    Ok(serde_json::from_str(&playground.curve(&words(&format!("{line} -o json")))?)?)
}

/// Adds the settings, volumes and files. `level` is the feature level at which they were written.
pub fn describe_cluster(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
    level: u32,
) -> Result<()> {
    let ask = |line: &str| ask(playground, line);
    facts.add(format!("cluster {}", ask("status")?["cluster_id"]));
    facts.add(format!(
        "scrub {}",
        select(&ask("scrub status")?, "schedule/cron schedule/window_secs")
    ));
    for (command, keys) in SETTINGS {
        for object in ask(command)?.as_array().context(command)? {
            facts.add(format!("{command}: {}", select(object, keys)));
            if command.starts_with("volume") {
                let name = object["name"].as_str().context("a name")?;
                facts.add(format!("volume {name} {}", volume_sum(playground, directory, name)?));
            }
        }
    }
    let mut file_systems = FILE_SYSTEMS.to_vec();
    if level >= 1 {
        level_1::describe(playground, directory, facts)?;
        file_systems.push(level_1::FILE_SYSTEM);
    }
    if level >= 2 {
        level_2::describe(playground, directory, facts)?;
    }
    if level >= 3 {
        with_room(playground, || level_3::describe(playground, directory, facts))?;
    }
    for name in file_systems {
        add_file_system(playground, directory, facts, name, &format!("file {name}:"))?;
        for path in ["/first", "/second"] {
            let quota = select(
                &ask(&format!("fs quota {name} {path}"))?,
                "bytes bytes_max files files_max",
            );
            facts.add(format!("quota {name}:{path} {quota}"));
        }
    }
    Ok(())
}

/// Restores the backups and metadata copies, adds their contents, and deletes the restored data.
pub fn describe_copies(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
    level: u32,
) -> Result<()> {
    with_room(playground, || {
        if level >= 1 {
            level_1::describe_copies(playground, directory, facts)?;
        }
        if level >= 2 {
            level_2::describe_copies(playground, directory, facts)?;
        }
        if level >= 3 {
            level_3::describe_copies(playground, directory, facts)?;
        }
        Ok(())
    })
}

/// Compares the data of some volumes and file systems with the facts of the whole fixture.
pub fn compare(
    playground: &Playground,
    directory: &Directory,
    expected: &Facts,
    volumes: &[&str],
    file_systems: &[&str],
) -> Result<()> {
    for name in volumes {
        let fact = format!("volume {name} {}", volume_sum(playground, directory, name)?);
        ensure!(expected.contains(&fact), "{fact} differs");
    }
    for name in file_systems {
        let (label, mut found) = (format!("file {name}:"), Facts::default());
        add_file_system(playground, directory, &mut found, name, &label)?;
        found.ensure_equal(&expected.only(&label))?;
    }
    Ok(())
}

/// Restores the pool's setting afterwards, because it is one of the facts.
fn with_room(playground: &Playground, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let overcommit = ask(playground, "pool list")?[0]["overcommit_percent"].to_string();
    make_room_for_files(playground)?;
    work()?;
    playground.curve(&["pool", "set-overcommit", "default", &overcommit]).map(drop)
}

/// Volumes have provisioned most of the small devices. The copysets share the rest, so whether a file
/// fits would depend on how many of them have split by then.
pub fn make_room_for_files(playground: &Playground) -> Result<()> {
    playground.curve(&["pool", "set-overcommit", "default", "300"]).map(drop)
}

pub fn select(object: &Value, keys: &str) -> String {
    let field =
        |key| format!("{key}={}", object.pointer(&format!("/{key}")).unwrap_or(&Value::Null));
    keys.split_whitespace().map(field).collect::<Vec<_>>().join(" ")
}

pub fn volume_sum(playground: &Playground, directory: &Directory, name: &str) -> Result<String> {
    let (socket, copy) = (directory.path.join("read.sock"), directory.path.join("volume.raw"));
    let mut export = playground.export_with(name, &socket, &["--read-only", "--force"])?;
    let _ = fs::remove_file(&copy);
    run(
        "nbdcopy",
        &[&format!("nbd+unix:///?socket={}", socket.display()), &copy.to_string_lossy()],
    )?;
    export.stop()?;
    sha256(&copy)
}

/// Adds all files of a file system or of its snapshot, each after `label`.
pub fn add_file_system(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
    name: &str,
    label: &str,
) -> Result<()> {
    let at = directory.path.join("mount");
    let mount = Mount::with_options(playground, name, at, &["--options", "ro"])?;
    add_tree(facts, label, &mount.at)?;
    mount.unmount()
}

fn add_tree(facts: &mut Facts, label: &str, path: &Path) -> Result<()> {
    let meta = fs::symlink_metadata(path)?;
    let mut fact = format!(
        "{label} mode={:o} owner={}:{} links={}",
        meta.mode(),
        meta.uid(),
        meta.gid(),
        meta.nlink()
    );
    // Spooled changes get their time when they are committed.
    if label.contains(":/first") || label.contains(":/second") {
        fact += &format!(" inode={} mtime={}.{:09}", meta.ino(), meta.mtime(), meta.mtime_nsec());
    }
    if meta.is_symlink() {
        fact += &format!(" target={}", fs::read_link(path)?.display());
    } else if meta.is_file() && meta.len() > 0 {
        fact += &format!(" size={} {}", meta.len(), sha256(path)?);
    }
    facts.add(fact);
    let (mut names, mut value) = ([0; 1024], [0; 1024]);
    let len = llistxattr(path, &mut names)?;
    for name in std::str::from_utf8(&names[..len])?.split_terminator('\0') {
        let len = lgetxattr(path, name, &mut value)?;
        facts.add(format!("{label} xattr {name}={}", value[..len].escape_ascii()));
    }
    if meta.is_dir() {
        let listed = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name()));
        let mut names = listed.collect::<Result<BTreeSet<_>>>()?;
        // A directory with a quota does not list its trash.
        names.extend(path.join(TRASH).exists().then(|| TRASH.into()));
        for name in names {
            add_tree(facts, &format!("{label}/{}", name.display()), &path.join(&name))?;
        }
    }
    Ok(())
}

/// OpenSSL uses the processor's SHA instructions, and is five times as fast as `sha256sum`.
fn sha256(path: &Path) -> Result<String> {
    let line = run("openssl", &["sha256", "-r", &path.to_string_lossy()])?;
    Ok(format!("sha256={}", line.split(' ').next().unwrap_or_default()))
}
