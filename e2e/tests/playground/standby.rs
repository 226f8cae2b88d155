//! A second playground follows the backups of the first. Several tests are faults that have broken the
//! standbys of other storage systems.

use anyhow::Result;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::{self, KEYS, S3Server};

const ADDRESS: &str = "127.0.0.1:19330";

/// `there COMMAND…` runs a command for the second cluster. `write VOLUME COMMAND…` applies commands of
/// qemu-io to a volume and to `VOLUME.image`. `has VOLUME [IMAGE]` compares the newest state with that.
const FUNCTIONS: &str = r#"
    there() { CURVE_CONFIG=second/client.toml "$@"; }
    nbd="nbd+unix:///?socket=$PWD/nbd.sock"
    exported() {
        $CURVE volume export $1 --nbd unix:$PWD/nbd.sock >/dev/null & local pid=$! status=0
        soon test -S nbd.sock
        "${@:2}" || status=$?; kill $pid; wait $pid; rm -f nbd.sock; return $status
    }
    write() {
        local commands=(); for it in "${@:2}"; do commands+=(-c "$it"); done
        exported $1 qemu-io -f raw $nbd "${commands[@]}"; qemu-io -f raw $1.image "${commands[@]}"
    }
    create() { $CURVE volume create $1 --size $2Mi $3; rm -f $1.image; truncate -s $2M $1.image; }
    back_up() { $CURVE volume backup db/data=data db/wal=wal --group --keep 1 $S3 "$@"; }
    follow() { there $CURVE standby follow dr 'db/*' --keep 2 $S3 "$@"; }
    newest() { there $CURVE standby show dr -o json | jq -r ".groups[0].states[-1]$1"; }
    equals() { exported $1 nbdcopy $nbd copy.image; cmp copy.image $2; }
    has() {
        there $CURVE volume create drill --from $(newest .copies.$1.snapshot)
        there equals drill ${2:-$1.image}; there $CURVE volume delete drill
    }
    is_applied() { test $(newest .point) = $($CURVE backup points $S3 -o json | jq -r '.[-1].name'); }
"#;

const FIRST_STATE: &str = r#"
    create data 16 --encrypted; create wal 8
    write data 'write -P 1 0 6M' 'write -P 2 12M 4k'; write wal 'write -P 3 1M 64k'; back_up
    refused 'is missing from' follow --once; there holds '.groups[0].states == []' standby show dr
    cat playground/tls/master.key >>second/tls/master.key; follow --once; has data; has wal
    there $CURVE volume create secret --from $(newest .copies.data.snapshot)
    there holds .encrypted volume show secret; there $CURVE volume delete secret
"#;

const ONLY_CHANGES_ARE_APPLIED: &str = r#"
    write data 'write -P 4 8k 4k' 'write -z -u 4M 1M'; write wal 'write -P 5 7M 4k'; back_up
    follow --once; test $(newest .bytes) = 8192; has data; has wal
    back_up; follow --once; test $(newest .bytes) = 0; is_applied
"#;

/// Retention spares the backup that the standby has. Once that is deleted by hand, it starts again.
const A_MISSING_BACKUP_STOPS_NOTHING: &str = r#"
    for byte in 6 7; do write wal "write -P $byte 0 4k"; back_up; done
    holds 'length == 2' backup points $S3; follow --once; test $(newest .bytes) = 4096
    write wal 'write -z -u 7M 4k'; back_up; $CURVE backup delete db@$(newest .point) $S3
    follow --once; is_applied; has data; has wal
"#;

/// A retry makes a complete point unless its request has one, and no command leaves a broken point.
const POINTS_STAY_WHOLE: &str = r#"
    points() { holds "map(.complete) == $1" backup points job $S3; }
    run() { $CURVE volume backup job/data=data job/wal=${2:-wal} --group --request-id $1 $S3; }
    refused '1 of 2 backups failed' run 1 misspelt; run 1; run 1; points '[false, true]'
    run 2; run 1; holds 'map(.name) | . == sort and length == 4' backup points job $S3
    $CURVE volume backup job/data=data --keep 1 $S3; holds 'length == 5' backup list job/data $S3
    names=($($CURVE backup points job $S3 -o json | jq -r '.[].name'))
    $CURVE backup delete job/misspelt@${names[3]} $S3; points '[false, true, true, true]'
    for _ in 1 2; do $CURVE backup delete job/wal@${names[3]} $S3; points '[false, true, true]'; done
    $CURVE backup delete job@${names[3]} $S3; holds 'length == 4' backup list job/data $S3
    for name in ${names[@]}; do $CURVE backup delete job@$name $S3; done; holds '. == []' backup list job/wal $S3
    refused 'is in no group' $CURVE volume backup data wal --group $S3
    refused 'is a snapshot' $CURVE volume backup job/data=data@old --group $S3
"#;

const THE_SOURCE_GROWS: &str = r#"
    $CURVE volume resize data --size 40Mi; truncate -s 40M data.image; write data 'write -P 8 39M 4k'
    back_up; follow --once; test $(newest .bytes) = 4096; has data
"#;

/// One volume of the point is intact, but a state never mixes two points.
const DAMAGE_IS_NO_SUCCESS: &str = r#"
    cp data.image before.image; before=$(newest .point); touch mark
    write data 'write -P 9 0 4k'; write wal 'write -P 9 4k 4k'; back_up
    pack=$(find buckets/backups/db/wal -name pack.0 -newer mark); cp $pack intact
    printf x | dd of=$pack bs=1 seek=9 conv=notrunc
    refused 'pack.0 is corrupt' follow --once; test $(newest .point) = $before; has data before.image
    there holds '.groups[0].error | contains("series wal")' standby show dr
    cat intact >$pack; follow --once; has data; has wal; there holds '.groups[0].error == null' standby show dr
"#;

/// The bucket stops answering for one object, and the round is killed after it has begun to write.
const KILL_A_ROUND: &str = r#"
    cp data.image before.image; head -c 24M /dev/urandom >noise; touch mark
    write data 'write -s noise 0 24M'; back_up
    layer=$(find buckets/backups/db/data -name 5 -newer mark); mv $layer intact; mkfifo $layer
    CURVE_CONFIG=second/client.toml $CURVE standby follow dr 'db/*' $S3 & follower=$!
    trap "kill -9 $follower" EXIT; soon there holds 'any(.sessions != [])' volume list
    echo ": <>$layer; rm $layer; mv intact $layer" >repair
"#;

const AFTER_THE_KILL: &str = r#"
    has data before.image; . ./repair; follow --once; has data; has wal
    there holds '. == []' volume list; there holds 'length <= 4' volume snapshot list
"#;

/// Both sites write at once, and neither loses anything.
const A_DRILL_IS_NEVER_OVERWRITTEN: &str = r#"
    there $CURVE volume create mine --from $(newest .copies.wal.snapshot); cp wal.image mine.image
    there write mine 'write -P 10 0 8k'
    for byte in 11 12 13; do write wal "write -P $byte 4k 8k"; back_up; follow --once; done
    has wal; there equals mine mine.image; there $CURVE volume delete mine
"#;

/// The volumes are lost, and their empty successors are backed up.
const EMPTY_SUCCESSORS_REPLACE_NOTHING: &str = r#"
    for name in data wal; do mv $name.image lost-$name.image; $CURVE volume delete $name; create $name 4; done
    for _ in 1 2 3; do back_up; refused 'is of other volumes' follow --once; done
    has data lost-data.image
    refused 'is of other volumes' there $CURVE standby follow new 'db/*' --once $S3; there $CURVE standby delete new
"#;

/// The first cluster is gone, without a last backup or any other step.
const FAIL_OVER: &str = r#"
    for name in data wal; do
        there $CURVE volume create $name --from $(newest .copies.$name.snapshot); mv lost-$name.image $name.image
    done
    snapshot=$(newest .copies.wal.snapshot)
    there exported "$snapshot --read-only" refused "$snapshot" $CURVE standby delete dr
    there $CURVE standby delete dr; there holds '. == []' volume snapshot list
    there write wal 'write -P 14 0 4k'; there equals data data.image
    there $CURVE volume backup back/data=data back/wal=wal --group $S3
"#;

const FAIL_BACK: &str = r#"
    cat second/tls/master.key >>playground/tls/master.key; $CURVE standby follow home 'back/*' --once $S3
    for name in data wal; do
        snapshot=$($CURVE standby show home -o json | jq -r ".groups[0].states[-1].copies.$name.snapshot")
        $CURVE volume create returned-$name --from $snapshot; equals returned-$name $name.image
    done
"#;

/// A running standby finds a new group, and each new point of it.
const FILES: &str = r#"
    tree() (cd $1; find . -printf '%p %y %m %U %n %T@ %l\n' | sort; find . -type f -exec cksum {} + | sort)
    round() {
        $CURVE backup create db/v=data/v db/w=data/w --group --snapshot-owner one --keep 1 $S3; soon is_applied
        there $CURVE fs clone data@$(newest .copies.v.snapshot) /$1; soon test -e b/$1; diff <(tree a/v) <(tree b/$1)
    }
    cat playground/tls/master.key >>second/tls/master.key
    CURVE_CONFIG=second/client.toml $CURVE standby follow dr 'db/*' --keep 2 $S3 & follower=$!
    trap "kill $follower" EXIT
    for it in v w; do mkdir a/$it; $CURVE fs quota data /$it --size 1Gi; done
    mkdir a/v/{d,gone}; touch a/v/gone/file
    head -c 9M /dev/urandom >a/v/d/big; ln a/v/d/big a/v/link; echo text >a/v/text; cp a/v/d/big a/v/holes
    round first; tree b/first >first
    echo change | dd of=a/v/d/big bs=1M seek=5 conv=notrunc; rm -r a/v/gone; mv a/v/text a/v/d/moved
    fallocate -p -o 1M -l 5M a/v/holes; truncate -s 8M a/v/holes; ln -s d a/v/gone; chmod 750 a/v/d
    round second; test $(newest .bytes) -lt 1100000
    chown 7 a/v/link; rm a/v/d/big; round third; tree b/first | diff first -
    trap - EXIT; kill $follower; wait $follower; there holds '.snapshots | length == 3' fs snapshot list data
    there $CURVE standby delete dr; there holds '.snapshots == []' fs snapshot list data
    soon test -z "$(ls b/.curve-standby)"; diff <(tree a/v) <(tree b/third); there $CURVE fs check data
"#;

struct Sites {
    directory: Directory,
    server: S3Server,
    args: [&'static str; 6],
}

impl Sites {
    fn create(name: &str, metaservers: &'static str) -> Result<Self> {
        let directory = Directory::create(name)?;
        let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
        server.make_bucket("backups")?;
        let args = ["--device-size", "256Mi", "--mds", "1", "--metaservers", metaservers];
        Ok(Self { directory, server, args })
    }

    fn start(&self, name: &str) -> Result<Playground> {
        Playground::start_in(self.directory.path.join(name), &[], &self.args)
    }

    fn bash(&self, script: &str) -> Result<()> {
        let keys = s3_server::env(KEYS).map(|(name, value)| format!("export {name}='{value}'\n"));
        let (keys, endpoint) = (keys.concat(), self.server.endpoint());
        let prelude = format!("{keys}S3='--bucket backups --endpoint {endpoint}'{FUNCTIONS}");
        self.directory.bash(&(prelude + script)).map(drop)
    }
}

#[test]
fn a_standby_of_volumes_survives_each_fault_fails_over_and_fails_back() -> Result<()> {
    let sites = Sites::create("standby", "0")?;
    let (first, second) = (sites.start("playground")?, sites.start("second")?);
    sites.bash(FIRST_STATE)?;
    sites.bash(ONLY_CHANGES_ARE_APPLIED)?;
    sites.bash(A_MISSING_BACKUP_STOPS_NOTHING)?;
    sites.bash(POINTS_STAY_WHOLE)?;
    sites.bash(THE_SOURCE_GROWS)?;
    sites.bash(DAMAGE_IS_NO_SUCCESS)?;
    sites.bash(KILL_A_ROUND)?;
    second.kill_all()?;
    let second = sites.start("second")?;
    sites.bash(AFTER_THE_KILL)?;
    sites.bash(A_DRILL_IS_NEVER_OVERWRITTEN)?;
    sites.bash(EMPTY_SUCCESSORS_REPLACE_NOTHING)?;
    first.kill_all()?;
    std::fs::remove_dir_all(sites.directory.path.join("playground"))?;
    sites.bash(FAIL_OVER)?;
    let first = sites.start("playground")?;
    sites.bash(FAIL_BACK)?;
    [first, second].into_iter().try_for_each(Playground::stop)
}

#[test]
fn a_standby_of_encrypted_files_applies_each_change() -> Result<()> {
    let sites = Sites::create("standby-files", "3")?;
    let (first, second) = (sites.start("playground")?, sites.start("second")?);
    sites.bash("$CURVE fs create data --encrypted; there $CURVE fs create data --encrypted")?;
    let mount = |playground, at| Mount::new(playground, "data", sites.directory.path.join(at));
    let mounts = [mount(&first, "a")?, mount(&second, "b")?];
    sites.bash(FILES)?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    [first, second].into_iter().try_for_each(Playground::stop)
}
