//! Pods that write and verify data without a pause, and the checks of its snapshots and backups.

use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use curve_e2e::{kubectl, verifier, wait, workload};

use super::site::Site;

/// A claim and its pod have the name of their class.
struct Load {
    name: &'static str,
    node: &'static str,
    access: &'static str,
    file_bytes_max: u32,
}

const LOADS: [Load; 4] = [
    Load { name: "block", node: "node1", access: "ReadWriteOnce", file_bytes_max: 2 << 20 },
    Load { name: "cached", node: "node2", access: "ReadWriteOnce", file_bytes_max: 1 << 20 },
    Load { name: "files", node: "node1", access: "ReadWriteOnce", file_bytes_max: 1 << 20 },
    Load { name: "writeback", node: "node3", access: "ReadWriteMany", file_bytes_max: 100_000 },
];
/// Reads the files of the load `writeback` on another node.
const READER: &str = "reader";

/// Keeps the last eight files in `kept`. A name ends with its file's checksum, and exists only once
/// the file is durable. `/tmp/ledger` lists the names that must exist.
const WRITE: &str = r#"
mkdir -p kept; : >/tmp/ledger; n=0
until [ -e /tmp/stop ]; do
  n=$((n + 1))
  head -c $(shuf -i 1-BYTES -n 1) /dev/urandom >/tmp/next
  name=$n-$(md5sum </tmp/next | cut -c1-32)
  cp /tmp/next next; sync next; mv next kept/$name; sync kept
  echo $name >>/tmp/ledger
  if [ $n -gt 8 ]; then
    oldest=$(head -n 1 /tmp/ledger)
    check $oldest; rm kept/$oldest; sed -i 1d /tmp/ledger
  fi
  [ "$(ls kept | sort -n)" = "$(cat /tmp/ledger)" ]
  echo $n >/tmp/rounds; sleep 2
done"#;

/// Sends 512 MiB of inline data through the metaservers. The loads alone would fill their log
/// caches so slowly that it looks like a leak.
const FILL_CACHES: &str = "
fio --name=fill --filename=/data/fill --size=8M --loops=64 --rw=randwrite --bs=32k --direct=1 \
  --verify=crc32c --verify_backlog=64 --verify_state_save=0 >/dev/null && rm /data/fill";

/// A file may be removed while it is read.
const READ: &str = r#"
n=0
until [ -e /tmp/stop ]; do
  for name in $(ls kept 2>/dev/null | sort -n | tail -n 2); do
    check $name || [ ! -e kept/$name ]
    n=$((n + 1)); echo $n >/tmp/rounds
  done
  sleep 3
done"#;

/// Reads past the page cache.
const PRELUDE: &str = r#"
set -e; cd /data
check() { [ $(dd if=kept/$1 bs=1M iflag=direct status=none | md5sum | cut -c1-32) = ${1#*-} ]; }
"#;

/// Checks all kept files, and prints their names.
const CHECK_ALL: &str = "for name in $(ls kept | sort -n); do check $name; echo $name; done";

fn claim(site: &Site, name: &str, load: &Load, more: &str) -> Result<()> {
    let Load { name: class, access, .. } = load;
    site.apply(&format!(
        "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}, namespace: HOME}}
spec:
  accessModes: [{access}]
  storageClassName: HOME-{class}
  resources: {{requests: {{storage: 256Mi}}}}
  {more}"
    ))
}

fn run_in_background(site: &Site, pod: &str, script: &str) -> Result<()> {
    let job = format!(
        "cat >/tmp/script <<'END'\n{PRELUDE}{script}\nEND
        (sh -x /tmp/script; echo $? >/tmp/status) >/tmp/log 2>&1 &"
    );
    kubectl::exec(site.namespace(), pod, &job).map(drop)
}

fn pods() -> impl Iterator<Item = &'static str> {
    LOADS.iter().map(|load| load.name).chain([READER])
}

pub fn start(site: &Site) -> Result<()> {
    let ns = site.namespace();
    for load in &LOADS {
        claim(site, load.name, load, "")?;
        site.kubectl(&format!("label pvc {} protect=always", load.name))?;
        workload::pod(ns, load.name, load.name, "Filesystem", Some(load.node))?;
    }
    workload::pod(ns, READER, "writeback", "Filesystem", Some("node1"))?;
    pods().try_for_each(|pod| workload::wait_running(ns, pod))?;
    kubectl::exec(ns, "writeback", FILL_CACHES)?;
    for Load { name, file_bytes_max, .. } in LOADS {
        verifier::start(ns, name)?;
        run_in_background(site, name, &WRITE.replace("BYTES", &file_bytes_max.to_string()))?;
    }
    run_in_background(site, READER, READ)
}

/// Fails if a load has ended, or makes no progress.
pub fn check_running(site: &Site) -> Result<()> {
    let script = "
        cp /tmp/rounds /tmp/seen
        for second in $(seq 120); do
          if [ -e /tmp/status ] || [ -e /tmp/fio.ended ]; then break; fi
          if ! cmp -s /tmp/rounds /tmp/seen; then exit 0; fi
          sleep 1
        done
        tail -n 20 /tmp/log /tmp/fio.log >&2; false";
    pods().try_for_each(|pod| {
        let running = kubectl::exec(site.namespace(), pod, script);
        running.map(drop).with_context(|| format!("the load in {pod} has ended or hangs"))
    })
}

pub fn stop(site: &Site) -> Result<()> {
    let ns = site.namespace();
    for Load { name, .. } in LOADS {
        println!("{name}: the slowest IO took {:.1?}", verifier::stop(ns, name)?);
    }
    let script = "touch /tmp/stop
        for second in $(seq 120); do [ -e /tmp/status ] || sleep 1; done
        [ $(cat /tmp/status) = 0 ] || { tail -n 20 /tmp/log >&2; exit 1; }
        sync -f /data; cat /tmp/rounds";
    for pod in pods() {
        println!("{pod}: {} files", kubectl::exec(ns, pod, script)?.trim());
    }
    Ok(())
}

/// Prints the slowest IO of each load in the round of each fault. `faults` says when they began.
pub fn print_pauses(site: &Site, faults: &[(SystemTime, String)]) -> Result<()> {
    let slow_ios = LOADS.iter().map(|load| verifier::slow_ios(site.namespace(), load.name));
    let slow_ios = slow_ios.collect::<Result<Vec<_>>>()?;
    println!("The slowest IO of {:?}, in whole seconds:", LOADS.map(|load| load.name));
    for (number, (began, fault)) in faults.iter().enumerate() {
        let next = faults.get(number + 1).map_or_else(SystemTime::now, |(next, _)| *next);
        let slowest = slow_ios.iter().map(|ios| {
            let in_round = ios.iter().filter(|(ended, _)| (*began..next).contains(ended));
            in_round.map(|(_, took)| took.as_secs()).max().unwrap_or(0)
        });
        println!("{:>3?} {fault}", Vec::from_iter(slowest));
    }
    Ok(())
}

/// Fills new claims from a snapshot that was taken under load, and from a last incremental backup.
pub fn check_copies(site: &Site) -> Result<()> {
    let ns = site.namespace();
    for schedule in super::site::SCHEDULES {
        site.kubectl(&format!(
            r#"patch {schedule} --type=merge -p {{"spec":{{"suspend":true}}}}"#
        ))?;
    }
    wait::until("the scheduled backup to end", || {
        let active = kubectl::field(ns, "cronjob/soak-backup", "{.spec.suspend}{.status.active}");
        active.ok().filter(|it| it == "true").ok_or_else(|| "it is active".to_owned())
    })?;
    site.kubectl("create job last --from=cronjob/soak-backup")?;
    site.kubectl("wait --for=condition=Complete job/last")?;
    for load @ Load { name, .. } in &LOADS {
        let oldest = format!(
            r#"get volumesnapshots --sort-by=.metadata.creationTimestamp -o jsonpath={{.items[?(@.spec.source.persistentVolumeClaimName=="{name}")].metadata.name}}"#
        );
        let snapshots = site.kubectl(&oldest)?;
        let snapshot = snapshots.split_whitespace().next().context("no snapshot")?;
        let source =
            format!("apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: {snapshot}");
        claim(site, &format!("{name}-cloned"), load, &format!("dataSourceRef: {{{source}}}"))?;
        site.apply(&format!(
            "apiVersion: curve.io/v1alpha1
kind: CurveRestore
metadata: {{name: {name}, namespace: HOME}}
spec:
  backup: soak/HOME/{name}
  s3: {{bucket: backups, endpoint: 'http://ADDRESS', credentialsSecret: keys}}"
        ))?;
        let source = format!("apiGroup: curve.io, kind: CurveRestore, name: {name}");
        claim(site, &format!("{name}-restored"), load, &format!("dataSourceRef: {{{source}}}"))?;
        for copy in [format!("{name}-cloned"), format!("{name}-restored")] {
            workload::pod(ns, &copy, &copy, "Filesystem", None)?;
        }
    }
    let files = |pod: &str| {
        workload::wait_running(ns, pod)?;
        kubectl::exec(ns, pod, &format!("{PRELUDE}{CHECK_ALL}"))
    };
    for Load { name, .. } in LOADS {
        let ledger = kubectl::exec(ns, name, "cat /tmp/ledger")?;
        let [own, cloned, restored] =
            ["", "-cloned", "-restored"].map(|copy| files(&format!("{name}{copy}")));
        let (own, cloned, restored) = (own?, cloned?, restored?);
        ensure!(own == ledger && restored == ledger, "{name}:\n{ledger}\n{own}\n{restored}");
        ensure!(cloned.lines().count() >= 8, "the snapshot of {name} has only\n{cloned}");
    }
    Ok(())
}
