//! The parts of the data fixture that need feature level 1: a tenant, a trash, lifecycle rules, a
//! shared cache, file flags, and a backup series.

use std::fs;

use anyhow::Result;
use curve_e2e::facts::Facts;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::{KEYS, S3Server};

use super::contents::{ask, select, volume_sum};
use super::fixture::{pattern, qemu_io};

/// Has both a pool and a bucket.
pub const FILE_SYSTEM: &str = "tiered";
const BUCKET: &str = "backups";
const S3_ADDRESS: &str = "127.0.0.1:19000";

/// The retention keeps the trash for as long as the fixture will be in use.
const POLICIES: &str = r#"
    mkdir mount/{first,second}
    for quota in first second; do $CURVE fs quota tiered /$quota --size 32Mi; done
    mkdir mount/second/tree
    $CURVE fs trash set tiered --retention 36500d --on-delete
    cp pattern mount/first/moved; touch -d 2020-01-01 mount/first/moved
    $CURVE fs lifecycle tiered --rule cold --path /first/moved --after 30d --action move --run
    cp pattern mount/second/tree/large; echo inline >mount/second/tree/small; rm -r mount/second/tree
    echo fixed >mount/second/immutable; chattr +i mount/second/immutable
    echo grows >mount/second/append-only; chattr +a mount/second/append-only
    $CURVE fs cache set archive --pool default --size 16Mi
    $CURVE fs cache warm archive /first/large --pin --job pinned
"#;

/// Serves the directory `buckets`, and returns a script that defines `s3 ARGS…`: the CLI with the
/// flags for `bucket`.
pub fn serve_backups(directory: &Directory, bucket: &str) -> Result<(S3Server, String)> {
    let server = S3Server::start(&directory.path, S3_ADDRESS, KEYS)?;
    fs::create_dir_all(directory.path.join("buckets").join(bucket))?;
    let [access, secret] = KEYS;
    let prelude = format!(
        "export AWS_ACCESS_KEY_ID='{access}' AWS_SECRET_ACCESS_KEY='{secret}'
        s3() {{ $CURVE \"$@\" --bucket {bucket} --endpoint {}; }}\n",
        server.endpoint()
    );
    Ok((server, prelude))
}

pub fn write(playground: &Playground, directory: &Directory) -> Result<()> {
    directory.bash(
        "$CURVE tenant create team --namespaces lab,prod --size 1Gi --volumes 7 --iops 9000
        $CURVE volume create owned --size 12Mi --tenant team
        $CURVE fs create tiered --pool default --tenant team; $CURVE fs add-bucket tiered",
    )?;
    fs::write(directory.path.join("pattern"), pattern(FILE_SYSTEM, 300_000))?;
    let mount = Mount::new(playground, FILE_SYSTEM, directory.path.join("mount"))?;
    directory.bash(POLICIES)?;
    mount.unmount()?;

    let (_server, prelude) = serve_backups(directory, BUCKET)?;
    for changes in [["write -P 1 0 5M", "write -P 2 9M 4k"], ["write -P 3 4k 8k", "discard 2M 1M"]]
    {
        qemu_io(playground, directory, "owned", &changes)?;
        directory.bash(&format!("{prelude} s3 volume backup owned"))?;
    }
    Ok(())
}

pub fn describe(playground: &Playground, directory: &Directory, facts: &mut Facts) -> Result<()> {
    for (command, keys) in [
        ("tenant show team", "name namespaces quota/bytes quota/volumes limits/iops"),
        ("volume show owned", "tenant"),
        ("fs show tiered", "0/tenant 0/format"),
        ("fs trash set tiered", "retention_secs on_delete"),
        ("fs lifecycle tiered", "rules/0/name rules/0/path rules/0/after_secs rules/0/action"),
        ("fs trash list tiered", "0/path 0/deleted 1/path 1/deleted"),
        ("fs du tiered /first", "0/bytes 0/pool_bytes 0/bucket_bytes"),
        ("fs cache show archive", "pool size warmups/0/name warmups/0/pin warmups/0/bytes"),
    ] {
        facts.add(format!("{command}: {}", select(&ask(playground, command)?, keys)));
    }
    let mount = Mount::new(playground, FILE_SYSTEM, directory.path.join("mount"))?;
    let attributes = directory.bash("cd mount/second; lsattr -l *; stat -c '%n %b %.9W' *")?;
    attributes.lines().for_each(|line| facts.add(format!("attributes {line}")));
    mount.unmount()?;

    // The pages of the shared cache are the only source while the bucket is silent.
    let mount = Mount::new(playground, "archive", directory.path.join("mount"))?;
    let bucket = playground.freeze_child("s3")?;
    let cached = directory.bash("timeout -s KILL $DEADLINE sha256sum mount/first/large")?;
    facts.add(format!("cached {}", cached.trim()));
    drop(bucket);
    mount.unmount()
}

pub fn describe_copies(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
) -> Result<()> {
    let (_server, prelude) = serve_backups(directory, BUCKET)?;
    let names = directory.bash(&format!(
        "{prelude} s3 backup list -o json | jq -r '.[] | .series + \"@\" + .name'"
    ))?;
    for name in names.lines() {
        let restore = format!("s3 backup verify {name}; s3 volume restore {name} --name restored");
        directory.bash(&format!("{prelude} {restore}"))?;
        facts.add(format!("backup {name} {}", volume_sum(playground, directory, "restored")?));
        playground.curve(&["volume", "delete", "restored"])?;
    }
    Ok(())
}

/// Restores from the release's trash, and continues its backup series.
pub fn takes_new_writes(playground: &Playground, directory: &Directory) -> Result<()> {
    fs::write(directory.path.join("pattern"), pattern(FILE_SYSTEM, 300_000))?;
    let mount = Mount::new(playground, FILE_SYSTEM, directory.path.join("mount"))?;
    directory.bash(
        "$CURVE fs trash restore tiered /second/tree
        cmp pattern mount/second/tree/large; grep -qx inline mount/second/tree/small",
    )?;
    mount.unmount()?;
    let (_server, prelude) = serve_backups(directory, BUCKET)?;
    qemu_io(playground, directory, "owned", &["write -P 4 8k 4k"])?;
    let script = "s3 volume backup owned --keep 2; s3 volume restore owned --name continued";
    directory.bash(&format!("{prelude} {script}; $CURVE fs check tiered"))?;
    let reads = ["read -P 3 4k 4k", "read -P 4 8k 4k", "read -P 0 2M 1M", "read -P 2 9M 4k"];
    qemu_io(playground, directory, "continued", &reads)
}
