//! Follows docs/databases.md with CloudNativePG: three instances under pgbench lose the primary's
//! node, grow, and are recovered from a volume snapshot.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::{engine, manual, wait};
use serde_json::{Value, json};
use xtask::cluster::{Cluster, images, network};
use xtask::image::clients::CloudNativePg;
use xtask::progress::step;

use crate::chaos_move::Isolated;
use crate::local_volumes::{self, LocalPool};

const PG: &str = "clusters.postgresql.cnpg.io/pg";
const INSTANCES: [&str; 3] = ["pg-1", "pg-2", "pg-3"];
/// A class with XFS, because growing a mounted ext4 needs `CAP_SYS_RESOURCE`.
const CLASS: &str = "cloudnative-pg";
/// CoreDNS runs on this node, so it is never the lost one. The operator and the client run there too.
const STABLE_NODE: &str = "node1";
/// Every pgbench transaction keeps this true.
const IS_BALANCED: &str = "select sum(delta) = all (array[
    (select sum(abalance) from pgbench_accounts),
    (select sum(tbalance) from pgbench_tellers),
    (select sum(bbalance) from pgbench_branches)]) from pgbench_history";
const DIGEST: &str = "select
    (select md5(string_agg(a::text, '' order by aid)) from pgbench_accounts a),
    (select md5(string_agg(h::text, '' order by h::text)) from pgbench_history h)";
/// pgbench exits when it loses its server, and reports how many commits were acknowledged. The TCP
/// settings make it notice a server that has become unreachable.
const LOAD: &str = "rm -f /tmp/stop /tmp/stopped; (
    until [ -e /tmp/stop ]; do
      pgbench -n -R 20 -T 10 'connect_timeout=5 tcp_user_timeout=20000 keepalives_idle=5
        keepalives_interval=5' || sleep 2
    done; touch /tmp/stopped) >/tmp/log 2>&1 &";

/// The operator, and the example's cluster in a namespace of its own. Removed on drop.
struct Installation {
    namespace: Namespace,
    /// Holds the operator's manifest and the adapted examples.
    directory: Directory,
    /// The `sh` blocks of the manual's section.
    blocks: Vec<String>,
}

impl Installation {
    /// The volumes are like those of the StorageClass `model`.
    fn create(cluster: &Cluster, model: &str) -> Result<Self> {
        let built = step("CloudNativePG", |step| {
            let built = CloudNativePg::build(&cluster.paths, step)?;
            images::load_extra(cluster, &[built.operator.clone(), built.postgres.clone()], step)?;
            Ok(built)
        })?;
        engine::wait_settled()?;
        let (namespace, directory) = (Namespace::create("cnpg")?, Directory::create("cnpg")?);
        // The pool has no room for the example's sizes.
        let shrink = |text: String| text.replace("1Gi", "400Mi").replace("2Gi", "496Mi");
        for file in ["cluster.yaml", "backup.yaml", "recovery.yaml"] {
            let example = shrink(manual::read(&format!("examples/cloudnative-pg/{file}"))?)
                .replace("ghcr.io/cloudnative-pg/", "localhost/")
                .replace("storageClass: curve-block", &format!("storageClass: {CLASS}"));
            fs::write(directory.path.join(file), example)?;
        }
        let page = shrink(manual::read("docs/databases.md")?)
            .replace("examples/cloudnative-pg", &directory.path.to_string_lossy())
            .replace("kubectl ", &format!("kubectl -n {} ", namespace.0));
        let (_, section) = page.split_once("## CloudNativePG").context("no such section")?;
        let this = Self { blocks: manual::sh_blocks(section), namespace, directory };
        this.install_operator(&built.manifest, model)?;
        this.create_client(&built.postgres.name)?;
        manual::run(&this.blocks[0])?;
        this.client("pgbench -qi")?;
        Ok(this)
    }

    fn manifest(&self) -> String {
        self.directory.path.join("operator.yaml").display().to_string()
    }

    fn install_operator(&self, manifest: &str, model: &str) -> Result<()> {
        // The API server reaches the operator's webhook through a node's kube-proxy.
        let (netns, services) = (network::CONTROL_PLANE_NETNS, network::SERVICE_RANGE);
        manual::run(&format!(
            "ip -n {netns} route replace {services} via {}",
            network::node_ip(1)
        ))?;
        let class = kubectl::run(&["get", "storageclass", model, "-o", "json"])?;
        let mut class: Value = serde_json::from_str(&class)?;
        class["metadata"] = json!({"name": CLASS});
        class["parameters"]["csi.storage.k8s.io/fstype"] = "xfs".into();
        let account = "      serviceAccountName: cnpg-manager\n";
        let manifest = manifest
            .replace(account, &format!("{account}      nodeName: {STABLE_NODE}\n"))
            // With this limit, the operator misses its probes on a busy machine.
            .replace("limits:\n            cpu: 100m\n", "limits:\n");
        fs::write(self.manifest(), format!("{manifest}\n---\n{class:#}"))?;
        kubectl::run(&["apply", "--server-side", "-f", &self.manifest()])?;
        let example = self.directory.path.join("cluster.yaml").display().to_string();
        wait::until("the operator's webhook", || {
            kubectl::run(&["-n", &self.namespace.0, "apply", "--dry-run=server", "-f", &example])
                .map_err(|error| error.to_string())
        })?;
        Ok(())
    }

    /// The client's anti-affinity keeps the first primary off its node.
    fn create_client(&self, image: &str) -> Result<String> {
        let ns = &self.namespace.0;
        kubectl::apply(&format!(
            "apiVersion: v1
kind: Pod
metadata: {{name: client, namespace: {ns}}}
spec:
  nodeName: {STABLE_NODE}
  terminationGracePeriodSeconds: 1
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {{matchLabels: {{cnpg.io/instanceName: pg-1}}}}
  containers:
  - name: client
    image: {image}
    command: [sleep, infinity]
    env:
    - {{name: PGHOST, value: pg-rw}}
    - {{name: PGUSER, value: app}}
    - {{name: PGPASSWORD, valueFrom: {{secretKeyRef: {{name: pg-app, key: password}}}}}}
"
        ))
    }

    fn client(&self, script: &str) -> Result<String> {
        kubectl::exec(&self.namespace.0, "client", script)
    }

    fn sql(&self, instance: &str, query: &str) -> Result<String> {
        let psql = ["-n", &self.namespace.0, "exec", instance, "--", "psql", "-qAtc", query, "app"];
        Ok(kubectl::run(&psql)?.trim().to_owned())
    }

    fn primary(&self) -> Result<String> {
        kubectl::field(&self.namespace.0, PG, "{.status.currentPrimary}")
    }

    fn transactions(&self) -> Result<u64> {
        Ok(self.sql(&self.primary()?, "select count(*) from pgbench_history")?.parse()?)
    }

    /// Waits until the primary has committed more transactions than it has now.
    fn wait_commits(&self) -> Result<()> {
        let mut first = None;
        wait::until("pgbench to commit", || {
            let count = self.transactions().map_err(|error| format!("{error:#}"))?;
            if count >= *first.get_or_insert(count) + 100 { Ok(()) } else { Err(count.to_string()) }
        })
    }

    /// Stops pgbench, and checks that all instances have every acknowledged transaction. Returns the
    /// digest of their data.
    fn stop_and_verify(&self) -> Result<String> {
        let log = wait::until("pgbench to stop", || {
            let log = self.client("touch /tmp/stop; cat /tmp/stopped /tmp/log");
            log.map_err(|error| error.to_string())
        })?;
        let counts = log.lines().filter_map(|line| line.split_once("actually processed: "));
        let acknowledged = counts.map(|(_, count)| count.parse::<u64>()).sum::<Result<u64, _>>()?;
        let (primary, stored) = (self.primary()?, self.transactions()?);
        println!("{acknowledged} transactions were acknowledged, and {stored} are stored");
        // An aborted run may have committed its last transaction without learning of it.
        let aborted = log.matches("Run was aborted").count() as u64;
        ensure!((acknowledged..=acknowledged + aborted).contains(&stored), "{log}");
        ensure!(self.sql(&primary, IS_BALANCED)? == "t", "the balances differ from the history");
        let digest = self.sql(&primary, DIGEST)?;
        for instance in INSTANCES {
            wait::until(&format!("{instance} to have {digest}"), || {
                let found = self.sql(instance, DIGEST).map_err(|error| error.to_string())?;
                if found == digest { Ok(()) } else { Err(found) }
            })?;
        }
        Ok(digest)
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        if std::env::var_os("CURVE_E2E_KEEP").is_none() {
            let _ = kubectl::run(&["delete", "namespace", &self.namespace.0]);
            let _ = kubectl::run(&["delete", "-f", &self.manifest()]);
        }
    }
}

#[test]
#[ignore = "long: it builds CloudNativePG"]
fn the_loss_of_the_primarys_node_loses_no_commit_and_the_instance_returns() -> Result<()> {
    let cluster = Cluster::open()?;
    let pg = Installation::create(&cluster, "curve-block")?;
    let (ns, lost) = (&pg.namespace.0, pg.primary()?);
    let node = engine::node_of(ns, &lost)?;
    ensure!(node != STABLE_NODE, "the primary {lost} runs on {node}");
    let volume = || kubectl::field(ns, &format!("pvc/{lost}"), "{.spec.volumeName}");
    let old_volume = volume()?;
    pg.client(LOAD)?;
    pg.wait_commits()?;

    let started = Instant::now();
    let isolated = Isolated::new(&cluster, node.trim_start_matches("node").parse()?)?;
    wait::until("a new primary", || match pg.primary() {
        Ok(primary) if primary != lost => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    println!("a standby was promoted after {:.0?}", started.elapsed());
    pg.wait_commits()?;
    wait::until(&format!("{lost} to be ready on another node"), || {
        let pods = kubectl::pods(ns, &[]).map_err(|error| format!("{error:#}"))?;
        let has_moved = pods.iter().any(|pod| pod.name == lost && pod.node != node && pod.ready);
        if has_moved { Ok(()) } else { Err(format!("{pods:?}")) }
    })?;
    println!("{lost} was a ready standby after {:.0?}", started.elapsed());
    ensure!(volume()? == old_volume, "{lost} has a new volume");
    drop(isolated);
    engine::wait_settled()?;
    pg.wait_commits()?;
    pg.stop_and_verify().map(drop)
}

#[test]
#[ignore = "long: it builds CloudNativePG"]
fn volumes_grow_under_load_and_a_snapshot_recovers_a_new_cluster() -> Result<()> {
    let pg = Installation::create(&Cluster::open()?, "curve-block")?;
    let (ns, grow, back_up, recover) =
        (&pg.namespace.0, &pg.blocks[1], &pg.blocks[2], &pg.blocks[3]);
    let started = || -> Result<Vec<String>> {
        INSTANCES.iter().map(|name| pg.sql(name, "select pg_postmaster_start_time()")).collect()
    };
    let before = started()?;
    pg.client(LOAD)?;
    manual::run(grow)?;
    for instance in INSTANCES {
        wait::until(&format!("the file system of {instance} to grow"), || {
            let df = kubectl::exec(ns, instance, "df -m --output=size $PGDATA | tail -n1");
            match df.map(|mib| mib.trim().parse::<u64>()) {
                Ok(Ok(mib)) if mib > 400 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
    }
    ensure!(started()? == before, "the expansion restarted an instance");
    pg.wait_commits()?;
    let digest = pg.stop_and_verify()?;

    manual::run(back_up)?;
    pg.client("pgbench -n -t 10")?;
    ensure!(pg.sql(&pg.primary()?, DIGEST)? != digest, "pgbench changed nothing");
    manual::run(recover)?;
    ensure!(pg.sql("pg-recovered-1", DIGEST)? == digest, "the recovered data differs");
    pg.sql("pg-recovered-1", "delete from pgbench_history")?;
    ensure!(
        pg.sql(&pg.primary()?, IS_BALANCED)? == "t",
        "the recovered cluster changed its source"
    );
    kubectl::wait_field(ns, PG, "{.status.readyInstances}", "3")
}

#[test]
#[ignore = "long: it builds CloudNativePG"]
fn instances_on_local_volumes_outlast_the_restart_of_the_primarys_chunkserver() -> Result<()> {
    let _pool = LocalPool::create()?;
    let pg = Installation::create(&Cluster::open()?, local_volumes::CLASS)?;
    let (ns, primary) = (&pg.namespace.0, pg.primary()?);
    let mut chunkserver = String::new();
    for instance in INSTANCES {
        let volume = kubectl::field(ns, &format!("pvc/{instance}"), "{.spec.volumeName}")?;
        let mds = ["-n", engine::NAMESPACE, "exec", "demo-mds-0", "--", "curve", "volume", "show"];
        let shown = kubectl::run(&[&mds[..], &[&volume, "-o", "json"]].concat())?;
        let place = serde_json::from_str::<Value>(&shown)?["local"].take();
        ensure!(place["host"] == engine::node_of(ns, instance)?, "{instance} uses {place}");
        if instance == primary {
            chunkserver = place["chunkserver"].as_str().context("a chunkserver")?.to_owned();
        }
    }
    pg.client(LOAD)?;
    pg.wait_commits()?;
    engine::kill_chunkserver(&chunkserver)?;
    pg.wait_commits()?;
    engine::wait_settled()?;
    ensure!(pg.primary()? == primary, "the pause caused a failover");
    pg.stop_and_verify().map(drop)
}
