//! Follows docs/databases.md: PostgreSQL is snapshotted under load, restored, and loses its node.

use anyhow::{Result, ensure};
use curve_e2e::{engine, kubectl, kubectl::Namespace, manual};
use xtask::cluster::{Cluster, images};
use xtask::image::archive::{ImageSpec, Layer};
use xtask::image::debian_root;
use xtask::paths::write_atomically;
use xtask::progress::Step;

use crate::chaos_move::Isolated;

const ENTRYPOINT: &str = r#"#!/bin/sh -e
install -d -o postgres -m 700 "$PGDATA" $WAL; install -d -o postgres /run/postgresql
as="setpriv --reuid postgres --regid postgres --init-groups /usr/lib/postgresql/15/bin"
[ -e "$PGDATA/PG_VERSION" ] || $as/initdb --data-checksums ${WAL:+--waldir $WAL}
exec $as/postgres
"#;
/// Every pgbench transaction keeps this true.
pub const IS_CONSISTENT: &str =
    "select sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history";

/// Loads Debian's PostgreSQL in place of the example's image, which cannot be pulled.
pub fn load_stand_in(cluster: &Cluster) -> Result<()> {
    let (dir, step) = (cluster.paths.cache.join("images"), &mut Step::quiet());
    let script = dir.join("postgres-entrypoint");
    write_atomically(&script, ENTRYPOINT.as_bytes())?;
    let layers = &[
        debian_root::layer(&cluster.paths, "postgres", &["postgresql"], step)?,
        Layer::of_files(&dir.join("postgres.layer.tar"), &[("/entrypoint".into(), script)])?,
    ];
    let entrypoint = &["/entrypoint"];
    let spec = ImageSpec {
        repository: "localhost/postgres",
        tag: Some("15"),
        entrypoint,
        env: &[],
        layers,
    };
    images::load_extra(cluster, &[spec.write(&dir)?], step)
}

#[test]
#[ignore = "long: other tests cover snapshots and the move of a volume"]
fn postgresql_is_restored_from_a_snapshot_and_fails_over_without_losing_commits() -> Result<()> {
    engine::wait_healthy()?;
    let cluster = Cluster::open()?;
    load_stand_in(&cluster)?;
    let namespace = Namespace::create("postgres")?;
    let ns = &namespace.0;
    let page = include_str!("../../../docs/databases.md").replace(
        "kubectl apply -f examples/postgres.yaml",
        "sed 's|image: |&localhost/|' examples/postgres.yaml | kubectl apply -f -",
    );
    let blocks = manual::sh_blocks(&page.replace("kubectl ", &format!("kubectl -n {ns} ")));
    let (install, snapshot, restore, fail_over) = (&blocks[0], &blocks[1], &blocks[2], &blocks[3]);
    let shell = |script: &str| {
        kubectl::exec(ns, "postgres-0", &format!("export PGUSER=postgres; {script}"))
    };
    let sql = |query: &str| shell(&format!("psql -qAtc '{query}'"));
    let load = || shell("pgbench -n -R 50 -T 600 >/dev/null 2>&1 & sleep 2");

    manual::run(&format!("PASSWORD=test\n{install}"))?;
    shell("pgbench -qi")?;
    load()?;
    sql("create table marks as select 1 as mark")?;
    manual::run(snapshot)?;
    sql("insert into marks values (10)")?;
    manual::run(restore)?;
    ensure!(sql("select sum(mark) from marks")? == "1\n" && sql(IS_CONSISTENT)? == "t\n");

    load()?;
    let node = engine::node_of(ns, "postgres-0")?;
    sql("insert into marks values (100)")?;
    let isolated = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| manual::run(fail_over));
        let isolated = Isolated::new(&cluster, node.trim_start_matches("node").parse()?);
        waiting.join().expect("no panic").and(isolated)
    })?;
    ensure!(engine::node_of(ns, "postgres-0")? != node);
    ensure!(sql("select sum(mark) from marks")? == "101\n" && sql(IS_CONSISTENT)? == "t\n");
    drop(isolated);
    engine::wait_healthy().map(drop)
}
