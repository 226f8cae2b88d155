//! Commands that take and show claims, the IO of file claims, and `.snapshots`. The test reports the
//! claims as the operator would.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::{Reference, References, VolumeClaim, VolumeClaims};
use curve_e2e::metrics::scrape;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_wire::pki::Role;

const WEB_METRICS: &str = "127.0.0.1:19061";
const ALL_METRICS: &str = "127.0.0.1:19062";
/// As often as the operator reports. The MDS refuses deletions once a report is a minute old.
const REPORT_PERIOD: Duration = Duration::from_secs(20);

const CREATE: &str = r#"
    mkdir -p all/volumes/{web,logs}
    for name in web logs; do $CURVE fs quota shared /volumes/$name --size 64Mi; done
    cd all/volumes/web; test ! -e .snapshots
    mkdir -p a/{b,c}; head -c 9M /dev/urandom >a/big; echo old >a/b/small; ln -s b/small a/link
    truncate -s 1M a/sparse; echo end >>a/sparse; chmod 700 a/c; echo secret >a/c/file
    python3 -c 'import os; os.setxattr("a/big", "user.k", b"v")'
    for n in $(seq 300); do : >a/b/$n; done; cp -a a ../../../expected; cd -
    $CURVE fs snapshot create shared@snapshot-1 /volumes/web
    $CURVE volume create pvc-1 --size 32Mi
    fill() {
        $CURVE volume export pvc-1 --nbd unix:$PWD/nbd & soon test -S nbd
        head -c $1 /dev/urandom >image; nbdcopy image "nbd+unix:///pvc-1?socket=$PWD/nbd"; kill $!; wait $!
    }
    fill 12M; $CURVE volume snapshot create pvc-1@snapshot-2; fill 4M
"#;

const SNAPSHOTS: &str = r#"
    echo new >web/a/b/small; truncate -s 0 web/a/big; rm -r web/a/c
    test "$(ls -A web)" = a; test "$(ls -A web/.snapshots)" = daily; ! find web | grep -F .snapshots
    test ! -e web/a/.snapshots; test ! -e all/volumes/logs/.snapshots; test ! -e all/.snapshots
    old=web/.snapshots/daily/a
    diff -r --no-dereference expected $old; cp -a $old back; diff -r expected back
    python3 -c 'import os; assert os.getxattr("back/big", "user.k") == b"v"'
    cp $old/b/small web/a/b/small; grep -qx old web/a/b/small; flock $old/big true
    for change in "touch $old/new" "rm $old/big" "tee $old/big" "chmod 777 $old/big" "mv web/a/link $old" "rmdir web/.snapshots/daily"; do
        refused 'Read-only' $change </dev/null
    done
    refused 'cross-device' ln $old/big web/link
    refused 'Permission denied' setpriv --reuid 7 --clear-groups cat $old/c/file
    mkdir all/volumes/logs/.snapshots; echo own >all/volumes/logs/.snapshots/file
    $CURVE fs snapshot create bank/logs@one; grep -qx own all/volumes/logs/.snapshots/file

    $CURVE fs snapshot create shop/web@two; cksum web/.snapshots/two/a/sparse
    holds '.snapshots | map([.claim, .volume_snapshot]) == [["shop/web", "shop/daily"], ["shop/web", null]]' fs snapshot list shop/web
    soon holds '.snapshots | map(.exclusive_bytes / 1048576 | floor) == [9, 0]' fs snapshot list shop/web
    refused 'has no snapshot "one"' $CURVE fs snapshot delete shop/web@one
    $CURVE fs snapshot delete shop/web@two; soon test ! -e web/.snapshots/two
    refused 'VolumeSnapshotContent' $CURVE fs snapshot delete shop/daily
    soon holds '.[0] | [.claim, .volume_snapshot, .exclusive_bytes] == ["shop/db", "shop/nightly", 4194304]' volume snapshot list shop/db
    $CURVE volume create copy --from shop/nightly; soon holds '.[0].exclusive_bytes == 0' volume snapshot list shop/db
"#;

const COMMANDS: &str = r#"
    setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" $CURVE_CONFIG; }
    export AWS_ACCESS_KEY_ID=$(setting access_key) AWS_SECRET_ACCESS_KEY=$(setting secret_key)
    s3="--bucket $(setting name) --endpoint $(setting endpoint)"
    holds '.name == "pvc-1" and .claim == "shop/db"' volume show shop/db; $CURVE volume list | grep -F shop/db
    holds '.[0].path == "/volumes/web/a"' fs du shop/web a; holds '.bytes_max == 67108864' fs quota shop/web
    refused 'use `curve fs`' $CURVE volume show shop/web; refused 'use `curve volume`' $CURVE fs du shop/db
    $CURVE tenant create strict --require-encryption
    refused 'requires encryption' $CURVE fs create files --tenant strict; holds 'length == 1' fs list
    refused 'no bound claim' $CURVE volume show shop/other
    refused 'affects all of its claims' $CURVE fs delete shop/web --accept-data-loss
    refused 'it is a snapshot' $CURVE volume delete shop/nightly --accept-data-loss
    refused 'PersistentVolumeClaim shop/db' $CURVE volume delete shop/db
    $CURVE volume backup shop/db $s3; holds '.[0].total.last_backup_unix_ms == null' claim list shop
    $CURVE backup create shop/web $s3; $CURVE backup restore shop/web bank/logs/restored $s3
    grep -qx old all/volumes/logs/restored/a/b/small
    soon holds 'map(.namespace) == ["shop", "bank"] and (.[0] | .total.size == 100663296 and .total.snapshots == 4
        and .total.last_backup_unix_ms > 0 and (.claims | map([.name, (.used / 1048576 | floor)])) == [["db", 12], ["web", 1]])' claim list
    holds '.[0].total.last_backup_unix_ms == null' claim list bank/logs; $CURVE claim list | grep 'shop  *total  *96 MiB'
    refused 'neither a bound claim' $CURVE claim list nowhere
"#;

/// The mount `all` has no limit.
const LIMITS: &str = r#"
    holds '.limits.write_bytes_per_second == 1048576' volume set-qos shop/web --write-bytes-per-second 1Mi
    write() { timeout 2 dd if=/dev/zero of=web/file bs=256K count=16; }
    slow() { ! write; }; soon slow; dd if=/dev/zero of=all/volumes/logs/file bs=256K count=16
    (while write || true; do :; done) 2>/dev/null & trap "kill $!" EXIT
    soon holds '.[0].claims[0] | .rates.written_bytes > 700000 and .rates.written_bytes < 1400000 and (.nodes | length) == 1' claim list shop/web
    soon holds 'any(.[:2][]; .claims == [{namespace: "shop", name: "web"}])' top --sort-by throughput
"#;

fn report_claims(playground: &Playground) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let (block, files) =
            (mds.get_volume("pvc-1").await?.id, mds.get_file_system("shared").await?.id);
        let claims = [
            ("shop", "db", &block, ""),
            ("shop", "web", &files, "/volumes/web"),
            ("bank", "logs", &files, "/volumes/logs"),
        ];
        let claims = claims.map(|(namespace, name, id, path)| VolumeClaim {
            volume_id: id.clone(),
            namespace: namespace.into(),
            name: name.into(),
            path: path.into(),
            size: 64 << 20,
            ..VolumeClaim::default()
        });
        let snapshots = [
            (files, "snapshot-1", "shop/daily"),
            (mds.get_volume("pvc-1@snapshot-2").await?.id, "", "shop/nightly"),
        ];
        let all = snapshots.map(|(volume_id, snapshot, name)| Reference {
            volume_id,
            snapshot: snapshot.into(),
            object: "VolumeSnapshotContent".into(),
            volume_snapshot: name.into(),
            ..Reference::default()
        });
        let references = Some(References { all: all.into() });
        let claims = VolumeClaims { claims: claims.into(), references, ..VolumeClaims::default() };
        Ok(mds.set_claims(&claims).await.into_iter().collect::<Result<(), _>>()?)
    })
}

fn while_reporting(playground: &Playground, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let (working, ended) = mpsc::sync_channel::<()>(0);
    thread::scope(|scope| {
        let reporter = scope.spawn(move || {
            while ended.recv_timeout(REPORT_PERIOD) == Err(RecvTimeoutError::Timeout) {
                report_claims(playground)?;
            }
            anyhow::Ok(())
        });
        let outcome = work();
        drop(working);
        reporter.join().expect("no panic").and(outcome)
    })
}

#[test]
fn claims_have_names_costs_limits_and_a_directory_of_snapshots() -> Result<()> {
    let directory = Directory::create("claims")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash("$CURVE fs create shared --pool default")?;
    let (at, listen) = (directory.path.join("all"), ["--listen-metrics", ALL_METRICS]);
    let all = Mount::with_options(&playground, "shared", at, &listen)?;
    directory.bash(CREATE)?;
    report_claims(&playground)?;
    let (at, listen) = (directory.path.join("web"), ["--listen-metrics", WEB_METRICS]);
    let web = Mount::with_options(&playground, "shop/web", at, &listen)?;
    let run = |script| directory.bash(script).map(drop);
    while_reporting(&playground, || [SNAPSHOTS, COMMANDS, LIMITS].into_iter().try_for_each(run))?;
    let tls = playground.dir().join("tls/admin");
    let throttled = "curve_volume_throttled_seconds_total";
    let metrics = scrape(WEB_METRICS.parse()?, Role::Admin, &tls)?;
    for name in ["curve_volume_transferred_bytes_total", throttled] {
        ensure!(metrics.sum(name, "claim=\"web\"") > Some(0.0), "{name}");
    }
    let waited = scrape(ALL_METRICS.parse()?, Role::Admin, &tls)?.sum(throttled, "");
    ensure!(waited <= Some(0.0), "the mount without a limit has waited for {waited:?} s");
    web.unmount()?;
    all.unmount()?;
    playground.stop()
}
