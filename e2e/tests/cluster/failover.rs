//! Follows docs/failover.md with two CurveClusters: PostgreSQL loses its cluster under load, and starts
//! again on the other one. Its data and its WAL are in two encrypted claims, beside a file claim.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{manual, wait};
use xtask::cluster::Cluster;

use crate::databases::{IS_CONSISTENT, load_stand_in};

const ADDRESS: &str = "10.77.0.254:19403";

/// Both sites have the same master key. Their classes need different names in one Kubernetes cluster.
const SITE: &str = "
apiVersion: v1
kind: Secret
metadata: {name: backup-keys, namespace: SITE}
stringData: {AWS_ACCESS_KEY_ID: curve, AWS_SECRET_ACCESS_KEY: secret}
---
apiVersion: v1
kind: Secret
metadata: {name: master-key, namespace: SITE}
stringData: {master.key: 5f0c3a9e71d24b86a3e5c7091b2d4f6880a1c3e5f7092b4d6f8a1c3e5079b2d4}
---
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {name: demo, namespace: SITE}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: demo
  security: {masterKey: {secretName: master-key}}
  mds: {replicas: 1}
  metaserver: {storage: {hostPath: /var/lib/curve, size: 2Gi}}
  nodeSets: [{name: default, count: 3, device: {hostPath: /var/lib/curve, size: 2Gi}}]
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: shared, namespace: SITE}
spec: {cluster: demo, encrypted: true}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: SITE-block}
provisioner: block.csi.curve.io
parameters: {cluster: SITE/demo, encrypted: 'true'}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: SITE-file}
provisioner: file.csi.curve.io
parameters: {cluster: SITE/demo, fileSystem: shared}
";

const DATABASE: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres, namespace: SHOP}
spec:
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: postgres
        image: localhost/postgres:15
        env: [{name: PGDATA, value: /data/pg}, {name: WAL, value: /wal/pg}, {name: PGUSER, value: postgres}]
        readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1]}, periodSeconds: 2, timeoutSeconds: 5}
        volumeMounts: [{name: data, mountPath: /data}, {name: wal, mountPath: /wal}, {name: files, mountPath: /files}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: SITE-block, resources: {requests: {storage: 256Mi}}}
  - metadata: {name: wal}
    spec: {accessModes: [ReadWriteOnce], storageClassName: SITE-block, resources: {requests: {storage: 256Mi}}}
  - metadata: {name: files}
    spec: {accessModes: [ReadWriteMany], storageClassName: SITE-file, resources: {requests: {storage: 16Mi}}}
";

/// Logs the time at which each commit is acknowledged, outside the claims.
const LOAD: &str = "pgbench -qi && echo uploaded >/files/note && cd /tmp \
    && (pgbench -n -R 50 -T 900 --log >/dev/null 2>&1 &)";

fn start_database(site: &str, shop: &str) -> Result<()> {
    kubectl::apply(&DATABASE.replace("SITE", site).replace("SHOP", shop))?;
    kubectl::wait_field(shop, "statefulset/postgres", "{.status.readyReplicas}", "1")
}

fn sql(shop: &str, query: &str) -> Result<String> {
    Ok(kubectl::exec(shop, "postgres-0", &format!("psql -qAtc \"{query}\""))?.trim().to_owned())
}

/// The second at which each commit of pgbench was acknowledged.
fn acknowledged(shop: &str) -> Result<Vec<u64>> {
    let seconds = kubectl::exec(shop, "postgres-0", "cut -d' ' -f5 /tmp/pgbench_log.*")?;
    Ok(seconds.lines().filter_map(|second| second.parse().ok()).collect())
}

/// Deletes the workload, the cluster and its data.
fn destroy(directory: &Directory, site: &str, shop: &str) -> Result<()> {
    let script = format!(
        "delete() {{ kubectl delete \"$@\"; }}
        delete -n {site} curvebackupschedule,curvestandby --all; delete namespace {shop}
        has_no_volumes() {{ ! kubectl get pv | grep -q {site}-; }}; soon has_no_volumes
        delete sc {site}-block {site}-file; delete -n {site} curvecluster --all"
    );
    directory.bash(&script).map(drop)
}

#[test]
#[ignore = "long: starts two clusters, and waits for their schedule"]
fn postgresql_fails_over_with_every_commit_that_is_older_than_the_lag() -> Result<()> {
    load_stand_in(&Cluster::open()?)?;
    let directory = Directory::create("failover")?;
    let server = S3Server::start(&directory.path, ADDRESS, ["curve", "secret"])?;
    server.make_bucket("backups")?;
    let [first, second, shop] = ["first", "second", "shop"].map(Namespace::create);
    let (first, second, shop) = (first?, second?, shop?);
    let (first, second, shop) = (&*first.0, &*second.0, &*shop.0);
    for site in [first, second] {
        kubectl::apply(&SITE.replace("SITE", site))?;
    }
    for site in [first, second] {
        kubectl::wait_field(site, "curvefilesystem/shared", "{.status.phase}", "Ready")?;
    }
    start_database(first, shop)?;
    kubectl::exec(shop, "postgres-0", LOAD)?;

    let classes = format!("{{{first}-block: {second}-block, {first}-file: {second}-file}}");
    let page = manual::read("docs/failover.md")?
        .replace("\n   ", "\n")
        .replace("https://minio.example.com", &server.endpoint())
        .replace("shop", shop)
        .replace("-n curve", &format!("-n {second}"))
        .replace("curve/site-a", &format!("{second}/site-a\n  storageClasses: {classes}"));
    let manifests = page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    for (manifest, site) in manifests.zip([first, second]) {
        kubectl::apply(&manifest.replace("namespace: curve", &format!("namespace: {site}")))?;
    }
    let steps = manual::sh_blocks(&page);
    let synced = || Ok(manual::run(&steps[0])?.split_whitespace().nth(1).map(str::to_owned));
    let mut seen = Vec::<String>::new();
    wait::until("three states", || {
        seen.extend(synced().map_err(|error: anyhow::Error| error.to_string())?);
        seen.dedup();
        if seen.len() >= 3 { Ok(()) } else { Err(format!("{seen:?}")) }
    })?;
    kubectl::wait_field(second, "curvestandby/site-a", "{.status.phase}", "Ready")?;
    // The first site can send nothing more, and the second one must do without the bucket.
    drop(server);
    // By then, pgbench has flushed the log of the earlier commits.
    std::thread::sleep(Duration::from_secs(5));
    let commits = acknowledged(shop)?;
    destroy(&directory, first, shop)?;

    let (time, began) = (synced()?.context("no state")?, Instant::now());
    manual::run(&steps[1])?;
    println!("the claims were bound after {:.1?}", began.elapsed());
    start_database(second, shop)?;
    println!("PostgreSQL was ready after {:.1?}", began.elapsed());
    ensure!(sql(shop, IS_CONSISTENT)? == "t");
    ensure!(kubectl::exec(shop, "postgres-0", "cat /files/note")? == "uploaded\n");
    let second_of_state: u64 = manual::run(&format!("date -d {time} +%s"))?.trim().parse()?;
    let older = commits.iter().filter(|second| **second < second_of_state).count();
    let found: usize = sql(shop, "select count(*) from pgbench_history")?.parse()?;
    ensure!(older > 1000 && found >= older, "{found} of {older} commits from before {time}");
    destroy(&directory, second, shop)
}
