//! The chart's objects for the Prometheus operator and Grafana.

use curve_operator::cluster::names::ANNOTATION_METRICS_ADDRESS;
use serde_json::{Value, json};

use super::{find, render, render_file};

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects.iter().filter(|object| object["kind"] == kind).collect()
}

#[test]
fn each_cluster_is_scraped_with_its_own_certificate() {
    assert!(of_kind(&render(&[]).expect("renders"), "PodMonitor").is_empty());
    let values = |clusters| {
        json!({"monitoring": {"podMonitors": {"enabled": true, "clusters": clusters}}}).to_string()
    };
    let objects = render_file(&values(["a/one", "7/two"])).expect("renders");
    let secret = |monitor: &Value| {
        json!([
            monitor["metadata"]["namespace"],
            monitor.pointer("/spec/podMetricsEndpoints/0/tlsConfig/keySecret/name")
        ])
    };
    let mut secrets = Vec::from_iter(of_kind(&objects, "PodMonitor").into_iter().map(secret));
    secrets.dedup();
    assert_eq!(
        json!(secrets),
        json!([
            ["curve-system", "curve-system-metrics-tls"],
            ["a", "one-scraper-tls"],
            ["7", "two-scraper-tls"]
        ])
    );
    assert!(render_file(&values(["a/one", "two"])).expect_err("no namespace").contains("clusters"));
}

#[test]
fn servers_on_the_host_network_are_scraped_at_their_annotated_address() {
    let objects = render(&["monitoring.podMonitors.enabled=true"]).expect("renders");
    let monitor = super::find(&objects, "PodMonitor", "curve-demo-chunkserver");
    let endpoints = &monitor["spec"]["podMetricsEndpoints"];
    assert!(endpoints[0]["port"] == "metrics" && endpoints[1]["port"].is_null());
    let annotation = ANNOTATION_METRICS_ADDRESS.replace(['.', '/', '-'], "_");
    let source = [format!("__meta_kubernetes_pod_annotation_{annotation}")];
    let expected =
        json!({"action": "replace", "sourceLabels": source, "targetLabel": "__address__"});
    assert_eq!(endpoints[1]["relabelings"][1], expected);
}

#[test]
fn rules_and_dashboards_are_the_plain_files() {
    let objects = render(&[
        "monitoring.rules.enabled=true",
        "monitoring.dashboards.enabled=true",
        "monitoring.labels.release=ops",
    ])
    .expect("renders");
    let read =
        |name| std::fs::read_to_string(super::chart().join("files").join(name)).expect("read");
    let rule = of_kind(&objects, "PrometheusRule")[0];
    assert_eq!(rule["spec"], serde_yaml::from_str::<Value>(&read("alerts.yaml")).expect("YAML"));
    assert_eq!(rule["metadata"]["labels"]["release"], "ops");
    assert_eq!(
        find(&objects, "ConfigMap", "curve-dashboards")["data"]["curve-volume.json"],
        read("dashboards/volume.json")
    );
}
