//! The chart's objects for the Prometheus operator and Grafana.

use serde_json::{Value, json};

use super::{render, render_file};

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
        of_kind(&objects, "ConfigMap")[0]["data"]["curve-volume.json"],
        read("dashboards/volume.json")
    );
}
