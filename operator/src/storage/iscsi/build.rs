//! The Services and Deployments of a CurveIscsiTarget. Pure.
//!
//! Each gateway has its own Service, because logins are redirected to one gateway. It is a
//! Deployment rather than part of a StatefulSet, so that the pod of a lost node is replaced.

use curve_types::{ISCSI_PORT, Portal};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use super::LABEL_TARGET;
use super::dereference::Found;
use crate::cluster::image_pull_secrets;
use crate::context::Settings;
use crate::crd::CurveIscsiTarget;
use crate::kubernetes::labels::{LABEL_COMPONENT, LABEL_HOSTNAME};
use crate::kubernetes::object::typed;
use crate::kubernetes::security;

/// Tells a scraper which cluster's certificate to use.
const LABEL_CLIENT_OF: &str = "curve.io/client-of";
const LABEL_GATEWAY: &str = "curve.io/iscsi-gateway";
const METRICS_PORT: u16 = 7609;
const CLIENT_DIR: &str = "/etc/curve/client";
const CHAP_DIR: &str = "/etc/curve/chap";

/// Selects one gateway, or all.
fn selector(target: &CurveIscsiTarget, gateway: Option<i32>) -> Value {
    json!({LABEL_TARGET: target.name_any(), LABEL_GATEWAY: gateway.map(|index| index.to_string())})
}

/// Without the cluster's labels, which would make its controller treat the pods as servers.
fn labels(target: &CurveIscsiTarget, gateway: Option<i32>) -> Value {
    let mut labels = selector(target, gateway);
    labels["app.kubernetes.io/name"] = json!("curve");
    labels[LABEL_COMPONENT] = json!("iscsi");
    labels[LABEL_CLIENT_OF] = json!(target.spec.cluster);
    labels
}

fn metadata(target: &CurveIscsiTarget, gateway: Option<i32>) -> Value {
    let suffix = gateway.map_or(String::new(), |index| format!("-{index}"));
    json!({
        "name": format!("{}-iscsi{suffix}", target.name_any()),
        "namespace": target.namespace(),
        "labels": labels(target, gateway),
        "ownerReferences": target.controller_owner_ref(&()).as_slice(),
    })
}

/// The portal's Service, then one for each gateway.
pub fn services(target: &CurveIscsiTarget) -> Vec<Service> {
    let service = |gateway| {
        let mut metadata = metadata(target, gateway);
        metadata["annotations"] = json!(target.spec.service.annotations);
        typed(json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": metadata,
            "spec": {
                "type": target.spec.service.type_,
                "selector": selector(target, gateway),
                "ports": [{"name": "iscsi", "port": ISCSI_PORT, "protocol": "TCP"}],
            },
        }))
    };
    std::iter::once(None).chain((0..target.spec.gateways).map(Some)).map(service).collect()
}

/// One for each of `addresses`, if there is a volume to serve. `secret` has their certificate.
pub fn deployments(
    target: &CurveIscsiTarget,
    (found, secret): (&Found, &str),
    portal: &Portal,
    addresses: &[Portal],
    settings: &Settings,
) -> Vec<Deployment> {
    let deployment = |(index, address): (i32, &Portal)| {
        let mut args = vec![
            format!("--config={CLIENT_DIR}/client.toml"),
            format!("--listen={}", settings.family.listen(ISCSI_PORT)),
            format!("--listen-metrics={}", settings.family.listen(METRICS_PORT)),
            format!("--advertise={address}"),
            format!("--portal={portal}"),
            format!("--prefix={}", found.prefix),
            if target.spec.no_auth { "--no-auth".into() } else { format!("--chap-dir={CHAP_DIR}") },
        ];
        args.extend(found.initiators.iter().map(|name| format!("--initiator={name}")));
        args.extend(found.volumes.iter().map(|volume| format!("{}={}", volume.id, volume.name)));
        typed(json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": metadata(target, Some(index)),
            "spec": {
                "replicas": 1,
                "selector": {"matchLabels": selector(target, Some(index))},
                "template": {
                    "metadata": {"labels": labels(target, Some(index))},
                    "spec": pod_spec(target, (found, secret), index, &args, settings),
                },
            },
        }))
    };
    (0..).zip(addresses).filter(|_| !found.volumes.is_empty()).map(deployment).collect()
}

/// A gateway on an unready node may keep its volumes while its Service has no endpoint. Its
/// replacement must take over within open-iscsi's 120 s, so the default of 300 s is too long.
fn tolerations(target: &CurveIscsiTarget) -> Vec<Value> {
    let own = target.spec.placement.iter().flat_map(|placement| &placement.tolerations);
    let brief = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"].map(|key| {
        json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10})
    });
    own.map(|toleration| json!(toleration)).chain(brief).collect()
}

fn pod_spec(
    target: &CurveIscsiTarget,
    (found, secret): (&Found, &str),
    index: i32,
    args: &[String],
    settings: &Settings,
) -> Value {
    let (spec, cluster) = (&target.spec, &found.cluster);
    let chap = spec.chap_secret.clone().map(|secret| ("chap", secret, CHAP_DIR));
    let secrets = [("client", secret.to_owned(), CLIENT_DIR)].into_iter().chain(chap);
    let (volumes, mounts): (Vec<_>, Vec<_>) = secrets
        .map(|(name, secret, dir)| {
            let volume =
                json!({"name": name, "secret": {"secretName": secret, "defaultMode": 0o440}});
            (volume, json!({"name": name, "mountPath": dir, "readOnly": true}))
        })
        .unzip();
    let default = json!({"requests": {"cpu": "50m", "memory": "256Mi"}});
    let other_gateways = json!({
        "matchLabels": selector(target, None),
        "matchExpressions": [{"key": LABEL_GATEWAY, "operator": "NotIn", "values": [index.to_string()]}],
    });
    json!({
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "imagePullSecrets": image_pull_secrets(cluster, settings),
        "nodeSelector": spec.placement.as_ref().map(|placement| &placement.node_selector),
        "tolerations": tolerations(target),
        "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{
            "weight": 100,
            "podAffinityTerm": {"topologyKey": LABEL_HOSTNAME, "labelSelector": other_gateways},
        }]}},
        "securityContext": security::non_root_pod(false),
        "containers": [{
            "name": "iscsi",
            "image": cluster.image,
            "imagePullPolicy": cluster.pull_policy,
            "command": ["/usr/bin/curve", "iscsi", "serve"],
            "args": args,
            "ports": [
                {"name": "iscsi", "containerPort": ISCSI_PORT, "protocol": "TCP"},
                {"name": "metrics", "containerPort": METRICS_PORT, "protocol": "TCP"},
            ],
            "resources": spec.resources.as_ref().map_or(default, |own| json!(own)),
            "readinessProbe": {"tcpSocket": {"port": ISCSI_PORT}, "periodSeconds": 2},
            "securityContext": security::container(),
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": mounts,
        }],
        "volumes": volumes,
    })
}
