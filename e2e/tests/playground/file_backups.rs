//! Backups of a directory of a file system in a pool, restored into one in a bucket.

use anyhow::Result;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::{self, KEYS, S3Server};

const ADDRESS: &str = "127.0.0.1:19310";

/// `tree DIRECTORY` prints everything that a restore must keep.
const TREE: &str = r#"
    tree() (
        cd $1; export LC_ALL=C; find . -printf '%p %y %m %U %G %n %s %T@ %l\n' | sort
        find . -type f -printf '%p %b\n' -exec cksum {} + | sort; stat -c %t:%T d/null
        python3 -c 'import os
for path in ".", "d", "d/text", "d/fifo":
    print([(name, os.getxattr(path, name)) for name in sorted(os.listxattr(path))])'
    )
"#;

const BACK_UP: &str = r#"
    mkdir a/{v,plain}; $CURVE fs quota data /v --size 1Gi; mkdir a/v/{d,many,empty}
    head -c 9M /dev/urandom >a/v/d/big; ln a/v/d/big a/v/link; ln -s d/big a/v/symlink
    truncate -s 20M a/v/sparse; echo end >>a/v/sparse; truncate -s 30M a/v/sparse
    echo text >a/v/d/text; chown 7:8 a/v/d/text; chmod 4750 a/v/d/text; touch a/v/$'\xff\n'
    mkfifo a/v/d/fifo; mknod a/v/d/null c 1 3; chmod 2775 a/v/d
    for n in $(seq 40); do echo $n >a/v/many/$n; done
    python3 -c 'import os, struct
entries = (1, 7, -1), (2, 5, 1000), (4, 5, -1), (16, 7, -1), (32, 0, -1)
acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
for path in "a/v/d", "b": os.setxattr(path, "system.posix_acl_default", acl)
os.setxattr("a/v/d/text", "system.posix_acl_access", acl); os.setxattr("a/v/d/text", "user.k", b"\0")'
    holds '.[0] | .series == "data/v" and .files == 51' backup create data/v $S3
    refused 'has no quota' $CURVE backup create data/plain $S3
    refused 'does not exist' $CURVE backup create data/nowhere $S3

    echo change | dd of=a/v/d/big bs=1M seek=5 conv=notrunc; mv a/v/d a/v/moved; rm a/v/many/1
    holds '.[0].uploaded | . > 1048576 and . < 1100000' backup create data/v --request-id 1 $S3
    mv a/v/moved a/v/d; echo VICTIM >a/v/many/2; tree a/v >expected
    holds '.[0].uploaded < 20000' backup create data/v --keep 2 --request-id 2 $S3
    $CURVE backup create data/v --keep 2 --request-id 2 $S3
    holds 'length == 2' backup list $S3; holds '.snapshots | length == 1' fs snapshot list data
    test $(find buckets/backups -name 'pack.*' | wc -l) = 3
"#;

const RESTORE: &str = r#"
    pack=$(grep -rl VICTIM buckets/backups); cp $pack intact; sed s/VICTIM/victim/ intact >$pack
    refused '"/many/2" is damaged' $CURVE backup verify data/v $S3
    refused '"/many/2" is damaged' $CURVE backup restore data/v cold/copy $S3
    test ! -e b/copy; cd b/.curve-clone.copy/restore; test ! -e many/2; grep -qx 3 many/3; cd -
    holds '.[0].files == 1' backup create cold $S3; cat intact >$pack

    refused 'but the backup needs' $CURVE backup restore data/v cold/copy --size 1Mi $S3
    refused 'has no parent' $CURVE backup restore data/v cold/no/copy $S3
    refused 'has files' $CURVE volume restore data/v $S3
    $CURVE backup restore data/v cold/copy $S3; tree b/copy | diff -a expected -
    test b/copy/link -ef b/copy/d/big; test "$(ls -A b)" = copy
    holds '.bytes_max == 1073741824' fs quota cold /copy
    refused 'exists: choose another' $CURVE backup restore data/v cold/copy $S3

    # As a CurveRestore does, in the pool, and from a snapshot that a user has taken.
    $CURVE fs snapshot create cold@named /copy; $CURVE backup create named=cold@named $S3
    holds '.[0].name == "named"' backup create named=cold@named $S3
    holds '.[0].series == "cold/copy"' backup create cold@named $S3
    refused 'has no quota' $CURVE backup restore named data/plain --overwrite $S3
    $CURVE fs quota data /plain --size 64Mi; exec 3>a/plain/old
    $CURVE backup restore named data/plain --overwrite $S3; soon test -e a/plain/link; tree a/plain | diff -a expected -
    # A program that still writes to the replaced directory loses nothing.
    echo late >&3; exec 3>&-; grep -qx late a/plain.replaced-*/old
    holds '.bytes_max == 67108864' fs quota data /plain
    $CURVE fs check data; $CURVE fs check cold

    # Neither the tenant's quota nor a new directory at its path keeps a backup's snapshot for ever.
    $CURVE backup create data/plain $S3; $CURVE backup restore named data/plain --overwrite $S3
    $CURVE backup create data/plain $S3; holds '.snapshots | length == 2' fs snapshot list data
    # A restored directory continues its series, but one that was only created again does not.
    $CURVE backup create line=cold/copy $S3; lost=$($CURVE backup list line $S3 -o json | jq -r '.[0].name')
    mkdir b/new; $CURVE fs quota cold /new --size 1Gi; $CURVE backup create line=cold/new --keep 1 $S3
    refused "line@$lost, line@" $CURVE backup restore line cold/again $S3
    $CURVE backup restore line@$lost cold/new --overwrite $S3; $CURVE backup create line=cold/new $S3
    $CURVE backup restore line cold/again $S3; test -e b/again/link
    $CURVE tenant create team --snapshots 9; $CURVE tenant assign team --file-system data
    $CURVE tenant set team --snapshots 2; $CURVE backup create data/plain $S3
    # A directory without a snapshot to release does not wait for the quota.
    mkdir a/empty; $CURVE fs quota data /empty --size 1Mi; $CURVE tenant set team --snapshots 0
    refused 'quota of snapshots' timeout $DEADLINE $CURVE backup create data/empty $S3
"#;

/// The bucket loses the only object of one file.
const UNREADABLE: &str = r#"
    mkdir b/part; $CURVE fs quota cold /part --size 1Gi; echo intact >b/part/intact
    head -c 3M /dev/zero | dd of=b/part/lost bs=3M iflag=fullblock conv=fsync
    find buckets/cold -type f -size +3072k -size -3100k -delete
    partial="$CURVE backup create cold/part --keep 1 --request-id 3 $S3"
    refused 'has all others: file "/lost" cannot be read' $partial; refused 'lacks 1 files' $partial
    refused '"/lost" is damaged' $CURVE backup restore cold/part cold/rest $S3
    grep -qx intact b/.curve-clone.rest/restore/intact
"#;

#[test]
fn incremental_backups_restore_a_tree_and_name_its_damaged_files() -> Result<()> {
    let directory = Directory::create("file-backups")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    ["backups", "cold"].into_iter().try_for_each(|name| server.make_bucket(name))?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash("$CURVE fs create data")?;
    s3_server::create_file_system(&playground, "cold", &server.endpoint())?;
    let mount = |name, at| Mount::new(&playground, name, directory.path.join(at));
    let mounts = [mount("data", "a")?, mount("cold", "b")?];
    let prelude = format!("{}S3=\"--bucket backups --endpoint $ENDPOINT\"{TREE}", server.shell());
    directory.bash(&[&prelude, BACK_UP].concat())?;
    directory.bash(&[&prelude, RESTORE].concat())?;
    directory.bash(&[&prelude, UNREADABLE].concat())?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}
