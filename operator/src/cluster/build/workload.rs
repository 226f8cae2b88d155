//! StatefulSets of the MDS, the metaservers and the chunkservers.
//!
//! The update strategy is OnDelete: the operator restarts pods one at a time and checks cluster
//! health in between, which the StatefulSet controller cannot do.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ResourceQuota, ServiceAccount};
use serde_json::{Value, json};

use super::master_key::KeyAccess;
use super::{BuildInputs, claims, image_pull_secrets, owner};
use crate::cluster::names::{
    ANNOTATION_IMAGE, ANNOTATION_ZONE, CHUNKSERVER_METRICS_PORT, CHUNKSERVER_PORT, MDS_GRPC_PORT,
    MDS_METRICS_PORT, MDS_RAFT_PORT, claim_template,
};
use crate::cluster::plan::host_network::RANGES_FLAG;
use crate::cluster::plan::placement::{Bindings, local_tolerations, pressure_tolerations};
use crate::cluster::validate::{
    HostNetwork, METASERVER_LOG_SIZE, SetRole, ValidatedCluster, ValidatedSet, ValidatedStorage,
    VolumeKind,
};
use crate::context::Settings;
use crate::crd::exact_quantity;
use crate::kubernetes::address_family::AddressFamily;
use crate::kubernetes::labels::{LABEL_HOSTNAME, LABEL_ZONE};
use crate::kubernetes::object::typed;
use crate::kubernetes::security;

/// A cluster whose devices are all below this size is taken for an evaluation. Its servers request
/// `EVALUATION_CPU`, so that all of them fit on one small node.
const EVALUATION_DEVICE_SIZE: u64 = 100 << 30;
const EVALUATION_CPU: &str = "50m";
/// Default memory request. Servers under load were measured at 300 to 512 MiB.
const MEMORY_REQUEST: u64 = 512 << 20;
/// A chunkserver requests `MEMORY_STEP` more for each `DEVICE_STEP`, which is 256 MiB per TiB.
const MEMORY_STEP: u64 = 64 << 20;
const DEVICE_STEP: u64 = 256 << 30;
/// The operator does not know the size of a node's disk.
const HOST_DEVICE_SIZE_ASSUMED: u64 = 4 << 40;
const MEMORY_TARGET_VARIABLE: &str = "CURVE_MEMORY_TARGET";
/// The classes whose pods kubelet never evicts.
const CRITICAL_CLASSES: [&str; 2] = ["system-node-critical", "system-cluster-critical"];
/// Time for a graceful shutdown, which transfers leadership and writes a checkpoint.
const GRACE_SECONDS: u32 = 30;
const TLS_DIR: &str = "/etc/curve/tls";
const CLIENT_DIR: &str = "/etc/curve/client";
const DATA_DIR: &str = "/data";
const LOG_DIR: &str = "/log";
const DATA_DISK: &str = "/dev/curve-device";
const LOG_DISK: &str = "/dev/curve-log";
const POD_INFO_DIR: &str = "/etc/curve/pod";
/// Where a server on the host network tells its probes which port it has chosen.
const ADDRESS_FILE: &str = "/tmp/metrics-address";
/// An exec probe costs about 0.1 s of processor time, so only a starting server is probed often.
const STARTUP_PROBE_SECONDS: u32 = 2;
const READINESS_PROBE_SECONDS: u32 = 20;
const PROBE_TIMEOUT_SECONDS: u32 = 5;
/// Kubelet never restarts a server for starting slowly: it may be waiting for a quorum.
const STARTUP_FAILURES_MAX: i32 = i32::MAX;

/// One ServiceAccount per component, without a token: no process of a cluster calls Kubernetes.
pub fn build_service_accounts(cluster: &ValidatedCluster) -> Vec<ServiceAccount> {
    let annotations = Some(&cluster.pods.account_annotations).filter(|all| !all.is_empty());
    let account = |component: &str| {
        typed(json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": {
                "name": format!("{}-{component}", cluster.name),
                "namespace": cluster.namespace,
                "labels": cluster.key().labels(),
                "annotations": annotations,
                "ownerReferences": owner(cluster),
            },
            "automountServiceAccountToken": false,
        }))
    };
    let metaserver = cluster.metaserver.iter().map(|set| set.role.component());
    ["mds", "chunkserver"].into_iter().chain(metaserver).map(account).collect()
}

/// GKE admits a critical pod only if a quota in its namespace covers its class. This one limits
/// nothing.
pub fn build_quota(cluster: &ValidatedCluster, settings: &Settings) -> Option<ResourceQuota> {
    priority_class(cluster, settings).filter(|class| CRITICAL_CLASSES.contains(class))?;
    Some(typed(json!({
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": {
            "name": format!("{}-critical-pods", cluster.name),
            "namespace": cluster.namespace,
            "labels": cluster.key().labels(),
            "ownerReferences": owner(cluster),
        },
        "spec": {
            "hard": {"pods": "1G"},
            "scopeSelector": {"matchExpressions": [
                {"scopeName": "PriorityClass", "operator": "In", "values": CRITICAL_CLASSES},
            ]},
        },
    })))
}

fn priority_class<'a>(cluster: &'a ValidatedCluster, settings: &'a Settings) -> Option<&'a str> {
    let class = cluster.pods.priority_class.as_deref().unwrap_or(&settings.priority_class);
    Some(class).filter(|class| !class.is_empty())
}

/// One StatefulSet per set. With local storage, it is scaled only up to the last placed pod.
pub fn build_stateful_sets(
    cluster: &ValidatedCluster,
    inputs: &BuildInputs<'_>,
) -> Vec<StatefulSet> {
    // An apply could bring back a set that is being recreated, with its old claim templates.
    let sets = cluster.sets().zip(inputs.bindings).filter(|(set, _)| {
        let live = inputs.observed.stateful_set(&cluster.set_name(set));
        live.is_none_or(|live| live.metadata.deletion_timestamp.is_none())
    });
    sets.map(|(set, bound)| build_stateful_set(cluster, set, bound, inputs)).collect()
}

fn build_stateful_set(
    cluster: &ValidatedCluster,
    set: &ValidatedSet,
    bound: &Bindings,
    inputs: &BuildInputs<'_>,
) -> StatefulSet {
    let replicas = match set.storage.is_local() {
        // An unplaced ordinal in the middle stays Pending; the pods after it must keep running.
        true => bound.last_key_value().map_or(0, |(last, _)| last + 1),
        false => set.count,
    };
    let mut labels = cluster.pods.labels.clone();
    labels.extend(cluster.set_labels(set));
    let mut annotations = json!({
        "curve.io/authority": inputs.credentials.authority,
        "kubectl.kubernetes.io/default-container": set.role.component(),
    });
    if set.storage.is_local() {
        // Karpenter ignores the node affinity of local volumes, and would remove their node.
        annotations["karpenter.sh/do-not-disrupt"] = json!("true");
    }
    for (name, value) in &cluster.pods.annotations {
        annotations[name] = json!(value);
    }
    typed(json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {
            "name": cluster.set_name(set),
            "namespace": cluster.namespace,
            "labels": cluster.set_labels(set),
            "annotations": {ANNOTATION_IMAGE: cluster.image},
            "ownerReferences": owner(cluster),
        },
        "spec": {
            "serviceName": cluster.set_name(set),
            "replicas": inputs.held_replicas.get(&cluster.set_name(set)).unwrap_or(&replicas),
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"type": "OnDelete"},
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain", "whenScaled": "Retain"},
            "selector": {"matchLabels": cluster.set_selector(set)},
            "template": {
                "metadata": {"labels": labels, "annotations": annotations},
                "spec": pod_spec(cluster, set, inputs),
            },
            "volumeClaimTemplates": claims::templates(cluster, set, inputs.observed),
        },
    }))
}

fn pod_spec(cluster: &ValidatedCluster, set: &ValidatedSet, inputs: &BuildInputs<'_>) -> Value {
    let (local, settings) = (set.storage.is_local(), inputs.settings);
    let mut tolerations = set.tolerations.clone();
    tolerations.extend(pressure_tolerations());
    if local {
        tolerations.extend(local_tolerations());
    }
    let host_network = cluster.host_network_of(set);
    json!({
        "hostNetwork": host_network.map(|_| true),
        "dnsPolicy": host_network.map(|_| "ClusterFirstWithHostNet"),
        "serviceAccountName": format!("{}-{}", cluster.name, set.role.component()),
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": GRACE_SECONDS,
        "nodeSelector": if set.node_selector.is_empty() { Value::Null } else { json!(set.node_selector) },
        "tolerations": tolerations,
        "priorityClassName": priority_class(cluster, settings),
        "imagePullSecrets": image_pull_secrets(cluster, settings),
        "topologySpreadConstraints": if local { Value::Null } else { spread(cluster, set) },
        "securityContext": claims::security_context(cluster, set, inputs.observed),
        "containers": [container(cluster, set, settings.family)],
        "volumes": pod_volumes(cluster, set),
    })
}

/// Spreads pods without local storage evenly across nodes and, where possible, zones.
fn spread(cluster: &ValidatedCluster, set: &ValidatedSet) -> Value {
    let constraint = |key: &str, otherwise: &str| {
        json!({
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": otherwise,
            "nodeTaintsPolicy": "Honor",
            "labelSelector": {"matchLabels": cluster.set_selector(set)},
        })
    };
    let by_node = if set.shares_nodes { "ScheduleAnyway" } else { "DoNotSchedule" };
    json!([constraint(LABEL_HOSTNAME, by_node), constraint(LABEL_ZONE, "ScheduleAnyway")])
}

fn container(cluster: &ValidatedCluster, set: &ValidatedSet, family: AddressFamily) -> Value {
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}});
    let mut env = vec![
        field("POD_NAME", "metadata.name"),
        field("POD_IP", "status.podIP"),
        field("NODE_NAME", "spec.nodeName"),
    ];
    let (mut mounts, disks) = stores(set);
    if matches!(set.storage, ValidatedStorage::HostPath { .. }) {
        let paths = Vec::from_iter(mounts.iter().filter_map(|mount| mount["mountPath"].as_str()));
        env.push(json!({"name": "CURVE_NODE_DIRECTORIES", "value": paths.join(":")}));
    }
    let others = [
        json!({"name": "tls", "mountPath": TLS_DIR, "readOnly": true}),
        json!({"name": "tmp", "mountPath": "/tmp"}),
    ];
    mounts.extend(others);
    let (args, ports) = match &set.role {
        SetRole::Mds => {
            env.push(json!({"name": "CURVE_CONFIG", "value": format!("{CLIENT_DIR}/client.toml")}));
            if let Some(level) = cluster.feature_level {
                env.push(json!({"name": "CURVE_FEATURE_LEVEL", "value": level.to_string()}));
            }
            mounts.push(json!({"name": "client", "mountPath": CLIENT_DIR, "readOnly": true}));
            let keys = KeyAccess::of(cluster.master_key.as_ref());
            env.extend(keys.env);
            mounts.extend(keys.mounts);
            let ports =
                [("grpc", MDS_GRPC_PORT), ("raft", MDS_RAFT_PORT), ("metrics", MDS_METRICS_PORT)];
            (mds_args(cluster, set, family), ports.to_vec())
        }
        SetRole::Metaserver | SetRole::Chunkserver { .. } => {
            env.push(json!({"name": "CURVE_ZONE_FILE", "value": format!("{POD_INFO_DIR}/zone")}));
            env.extend(memory_target(cluster));
            // No volume bounds the records in a directory of the node.
            if let (SetRole::Metaserver, ValidatedStorage::HostPath { size, .. }) =
                (&set.role, &set.storage)
            {
                let size = size.0.saturating_sub(METASERVER_LOG_SIZE.0);
                env.push(json!({"name": "CURVE_RECORDS_SIZE", "value": size.to_string()}));
            }
            mounts.push(json!({"name": "pod", "mountPath": POD_INFO_DIR, "readOnly": true}));
            // From version 1.35, Kubernetes copies the node's zone to this label.
            env.push(field("ZONE", &format!("metadata.labels['{LABEL_ZONE}']")));
            let ports = [("data", CHUNKSERVER_PORT), ("metrics", CHUNKSERVER_METRICS_PORT)];
            (disk_server_args(cluster, set, family), ports.to_vec())
        }
    };
    env.extend(cluster.pods.env.iter().map(|variable| json!(variable)));
    json!({
        "name": set.role.component(),
        "image": cluster.image,
        "imagePullPolicy": cluster.pull_policy,
        "command": ["/usr/bin/curve"],
        "args": args,
        "env": env,
        // On the host network, a declared port would admit only one server to each node.
        "ports": cluster.host_network_of(set).is_none().then(|| container_ports(&ports)),
        "resources": resources(cluster, set),
        "startupProbe": {
            "exec": {"command": health_command(cluster, set)},
            "periodSeconds": STARTUP_PROBE_SECONDS,
            "timeoutSeconds": PROBE_TIMEOUT_SECONDS,
            "failureThreshold": STARTUP_FAILURES_MAX,
        },
        "readinessProbe": {
            "exec": {"command": health_command(cluster, set)},
            "periodSeconds": READINESS_PROBE_SECONDS,
            "timeoutSeconds": PROBE_TIMEOUT_SECONDS,
            "failureThreshold": 2,
        },
        "securityContext": security::container(),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": mounts,
        "volumeDevices": Some(disks).filter(|disks| !disks.is_empty()),
    })
}

fn container_ports(ports: &[(&str, u16)]) -> Value {
    ports
        .iter()
        .map(|(name, port)| json!({"name": name, "containerPort": port, "protocol": "TCP"}))
        .collect()
}

/// The `volumeMounts` and the `volumeDevices` for a pod's claims.
fn stores(set: &ValidatedSet) -> (Vec<Value>, Vec<Value>) {
    let (mut mounts, mut disks) = (Vec::new(), Vec::new());
    for (kind, storage) in set.stores() {
        let name = claim_template(&set.role, kind);
        let (directory, disk) = match kind {
            VolumeKind::Data => (DATA_DIR, DATA_DISK),
            VolumeKind::Log => (LOG_DIR, LOG_DISK),
        };
        match storage.is_raw() {
            true => disks.push(json!({"name": name, "devicePath": disk})),
            false => mounts.push(json!({"name": name, "mountPath": directory})),
        }
    }
    (mounts, disks)
}

/// The set's resources, with the default memory request unless they mention memory.
fn resources(cluster: &ValidatedCluster, set: &ValidatedSet) -> Value {
    let default = || json!({"requests": {"cpu": default_cpu(cluster, set)}});
    let mut resources = set.resources.as_ref().map_or_else(default, |own| json!(own));
    if resources["requests"]["memory"].is_null() && resources["limits"]["memory"].is_null() {
        resources["requests"]["memory"] = json!(exact_quantity(default_memory(set)));
    }
    resources
}

/// Zero for an MDS or a metaserver.
fn device_size(set: &ValidatedSet) -> u64 {
    match (&set.role, &set.storage) {
        (SetRole::Mds | SetRole::Metaserver, _) => 0,
        (_, ValidatedStorage::HostDevices(_)) => HOST_DEVICE_SIZE_ASSUMED,
        (_, storage) => storage.size().0,
    }
}

/// The request sets a server's share of a busy node's CPUs.
fn default_cpu(cluster: &ValidatedCluster, set: &ValidatedSet) -> &'static str {
    let is_evaluation =
        cluster.node_sets.iter().all(|set| device_size(set) < EVALUATION_DEVICE_SIZE);
    match set.role {
        _ if is_evaluation => EVALUATION_CPU,
        SetRole::Mds => "100m",
        SetRole::Metaserver | SetRole::Chunkserver { .. } => "500m",
    }
}

fn default_memory(set: &ValidatedSet) -> u64 {
    MEMORY_REQUEST + device_size(set) / DEVICE_STEP * MEMORY_STEP
}

/// The container's memory request, which defaults to its limit. None if the user sets the variable.
fn memory_target(cluster: &ValidatedCluster) -> Option<Value> {
    let is_set = cluster.pods.env.iter().any(|variable| variable.name == MEMORY_TARGET_VARIABLE);
    let request = json!({"resourceFieldRef": {"resource": "requests.memory", "divisor": "1"}});
    (!is_set).then(|| json!({"name": MEMORY_TARGET_VARIABLE, "valueFrom": request}))
}

fn health_command(cluster: &ValidatedCluster, set: &ValidatedSet) -> Vec<&'static str> {
    let mut command = vec!["/usr/bin/curve", "health", set.role.component(), "--tls-dir", TLS_DIR];
    if cluster.host_network_of(set).is_some() {
        command.extend(["--address-file", ADDRESS_FILE]);
    }
    command
}

fn mds_args(cluster: &ValidatedCluster, set: &ValidatedSet, family: AddressFamily) -> Vec<String> {
    let flags = [
        ("--name", "$(POD_NAME)".into()),
        ("--cluster-name", cluster.name.clone()),
        ("--data-dir", DATA_DIR.into()),
        ("--device-size", set.storage.device_size().0.to_string()),
        ("--listen-grpc", family.listen(MDS_GRPC_PORT)),
        ("--listen-raft", family.listen(MDS_RAFT_PORT)),
        ("--listen-metrics", family.listen(MDS_METRICS_PORT)),
        ("--tls-dir", TLS_DIR.into()),
        ("--out-after-secs", cluster.out_after.as_secs().to_string()),
    ];
    let peers = (0..set.count).map(|ordinal| {
        let (name, host) = (cluster.pod_name(set, ordinal), cluster.pod_host(set, ordinal));
        ("--peer", format!("{name},{host}:{MDS_GRPC_PORT},{host}:{MDS_RAFT_PORT}"))
    });
    words("mds", flags.into_iter().chain(peers))
}

/// Arguments of a chunkserver or metaserver.
fn disk_server_args(
    cluster: &ValidatedCluster,
    set: &ValidatedSet,
    family: AddressFamily,
) -> Vec<String> {
    let (device_size, own) = match &set.role {
        SetRole::Metaserver => {
            (METASERVER_LOG_SIZE, Some(("--records", format!("{DATA_DIR}/records"))))
        }
        role => {
            let class = role.device_class().map(|class| ("--device-class", class.to_owned()));
            (set.storage.device_size(), class)
        }
    };
    let flags = [
        ("--name", "$(POD_NAME)".to_owned()),
        ("--host", "$(NODE_NAME)".into()),
        ("--zone", "$(ZONE)".into()),
    ];
    // A raw disk is used whole.
    let device = match set.storage.is_raw() {
        true => vec![("--device", DATA_DISK.to_owned())],
        false => vec![
            ("--device", format!("{DATA_DIR}/device")),
            ("--device-size", device_size.0.to_string()),
        ],
    };
    let network = address_flags(cluster, family).into_iter().chain([
        ("--mds", cluster.mds_endpoints_for_pods().join(",")),
        ("--tls-dir", TLS_DIR.into()),
    ]);
    let log = set.log.iter().flat_map(|log| match log.is_raw() {
        true => vec![("--log-device", LOG_DISK.to_owned())],
        false => vec![
            ("--log-device", format!("{LOG_DIR}/log")),
            ("--log-device-size", log.device_size().0.to_string()),
        ],
    });
    let rate = cluster.recovery_rate.map(|rate| ("--recovery-rate", rate.0.to_string()));
    let busy = cluster.busy_recovery_rate.map(|rate| ("--busy-recovery-rate", rate.0.to_string()));
    let rates = rate.into_iter().chain(busy);
    let flags = flags.into_iter().chain(device).chain(network).chain(own).chain(log).chain(rates);
    let mut words = words(set.role.component(), flags);
    if set.wipes && set.stores().any(|(_, storage)| storage.is_raw()) {
        words.push("--wipe-foreign-signatures".into());
    }
    words
}

fn address_flags(cluster: &ValidatedCluster, family: AddressFamily) -> Vec<(&'static str, String)> {
    let Some(HostNetwork { ranges }) = &cluster.host_network else {
        return vec![
            ("--listen", family.listen(CHUNKSERVER_PORT)),
            ("--advertise", family.with_port("$(POD_IP)", CHUNKSERVER_PORT)),
            ("--listen-metrics", family.listen(CHUNKSERVER_METRICS_PORT)),
        ];
    };
    let ranges = match ranges.is_empty() {
        // A pod on the host network has the address of its Node.
        true => "$(POD_IP)".to_owned(),
        false => Vec::from_iter(ranges.iter().map(ToString::to_string)).join(","),
    };
    vec![(RANGES_FLAG, ranges), ("--address-file", ADDRESS_FILE.into())]
}

/// Flattens a subcommand and its flags into an argument list.
fn words(role: &str, flags: impl Iterator<Item = (&'static str, String)>) -> Vec<String> {
    let flags = flags.flat_map(|(flag, value)| [flag.to_owned(), value]);
    std::iter::once(role.to_owned()).chain(flags).collect()
}

fn pod_volumes(cluster: &ValidatedCluster, set: &ValidatedSet) -> Vec<Value> {
    let key = cluster.key();
    let secret = |name: &str, secret: String| json!({"name": name, "secret": {"secretName": secret, "defaultMode": 0o400}});
    let mut volumes = vec![json!({"name": "tmp", "emptyDir": {"sizeLimit": "64Mi"}})];
    match set.role {
        SetRole::Mds => {
            volumes.push(secret("tls", key.mds_secret()));
            volumes.push(secret("client", key.admin_secret()));
            volumes.extend(KeyAccess::of(cluster.master_key.as_ref()).volumes);
        }
        SetRole::Metaserver | SetRole::Chunkserver { .. } => {
            volumes.push(secret("tls", key.chunkserver_secret()));
            let zone = format!("metadata.annotations['{ANNOTATION_ZONE}']");
            let item = json!({"path": "zone", "fieldRef": {"apiVersion": "v1", "fieldPath": zone}});
            volumes.push(json!({"name": "pod", "downwardAPI": {"items": [item]}}));
        }
    }
    volumes
}
