//! Prometheus on the local cluster, configured from the examples or from the chart's PodMonitors.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use curve_e2e::playground::Directory;
use curve_e2e::prometheus::Prometheus;
use curve_e2e::{kubectl, manual, wait};
use serde_json::{Value, json};
use xtask::deploy::RELEASE_NAMESPACE;
use xtask::paths::Paths;

/// Debian's Prometheus for the cluster `namespace/name`. It resolves names as a pod does.
pub fn from_example(directory: &Path, namespace: &str, name: &str) -> Result<Prometheus> {
    let dns = wait::until("a ready CoreDNS pod", || {
        let pods = kubectl::pods("kube-system", &["-l", "k8s-app=kube-dns"]);
        let pods = pods.map_err(|error| error.to_string())?;
        let ready = pods.iter().find(|pod| pod.ready);
        ready.and_then(|pod| pod.ip).ok_or_else(|| format!("{pods:?}"))
    })?;
    let resolver = format!("nameserver {dns}\nsearch cluster.local\noptions ndots:5\n");
    fs::write(directory.join("resolv.conf"), resolver)?;
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "--propagation=slave",
        "sh",
        "-ec",
        "mount --bind resolv.conf /etc/resolv.conf; exec prometheus \"$@\"",
        "sh",
    ]);
    Prometheus::start(
        command,
        directory,
        example(directory, "prometheus-dns.yml", namespace, name)?,
    )
}

fn example(directory: &Path, file: &str, namespace: &str, name: &str) -> Result<Value> {
    save_secret(directory, RELEASE_NAMESPACE, "curve-system-metrics-tls")?;
    save_secret(directory, namespace, &format!("{name}-scraper-tls"))?;
    let text = manual::read(&format!("examples/monitoring/{file}"))?
        .replace("/etc/curve/", "")
        .replace("curve/demo", &format!("{namespace}/demo"))
        .replace(".curve.svc", &format!(".{namespace}.svc"))
        .replace("demo", name);
    Ok(serde_yaml::from_str(&text)?)
}

/// Translates the PodMonitors of `curve/demo` to scrape jobs, in place of the Prometheus operator.
fn from_chart(directory: &Path) -> Result<Value> {
    let text = manual::run(
        "helm template curve charts/curve -n curve-system -s templates/monitoring.yaml \
         --set monitoring.podMonitors.enabled=true",
    )?;
    let text = text.replace("sourceLabels", "source_labels").replace("targetLabel", "target_label");
    let jobs = text
        .split("---\n")
        .filter(|yaml| yaml.contains("kind: PodMonitor"))
        .map(|yaml| job(directory, &serde_yaml::from_str(yaml)?));
    Ok(json!({"scrape_configs": jobs.collect::<Result<Value>>()?}))
}

fn job(directory: &Path, monitor: &Value) -> Result<Value> {
    let text = |value: &Value| value.to_string().replace(['"', '[', ']'], "");
    let (selector, endpoint) =
        (&monitor["spec"]["selector"], &monitor["spec"]["podMetricsEndpoints"][0]);
    let (namespace, tls, set) = (
        text(&monitor["metadata"]["namespace"]),
        &endpoint["tlsConfig"],
        &selector["matchExpressions"][0],
    );
    save_secret(directory, &namespace, &text(&tls["keySecret"]["name"]))?;
    let file = |entry: &Value| format!("{}/{}", text(&entry["name"]), text(&entry["key"]));
    let mut labels = format!("{} in ({})", text(&set["key"]), text(&set["values"]));
    for (key, value) in selector["matchLabels"].as_object().context("matchLabels")? {
        labels += &format!(",{key}={}", text(value));
    }
    let mut relabel = vec![
        json!({"source_labels": ["__meta_kubernetes_pod_container_port_name"],
            "regex": endpoint["port"], "action": "keep"}),
        json!({"source_labels": ["__meta_kubernetes_namespace"], "target_label": "namespace"}),
    ];
    relabel.extend_from_slice(endpoint["relabelings"].as_array().context("relabelings")?);
    Ok(json!({
        "job_name": monitor["metadata"]["name"],
        "scheme": endpoint["scheme"],
        "honor_labels": endpoint["honorLabels"],
        "tls_config": {
            "server_name": tls["serverName"], "ca_file": file(&tls["ca"]["secret"]),
            "cert_file": file(&tls["cert"]["secret"]), "key_file": file(&tls["keySecret"]),
        },
        "kubernetes_sd_configs": [{
            "role": "pod", "namespaces": {"names": [namespace]},
            "selectors": [{"role": "pod", "label": labels}],
        }],
        "relabel_configs": relabel,
    }))
}

fn save_secret(directory: &Path, namespace: &str, name: &str) -> Result<()> {
    fs::create_dir_all(directory.join(name))?;
    for key in ["ca.crt", "tls.crt", "tls.key"] {
        let template = format!("go-template={{{{index .data \"{key}\" | base64decode}}}}");
        fs::write(
            directory.join(name).join(key),
            kubectl::run(&["-n", namespace, "get", "secret", name, "-o", &template])?,
        )?;
    }
    Ok(())
}

#[test]
#[ignore = "long: needs conda-forge"]
fn kubernetes_service_discovery_finds_every_pod() -> Result<()> {
    let (paths, directory) = (Paths::from_env()?, Directory::create("pod-discovery")?);
    let (program, at) =
        (xtask::conda::PROMETHEUS.install(&paths)?.join("prometheus"), &directory.path);
    for mut config in [example(at, "prometheus.yml", "curve", "demo")?, from_chart(at)?] {
        for job in config["scrape_configs"].as_array_mut().context("jobs")? {
            job["kubernetes_sd_configs"][0]["kubeconfig_file"] = json!(paths.admin_kubeconfig());
        }
        let prometheus = Prometheus::start(Command::new(&program), at, config)?;
        prometheus.wait_for("count(count by (curve_component) (up)) >= 6 and min(up) == 1")?;
        prometheus
            .wait_for("up{curve_cluster='curve/demo', instance='demo-default-2', node!=''}")?;
        drop(prometheus);
        fs::remove_dir_all(at.join("tsdb"))?;
    }
    Ok(())
}
