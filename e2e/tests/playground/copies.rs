//! The table of `docs/copies.md`: each kind of copy has what it says, and lacks what it denies.

use anyhow::{Context, Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};

const PAGE: &str = include_str!("../../../docs/copies.md");

/// The start of a row, and a command that prints that property. It runs in the directory `$AT` of
/// the file system `$FS`.
const PROBES: [(&str, &str); 16] = [
    ("Data and holes", "cksum sparse d/file; stat -c %b sparse"),
    ("Hard links", "stat -c '%n %F %h %t:%T' d/{file,link,null,fifo,socket}; readlink d/symlink"),
    ("Owners", "stat -c '%u %g %a' . d d/file; getfacl -n d d/file; xattrs . d d/file"),
    ("Access and", "stat -c '%x %y' unread"),
    ("Modification times", "stat -c %y d"),
    ("Birth times", "stat -c %w d/file"),
    ("Change times", "stat -c %z unread"),
    ("Inode numbers", "stat -c %i d/file"),
    ("`chattr`", "lsattr -d . fixed"),
    ("Quotas", "for at in . q q/inner; do json '[.bytes_max, .files_max]' quota $FS $AT/$at; done"),
    ("Files in the trash", "cat .curve-trash/*/removed"),
    ("Snapshots", "json '.snapshots[].name' snapshot list $FS | grep -x v1"),
    ("Trash settings", "json . trash set $FS; $CURVE fs metadata-copies $FS | grep -o 6h"),
    ("Lifecycle rules", "json '.rules[].name' lifecycle $FS"),
    ("Tenant", "json '.[0].tenant' show $FS"),
    ("Shared cache", "json .size cache show $FS"),
];

const FUNCTIONS: &str = r#"
    json() { $CURVE fs "${@:2}" -o json | jq -rc "$1"; }
    xattrs() { python3 -c 'import os, sys; print([os.getxattr(it, "user.k") for it in sys.argv[1:]])' $@; }
    setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" $CURVE_CONFIG; }
    export AWS_ACCESS_KEY_ID=$(setting access_key) AWS_SECRET_ACCESS_KEY=$(setting secret_key)
    S3="--bucket $(setting name) --endpoint $(setting endpoint)"
"#;

const FILL: &str = r#"
    $CURVE fs lifecycle data --rule old --path /none --after 30d --action expire
    $CURVE fs metadata-copies data --every 6h; $CURVE fs cache set data --size 16Mi
    $CURVE tenant create team; $CURVE tenant assign team --file-system data
    cd data
    for at in t t/q t/q/inner; do mkdir $at; $CURVE fs quota data /$at --size ${#at}0Mi --files ${#at}00; done
    cd t; mkdir d; echo data | tee d/file q/inner/file fixed removed unread; rm removed
    truncate -s 5M sparse; head -c 100K /dev/urandom >>sparse; touch -d 2020-02-02 unread
    ln d/{file,link}; ln -s file d/symlink; mkfifo d/fifo; mknod d/null c 1 3
    python3 -c 'import os, socket; socket.socket(socket.AF_UNIX).bind("d/socket")
for it in ".", "d", "d/file": os.setxattr(it, "user.k", it.encode())'
    chown 7:8 d d/file; chmod 2750 d d/file; setfacl -m u:9:r d/file; setfacl -m d:u:9:r d
    chattr +i fixed; chattr +a .
"#;

const COPY: &str = r#"
    $CURVE fs snapshot create data@v1 /t
    $CURVE backup create data/t $S3
    $CURVE backup restore data/t other/t $S3 2>&1 | grep 'has no trash'
    $CURVE fs metadata-copies data --now
    $CURVE fs restore restored --from data 2>&1 | grep 'has no snapshots'
"#;

/// The start of a row, and that property in the output of `curve volume show`.
const VOLUME_PROBES: [(&str, &str); 8] = [
    ("Size", "/size"),
    ("Pool", "/pool"),
    ("Host of", "/local/host"),
    ("Stripe unit", "/stripe_unit"),
    ("Rate limits", "/limits"),
    ("Data encryption", "/encrypted"),
    ("Owning tenant", "/tenant"),
    ("Other snapshots", "/snapshots"),
];

const CREATE_VOLUMES: &str = r#"
    $CURVE pool create local --replicas 1 --allow-single-replica; $CURVE volume create target --size 16Mi
    $CURVE volume create disk --size 8Mi --pool local --host host-2 --stripe-unit 64Ki --iops 500 --encrypted --tenant team
    $CURVE volume snapshot create disk@v1
"#;

/// The volume changes after its snapshot.
const CHANGE_VOLUME: &str =
    "$CURVE volume set-qos disk --iops 900; $CURVE volume resize disk --size 12Mi";

const COPY_VOLUME: &str = r#"
    $CURVE volume create clone --from disk@v1; $CURVE volume rollback disk@v1; $CURVE volume backup disk@v1 $S3
    $CURVE volume restore disk --name restored $S3
    $CURVE volume restore disk --name target --overwrite --decrypt $S3 2>&1 | grep 'keeps its own rate limits'
"#;

fn check_volumes(bash: impl Fn(&str) -> Result<String>) -> Result<()> {
    let show = |name: &str| -> Result<serde_json::Value> {
        Ok(serde_json::from_str(&bash(&format!("$CURVE volume show {name} -o json"))?)?)
    };
    bash(CREATE_VOLUMES)?;
    let original = show("disk")?;
    bash(CHANGE_VOLUME)?;
    let columns = [
        ("clone", None),
        ("disk", Some(show("disk")?)),
        ("restored", None),
        ("target", Some(show("target")?)),
    ];
    bash(COPY_VOLUME)?;
    for ((name, before), column) in columns.into_iter().zip(1..) {
        let copy = show(name)?;
        for (row, at) in VOLUME_PROBES {
            let line = PAGE.lines().find(|line| line.starts_with(&format!("| {row}")));
            let cell = line.and_then(|line| line.split('|').nth(column + 1)).context(row)?.trim();
            let is_right = match cell.split(',').next() {
                Some("Yes") => copy.pointer(at) == original.pointer(at),
                Some("No") => copy.pointer(at) != original.pointer(at),
                _ => before.as_ref().is_some_and(|own| copy.pointer(at) == own.pointer(at)),
            };
            ensure!(is_right, "{row}, column {column}, says {cell}: {original} became {copy}");
        }
    }
    Ok(())
}

/// What each probe prints for a directory of a file system, which is mounted at `local`.
fn probe(directory: &Directory, local: &str, file_system: &str, at: &str) -> Result<Vec<String>> {
    let run = |(_, probe)| format!("echo @@; ({probe}) 2>/dev/null || echo failed\n");
    let probes = PROBES.map(run).concat();
    let script = format!("{FUNCTIONS} cd {local}; FS={file_system} AT={at}\n{probes}");
    Ok(directory.bash(&script)?.split("@@").skip(1).map(str::to_owned).collect())
}

fn check_column(column: usize, original: &[String], copy: &[String]) -> Result<()> {
    ensure!(copy.len() == PROBES.len(), "{copy:?}");
    for (((row, _), original), copy) in PROBES.iter().zip(original).zip(copy) {
        let line = PAGE.lines().find(|line| line.starts_with(&format!("| {row}")));
        let cell = line.and_then(|line| line.split('|').nth(column + 1)).context(*row)?.trim();
        let is_right = match cell.split(',').next() {
            Some("Yes") => copy == original,
            Some("No") => copy != original,
            _ => true,
        };
        ensure!(is_right, "{row}, column {column}, says {cell}: {original:?} became {copy:?}");
    }
    Ok(())
}

#[test]
fn each_copy_brings_back_what_the_table_says() -> Result<()> {
    let directory = Directory::create("copies")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let bash = |script: &str| directory.bash(&[FUNCTIONS, script].concat());
    let mount = |name: &str| Mount::new(&playground, name, directory.path.join(name));
    bash("for name in data other; do $CURVE fs create $name; done")?;
    bash("$CURVE fs trash set data --retention 3d --on-delete")?;
    let mut mounts = vec![mount("data")?, mount("other")?];
    bash(FILL)?;
    bash(COPY)?;
    mounts.extend([mount("data@v1")?, mount("restored")?]);
    let original = probe(&directory, "data/t", "data", "/t")?;
    ensure!(!original.iter().any(|it| it.contains("failed")), "{original:?}");
    check_column(1, &original, &probe(&directory, "data@v1", "data", "/t")?)?;
    check_column(3, &original, &probe(&directory, "other/t", "other", "/t")?)?;
    check_column(4, &original, &probe(&directory, "restored/t", "restored", "/t")?)?;

    bash(
        "chattr -a data/t; chattr -i data/t/fixed; rm -r data/t; $CURVE fs trash restore data /t",
    )?;
    check_column(5, &original, &probe(&directory, "data/t", "data", "/t")?)?;
    // The snapshot keeps the limits of quotas that are gone.
    bash(
        "rm -r data/t; rm -r data/.curve-trash; $CURVE fs clone data@v1 /c 2>&1 | grep 'no trash'",
    )?;
    check_column(2, &original, &probe(&directory, "data/c", "data", "/c")?)?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    check_volumes(bash)?;
    playground.stop()
}
