//! Service discovery, alerts and Grafana's queries with a real Prometheus.

mod cli;
mod dashboard;

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use curve_api::proto::VolumeClaim;
use curve_e2e::manual;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, Running};
use curve_e2e::prometheus::Prometheus;
use serde_json::{Value, json};

const EXPORT_METRICS: &str = "127.0.0.1:19041";
const MOUNT_METRICS: &str = "127.0.0.1:19042";

fn rules() -> Result<Value> {
    Ok(serde_yaml::from_str(&manual::read("charts/curve/files/alerts.yaml")?)?)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Uses the playground's own configuration, and alerts that fire without delay.
fn start_prometheus(playground: &Playground) -> Result<Prometheus> {
    let mut config: Value =
        serde_yaml::from_slice(&fs::read(playground.dir().join("prometheus.yml"))?)?;
    let mut tls = config["scrape_configs"][0]["tls_config"].clone();
    tls["server_name"] = json!("admin.curve.internal");
    config["scrape_configs"].as_array_mut().context("jobs")?.push(json!({
        "job_name": "clients", "scheme": "https", "tls_config": tls,
        "static_configs": [{"targets": [EXPORT_METRICS, MOUNT_METRICS]}],
    }));
    let mut rules = rules()?;
    rules["groups"][0]["rules"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .for_each(|rule| rule["for"] = json!("0s"));
    fs::write(playground.dir().join("rules.json"), rules.to_string())?;
    config["rule_files"] = json!(["rules.json"]);
    Prometheus::start(Command::new("prometheus"), playground.dir(), config)
}

/// Creates the volume `data` with a claim in `shop`, as the operator reports it, and loads it lightly.
fn start_volume(playground: &Playground, claim: &str) -> Result<[Running; 2]> {
    playground.curve(&["volume", "create", "data", "--size", "256Mi", "--iops", "100"])?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let claim = VolumeClaim {
            volume_id: mds.get_volume("data").await?.id,
            namespace: "shop".into(),
            name: claim.into(),
            ..VolumeClaim::default()
        };
        let claims = curve_api::proto::VolumeClaims { claims: vec![claim], ..Default::default() };
        anyhow::Ok(mds.set_claims(&claims).await.into_iter().collect::<Result<(), _>>()?)
    })?;
    let socket = playground.dir().join("nbd");
    let export = playground.export_with("data", &socket, &["--listen-metrics", EXPORT_METRICS])?;
    let mut fio = Command::new("fio");
    fio.args("--name=load --ioengine=nbd --rw=randrw --iodepth=4 --thread".split(' '));
    fio.arg(format!("--uri=nbd+unix:///data?socket={}", socket.display()));
    Ok([Running::start(fio.stdout(Stdio::null()))?, export])
}

fn metric_names(query: &str) -> impl Iterator<Item = &str> {
    let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("curve_") && word.matches('_').count() > 1)
}

#[test]
fn every_alert_has_a_passing_case_and_a_runbook_entry() -> Result<()> {
    manual::run("promtool test rules e2e/monitoring/alerts-test.yaml")?;
    let cases = manual::read("e2e/monitoring/alerts-test.yaml")?;
    let (runbook, reference) =
        (manual::read("docs/monitoring.md")?, manual::read("docs/reference/metrics.md")?);
    for rule in items(&rules()?["groups"][0]["rules"]) {
        let name = rule["alert"].as_str().context("a name")?;
        ensure!(cases.contains(&format!("alertname: {name}\n")), "{name} has no case");
        ensure!(runbook.contains(&format!("### {name}\n")), "{name} has no runbook entry");
        for metric in metric_names(rule["expr"].as_str().context("a query")?) {
            ensure!(reference.contains(&format!("| `{metric}` |")), "{name} uses {metric}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "long"]
fn prometheus_follows_servers_that_are_added_and_removed() -> Result<()> {
    let directory = Directory::create("discovery")?;
    let playground = Playground::start(&directory, &["--device-size", "512Mi"])?;
    let prometheus = start_prometheus(&playground)?;
    let scraped = |count: u32| {
        prometheus.wait_for(&format!("sum(up{{curve_cluster='playground'}}) == {count}"))
    };
    scraped(6)?;
    prometheus.wait_for("count(curve_mds_pool_used_bytes) == 1")?;
    playground.stop()?;
    let playground =
        Playground::start(&directory, &["--device-size", "512Mi", "--chunkservers", "4"])?;
    scraped(7)?;
    cli::shows_progress(&directory, "disk remove chunkserver-3 --wait")?;
    prometheus.wait_for("absent(up{instance='chunkserver-3'})")?;

    let alert = "ALERTS{alertname='CurveMdsQuorumLost', alertstate='firing'}";
    prometheus.wait_for(&format!("absent({alert})"))?;
    let frozen = [playground.freeze_child("mds-0")?, playground.freeze_child("mds-1")?];
    prometheus.wait_for(alert)?;
    drop(frozen);
    prometheus.wait_for(&format!("absent({alert})"))
}

#[test]
fn every_panel_has_data_under_load_and_alerts_fire_and_clear() -> Result<()> {
    let directory = Directory::create("panels")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let _load = start_volume(&playground, "db")?;
    playground.curve(&["fs", "create", "files"])?;
    let cache = format!("--cache-dir={}", directory.path.join("cache").display());
    let mount = Mount::with_options(
        &playground,
        "files",
        directory.path.join("mount"),
        &[&cache, "--cache-size=1Gi", "--listen-metrics", MOUNT_METRICS],
    )?;
    let prometheus = start_prometheus(&playground)?;
    prometheus.wait_for("curve_fs_operations_total")?;
    fs::write(mount.at.join("file"), vec![7; 1 << 20])?;
    cli::shows_progress(&directory, "fs warmup mount")?;
    // The scrub takes two seconds per copyset, and the queries mostly wait for scrapes.
    std::thread::scope(|scope| {
        let scrub =
            scope.spawn(|| cli::shows_progress(&directory, "scrub start --volume data --wait"));
        wait_for_data(&prometheus)?;
        scrub.join().expect("it does not panic")
    })?;

    let alerts = "ALERTS{alertname=~'CurveDataDegraded|CurveServerDown', alertstate='firing'}";
    prometheus.wait_for(&format!("absent({alerts})"))?;
    let frozen = playground.freeze_child("chunkserver-1")?;
    prometheus.wait_for(&format!("count({alerts}) == 2"))?;
    drop(frozen);
    prometheus.wait_for(&format!("absent({alerts})"))?;

    cli::check_bundle_and_backup(&directory)?;
    // The write succeeds after retries, which must count as errors.
    let frozen = playground.freeze_child("s3")?;
    let path = mount.at.join("other");
    let writer = std::thread::spawn(|| fs::write(path, vec![7; 1 << 20]));
    prometheus.wait_for("curve_fs_transferred_bytes_total{op='write'} == 2^21")?;
    playground.kill_child("s3")?;
    drop(frozen);
    writer.join().expect("it does not panic")?;
    prometheus.wait_for("ALERTS{alertname='CurveS3Errors', file_system='files'}")?;
    mount.unmount()
}

fn wait_for_data(prometheus: &Prometheus) -> Result<()> {
    for query in [
        "curve_fs_transferred_bytes_total{op='write'} == 2^20",
        "curve_fs_s3_requests_total{op='put'} > 0",
        "curve_fs_metadata_cache_lookups_total{result='hit'} > 0",
        "curve_volume_throttled_seconds_total{namespace='shop', claim='db'} > 0",
        "curve_mds_volume_used_bytes{namespace='shop', claim='db'} > 0",
    ] {
        prometheus.wait_for(query)?;
    }
    for name in ["cluster", "volume", "file-system"] {
        query_panels(prometheus, name)?;
    }
    Ok(())
}

fn query_panels(prometheus: &Prometheus, name: &str) -> Result<()> {
    let mut text = manual::read(&format!("charts/curve/files/dashboards/{name}.json"))?;
    for (variable, value) in [
        ("$__rate_interval", "5m"),
        ("$cluster", "playground"),
        ("$namespace", "shop"),
        ("$claim", "db"),
        ("$volume", ".*"),
        ("$file_system", "files"),
        ("$client", ".*"),
    ] {
        text = text.replace(variable, value);
    }
    let dashboard: Value = serde_json::from_str(&text)?;
    for variable in items(&dashboard["templating"]["list"]).filter(|it| it["type"] == "query") {
        let arguments = variable["query"].as_str().and_then(|query| {
            query.strip_prefix("label_values(")?.strip_suffix(')')?.rsplit_once(", ")
        });
        let (series, label) = arguments.context("label_values(SERIES, LABEL)")?;
        prometheus.wait_for(&format!("{series} and {{{label}!=''}}"))?;
    }
    ensure!(items(&dashboard["panels"]).count() >= 10, "{name} has lost its panels");
    for target in items(&dashboard["panels"]).flat_map(|panel| items(&panel["targets"])) {
        prometheus.wait_for(target["expr"].as_str().context("a query")?)?;
    }
    Ok(())
}
