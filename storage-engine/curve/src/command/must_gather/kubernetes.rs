//! The Kubernetes objects and container logs of a support bundle. Never reads Secrets or ConfigMaps.

use std::collections::BTreeSet;

use anyhow::Result;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, LogParams};
use kube::core::Request;
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use tokio::time::timeout;

use super::bundle::{Bundle, FETCH_TIMEOUT};
use crate::plugin::Target;

const OURS: &str = "app.kubernetes.io/name=curve";
const LOG_LINES_MAX: i64 = 20_000;
const CURVE_API: &str = "apis/curve.io/v1alpha1";
const STORAGE_API: &str = "apis/storage.k8s.io/v1";
/// API path, resources and label selector.
const NAMESPACED: [(&str, &[&str], &str); 6] = [
    (
        CURVE_API,
        &[
            "curveclusters",
            "curvepools",
            "curvefilesystems",
            "curveiscsitargets",
            "curvebackupschedules",
            "curvestandbys",
            "curveimports",
            "curveexports",
        ],
        "",
    ),
    ("api/v1", &["events"], ""),
    ("api/v1", &["pods", "services", "persistentvolumeclaims"], OURS),
    ("apis/apps/v1", &["statefulsets", "deployments", "daemonsets"], OURS),
    ("apis/batch/v1", &["jobs", "cronjobs"], OURS),
    ("apis/policy/v1", &["poddisruptionbudgets"], OURS),
];
/// API path, resource, and the field with its CSI driver: other drivers' objects may hold passwords.
const CLUSTER_WIDE: [(&str, &str, Option<&str>); 9] = [
    (CURVE_API, "curvenamespacerestores", None),
    (CURVE_API, "curverestores", None),
    (CURVE_API, "curvesnapshotschedules", None),
    (CURVE_API, "curvetenants", None),
    (CURVE_API, "curvewarmups", None),
    ("api/v1", "nodes", None),
    ("api/v1", "persistentvolumes", Some("/spec/csi/driver")),
    (STORAGE_API, "storageclasses", Some("/provisioner")),
    (STORAGE_API, "volumeattachments", Some("/spec/attacher")),
];

pub async fn gather(bundle: &mut Bundle, Target { client, cluster }: &Target) -> Result<()> {
    for (api, resource, driver) in CLUSTER_WIDE {
        let is_ours = |object: &Value| {
            let driver = driver
                .map(|field| object.pointer(field).and_then(Value::as_str).unwrap_or_default());
            driver.is_none_or(|name| name.ends_with(".csi.curve.io"))
                || object["metadata"]["labels"]["app.kubernetes.io/name"] == "curve"
        };
        let found = list(client, format!("/{api}/{resource}"), "").await;
        bundle.add_json(
            &format!("kubernetes/{resource}.json"),
            found.map(|all| all.into_iter().filter(is_ours).collect()),
        )?;
    }
    for namespace in BTreeSet::from([cluster.namespace.clone(), operator_namespace(client).await]) {
        for (api, resources, labels) in NAMESPACED {
            for resource in resources {
                let found =
                    list(client, format!("/{api}/namespaces/{namespace}/{resource}"), labels).await;
                bundle.add_json(
                    &format!("kubernetes/{namespace}/{resource}.json"),
                    found.map(Value::from),
                )?;
            }
        }
        gather_logs(bundle, client, &namespace).await?;
    }
    Ok(())
}

async fn list(client: &Client, path: String, labels: &str) -> Result<Vec<Value>> {
    let request = Request::new(path).list(&ListParams::default().labels(labels))?;
    let mut reply = timeout(FETCH_TIMEOUT, client.request::<Value>(request)).await??;
    Ok(serde_json::from_value(reply["items"].take())?)
}

async fn operator_namespace(client: &Client) -> String {
    let labels = format!("{OURS},app.kubernetes.io/component=operator");
    let found = list(client, "/api/v1/pods".to_owned(), &labels).await.unwrap_or_default();
    found
        .first()
        .and_then(|pod| pod["metadata"]["namespace"].as_str())
        .unwrap_or("curve-system")
        .to_owned()
}

async fn gather_logs(bundle: &mut Bundle, client: &Client, namespace: &str) -> Result<()> {
    let api = &Api::<Pod>::namespaced(client.clone(), namespace);
    let pods = match api.list(&ListParams::default().labels(OURS)).await {
        Ok(pods) => pods,
        Err(error) => return bundle.add(&format!("logs/{namespace}"), Err(error.into())),
    };
    let mut logs = Vec::new();
    for pod in &pods {
        for container in
            pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten())
        {
            let before_restart = (container.restart_count > 0).then_some((true, "previous.log"));
            for (previous, suffix) in [(false, "log")].into_iter().chain(before_restart) {
                let file =
                    format!("logs/{namespace}/{}/{}.{suffix}", pod.name_any(), container.name);
                let params = LogParams {
                    container: Some(container.name.clone()),
                    previous,
                    tail_lines: Some(LOG_LINES_MAX),
                    ..LogParams::default()
                };
                logs.push((file, async move { Ok(api.logs(&pod.name_any(), &params).await?) }));
            }
        }
    }
    bundle.add_all(logs.into_iter()).await
}
