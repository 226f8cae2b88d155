//! The Helm chart, rendered by helm itself: `$CURVE_HELM` (`cargo xtask test` sets it), or
//! `helm` of the PATH.

mod api_server;
mod monitoring;
mod network;
mod pods;
mod resources;
mod snapshot_metadata;
mod upgrade;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde::Deserialize;
use serde_json::Value;

/// The rendered objects, or helm's error message.
type Rendered = Result<Vec<Value>, String>;

const SNAPSHOT_API: [&str; 2] = ["--api-versions", "snapshot.storage.k8s.io/v1"];

fn chart() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the repository").join("charts/curve")
}

/// Runs helm with `input` on stdin, and without the developer's kubeconfig.
fn helm(args: &[&str], input: &str) -> Output {
    let program = std::env::var("CURVE_HELM").unwrap_or_else(|_| "helm".into());
    let mut command = Command::new(&program);
    command.args(args).env("KUBECONFIG", "/dev/null");
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.unwrap_or_else(|error| panic!("run {program}: {error}"));
    child.stdin.take().expect("stdin").write_all(input.as_bytes()).expect("write to helm");
    child.wait_with_output().expect("wait for helm")
}

/// Runs `helm VERB` for the release `curve`, with `values` as a values file.
fn release(verb: &str, chart: &Path, args: &[&str], values: &str) -> Result<String, String> {
    let chart = chart.to_str().expect("UTF-8");
    let first = [verb, "curve", chart, "--namespace", "curve-system", "--values", "-"];
    let output = helm(&[&first, args].concat(), values);
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(String::from_utf8(output.stdout).expect("UTF-8"))
}

fn parse(text: &str) -> Vec<Value> {
    let documents = serde_yaml::Deserializer::from_str(text);
    let objects = documents.map(|document| Value::deserialize(document).expect("YAML"));
    objects.filter(|object| !object.is_null()).collect()
}

/// The rendered objects with these `--set` values, for a cluster without the API of snapshots.
fn render(values: &[&str]) -> Rendered {
    render_for(&[], values)
}

/// The same for a cluster that has it.
fn render_with_snapshots(values: &[&str]) -> Rendered {
    render_for(&SNAPSHOT_API, values)
}

fn render_for(cluster: &[&str], values: &[&str]) -> Rendered {
    let mut args = cluster.to_vec();
    args.extend(values.iter().flat_map(|value| ["--set", value]));
    release("template", &chart(), &args, "").map(|text| parse(&text))
}

/// The default objects and the CRDs, which are five times as large and depend on no value.
fn render_with_crds() -> Vec<Value> {
    parse(&release("template", &chart(), &["--include-crds"], "").expect("renders"))
}

/// The rendered objects with a values file of this content.
fn render_file(values: &str) -> Rendered {
    release("template", &chart(), &[], values).map(|text| parse(&text))
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found = objects.iter().find(|o| o["kind"] == kind && o["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("no {kind} {name}"))
}

/// All containers with the pod template that they belong to.
fn containers(objects: &[Value]) -> Vec<(String, Value)> {
    let mut found = Vec::new();
    for object in objects {
        let containers = &object["spec"]["template"]["spec"]["containers"];
        for container in containers.as_array().into_iter().flatten() {
            let pod = object["metadata"]["name"].as_str().unwrap_or_default();
            let name = container["name"].as_str().unwrap_or_default();
            found.push((format!("{pod}/{name}"), container.clone()));
        }
    }
    found
}

#[test]
fn the_chart_passes_lint() {
    let chart = chart();
    let output = helm(&["lint", "--strict", chart.to_str().expect("UTF-8")], "");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn every_component_is_there() {
    let objects = render_with_crds();
    for (kind, name) in [
        ("CustomResourceDefinition", "curveclusters.curve.io"),
        ("CustomResourceDefinition", "curvefilesystems.curve.io"),
        ("CustomResourceDefinition", "curveiscsitargets.curve.io"),
        ("CustomResourceDefinition", "curvepools.curve.io"),
        ("Deployment", "curve-operator"),
        ("Deployment", "curve-csi-controller"),
        ("DaemonSet", "curve-csi-node"),
        ("DaemonSet", "curve-agent"),
        ("DaemonSet", "curve-holder"),
        ("CSIDriver", "block.csi.curve.io"),
        ("CSIDriver", "file.csi.curve.io"),
        ("StorageClass", "curve-block"),
        ("StorageClass", "curve-file"),
    ] {
        find(&objects, kind, name);
    }
    let class = find(&objects, "StorageClass", "curve-block");
    assert_eq!(class["parameters"]["cluster"], "curve/demo");
    assert_eq!(class["allowVolumeExpansion"], true);
    let operator = &find(&objects, "Deployment", "curve-operator")["spec"];
    assert_eq!(operator["replicas"], 2);
}

/// The scheduler waits forever if a driver announces capacity tracking but publishes none.
#[test]
fn both_drivers_announce_capacity_and_publish_it() {
    let objects = render(&[]).expect("renders");
    let all = containers(&objects);
    for (driver, provisioner) in [
        ("block.csi.curve.io", "curve-csi-controller/provisioner"),
        ("file.csi.curve.io", "curve-csi-controller/file-provisioner"),
    ] {
        assert_eq!(find(&objects, "CSIDriver", driver)["spec"]["storageCapacity"], true);
        let (_, sidecar) = all.iter().find(|(name, _)| name == provisioner).expect(provisioner);
        assert!(sidecar["args"].to_string().contains("\"--enable-capacity\""), "{sidecar}");
    }
}

#[test]
fn only_what_touches_the_node_is_privileged() {
    let objects = render_with_snapshots(&[]);
    for (name, container) in containers(&objects.expect("renders")) {
        let context = &container["securityContext"];
        assert_eq!(context["readOnlyRootFilesystem"], true, "{name}");
        if ["curve-agent/agent", "curve-csi-node/driver"].contains(&name.as_str()) {
            assert_eq!(context["privileged"], true, "{name}");
        } else {
            assert_eq!(context["allowPrivilegeEscalation"], false, "{name}");
            let is_root = name == "curve-holder/holder";
            assert_eq!(context["runAsNonRoot"] == true, !is_root, "{name}");
            assert_eq!(context["capabilities"]["drop"][0], "ALL", "{name}");
        }
    }
}

#[test]
fn no_role_has_wildcards_and_only_the_operator_may_read_secrets() {
    let objects = render_with_snapshots(&[]);
    for object in objects.expect("renders") {
        let name = &object["metadata"]["name"];
        for rule in object["rules"].as_array().into_iter().flatten() {
            assert!(!rule.to_string().contains("\"*\""), "{name}: {rule}");
            let mentions = |key: &str, word: &str| {
                rule[key].as_array().is_some_and(|words| words.iter().any(|w| w == word))
            };
            if mentions("resources", "secrets") {
                assert_eq!(name, "curve-operator");
                let lists = mentions("verbs", "list") || mentions("verbs", "watch");
                assert!(object["kind"] == "Role" || !lists, "{rule}");
            }
        }
    }
}

#[test]
fn values_reach_the_objects() {
    let values = [
        "image.repository=registry.example/curve",
        "image.tag=v9",
        "sidecars.registry=localhost",
        "storageClass.cluster=prod/main",
        "csi.kubeletDir=/data/kubelet",
    ];
    let objects = render_with_snapshots(&values);
    let objects = objects.expect("renders");
    for (name, container) in containers(&objects) {
        let image = container["image"].as_str().unwrap_or_default();
        let ours = image == "registry.example/curve:v9";
        let sidecar = image.starts_with("localhost/csi-");
        assert!(ours || sidecar, "{name}: {image}");
    }
    let class = find(&objects, "StorageClass", "curve-block");
    assert_eq!(class["parameters"]["cluster"], "prod/main");
    let node = find(&objects, "DaemonSet", "curve-csi-node").to_string();
    assert!(node.contains("/data/kubelet/plugins_registry") && !node.contains("/var/lib/kubelet"));
}

#[test]
fn cache_values_reach_the_agent() {
    let place = "agent.cache.hostPath=/mnt/cache";
    let objects = render(&[place, "agent.cache.size=100Gi"]).expect("renders");
    let agent = &find(&objects, "DaemonSet", "curve-agent")["spec"]["template"]["spec"];
    let text = agent.to_string();
    for part in [
        "\"--cache-dir=/mnt/cache\",\"--cache-size=100Gi\",\"--cache-write-rate=0\"",
        "\"hostPath\":{\"path\":\"/mnt/cache\",\"type\":\"DirectoryOrCreate\"}",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let sizes = "agent: {cache: {hostPath: /mnt/cache, size: 1.5Ti, writeRate: 200000000}}";
    let text = find(&render_file(sizes).expect("renders"), "DaemonSet", "curve-agent").to_string();
    assert!(text.contains("\"--cache-size=1.5Ti\",\"--cache-write-rate=200000000\""), "{text}");
    let refused = render(&[place]).expect_err("no size");
    assert!(refused.contains("agent.cache") || refused.contains("/agent/cache"), "{refused}");
}

#[test]
fn pods_leave_lost_nodes_unless_that_is_turned_off() {
    for (values, is_on) in
        [("{}", true), ("nodeLoss: null", true), ("nodeLoss: {enabled: false}", false)]
    {
        let objects = render_file(values).expect("renders");
        let has = |kind, words| find(&objects, kind, "curve-operator").to_string().contains(words);
        assert_eq!(
            [has("Deployment", "--node-loss-seconds=30"), has("ClusterRole", "nodes/status")],
            [is_on; 2]
        );
    }
}

#[test]
fn a_value_that_does_not_exist_is_refused() {
    for value in ["operator.replica=2", "storageClass.cluster=demo", "csi.kubeletDir=relative"] {
        let rendered = render(&[value]);
        assert!(rendered.is_err(), "{value}");
    }
}

#[test]
fn the_trim_interval_is_a_duration_or_zero() {
    let schema = std::fs::read_to_string(chart().join("values.schema.json")).expect("the schema");
    assert!(schema.contains(curve_types::DURATION_PATTERN));
    for (value, is_valid) in [("0", true), ("'0'", true), ("1d12h", true), ("24", false)] {
        let values = format!("csi: {{node: {{trimInterval: {value}}}}}");
        assert_eq!(render_file(&values).is_ok(), is_valid, "{value}");
    }
}

#[test]
fn the_storage_classes_can_be_left_out() {
    let objects = render(&["storageClass.create=false", "fileStorageClass.create=false"]);
    assert!(objects.expect("renders").iter().all(|object| object["kind"] != "StorageClass"));
}

fn rules(objects: &[Value]) -> String {
    let rules = objects.iter().filter(|object| !object["rules"].is_null());
    rules.map(|object| object["rules"].to_string()).collect()
}

#[test]
fn snapshots_are_served_where_the_cluster_has_their_api() {
    let objects = render_with_snapshots(&[]).expect("renders");
    let class = find(&objects, "VolumeSnapshotClass", "curve-block");
    assert_eq!(class["driver"], "block.csi.curve.io");
    assert_eq!(class["deletionPolicy"], "Delete");
    let all = containers(&objects);
    let sidecar = all.iter().find(|(name, _)| name == "curve-csi-controller/snapshotter");
    let args = &sidecar.expect("the snapshotter").1["args"];
    let elects = args.as_array().expect("args").iter().any(|arg| arg == "--leader-election");
    assert!(elects, "{args}");
    assert_eq!(find(&objects, "VolumeSnapshotClass", "curve-file")["driver"], "file.csi.curve.io");
    assert!(all.iter().any(|(name, _)| name == "curve-csi-controller/file-snapshotter"));
    assert!(rules(&objects).contains("volumesnapshotcontents/status"));
    let left_out = render_with_snapshots(&["snapshotClass.create=false"]).expect("renders");
    assert!(left_out.iter().all(|object| object["kind"] != "VolumeSnapshotClass"));
}

#[test]
fn snapshot_objects_are_omitted_without_the_snapshot_api() {
    let objects = render(&[]).expect("renders");
    assert!(objects.iter().all(|object| object["kind"] != "VolumeSnapshotClass"));
    assert!(containers(&objects).iter().all(|(name, _)| !name.ends_with("/snapshotter")));
    assert!(!rules(&objects).contains("snapshot.storage.k8s.io"));
}

/// A dead agent's devices fail all IO: only the operator may end agents, after its check.
#[test]
fn an_upgrade_leaves_running_agents_to_the_operator() {
    let manual = ["agent.updateStrategy=OnDelete"];
    let specs = [(&[][..], "RollingUpdate"), (&manual, "OnDelete")].map(|(values, strategy)| {
        let objects = render(values).expect("renders");
        let agent = find(&objects, "DaemonSet", "curve-agent");
        assert_eq!(agent["metadata"]["annotations"]["curve.io/update-strategy"], strategy);
        agent["spec"].clone()
    });
    assert_eq!(specs[0]["updateStrategy"], serde_json::json!({"type": "OnDelete"}));
    assert_eq!(specs[0], specs[1], "the strategy changes no pod");
}

/// The rules in `deploy/kubernetes` of the pinned provisioner, attacher, resizer and snapshotter,
/// without the resizer's access to pods, which it needs only to handle volumes that are in use.
const UPSTREAM_RULES: &str = "
/events list watch create update patch
/nodes get list watch
/persistentvolumeclaims get list watch update
/persistentvolumeclaims/status patch
/persistentvolumes get list watch create patch delete
/pods get
apps/replicasets get
coordination.k8s.io/leases get list watch create update delete
groupsnapshot.storage.k8s.io/volumegroupsnapshotclasses get list watch
groupsnapshot.storage.k8s.io/volumegroupsnapshotcontents get list watch update patch
groupsnapshot.storage.k8s.io/volumegroupsnapshotcontents/status update patch
snapshot.storage.k8s.io/volumesnapshotclasses get list watch
snapshot.storage.k8s.io/volumesnapshotcontents get list watch update patch
snapshot.storage.k8s.io/volumesnapshotcontents/status update patch
snapshot.storage.k8s.io/volumesnapshots get list watch update
storage.k8s.io/csinodes get list watch
storage.k8s.io/csistoragecapacities get list watch create update patch delete
storage.k8s.io/storageclasses get list watch
storage.k8s.io/volumeattachments get list watch patch
storage.k8s.io/volumeattachments/status patch
storage.k8s.io/volumeattributesclasses get list watch";

/// Whether a Role or ClusterRole allows `verb` on `GROUP/RESOURCE`.
fn allows(role: &Value, verb: &str, resource: &str) -> bool {
    let (group, resource) = resource.split_once('/').expect("GROUP/RESOURCE");
    role["rules"].as_array().expect("rules").iter().any(|rule| {
        let wanted = [("apiGroups", group), ("resources", resource), ("verbs", verb)];
        wanted.iter().all(|(key, word)| rule[key].as_array().expect(key).iter().any(|w| w == word))
    })
}

#[test]
fn the_sidecars_have_the_permissions_that_upstream_gives_them() {
    let objects = render_with_snapshots(&[]).expect("renders");
    let roles = ["ClusterRole", "Role"].map(|kind| find(&objects, kind, "curve-csi-controller"));
    for (resource, verbs) in UPSTREAM_RULES.lines().filter_map(|line| line.split_once(' ')) {
        for verb in verbs.split(' ') {
            assert!(roles.iter().any(|role| allows(role, verb, resource)), "{verb} {resource}");
        }
    }
    for (name, container) in containers(&objects) {
        let ignores_pods = container["args"].to_string().contains("volume-inuse-error=false");
        assert_eq!(ignores_pods, name.ends_with("resizer"), "{name}");
    }
}

/// The policy ignores its own errors, so a wrong name in it would go unnoticed.
#[test]
fn the_policy_for_storage_in_use_is_bound_and_reads_a_field_of_the_crd() {
    let objects = render_with_crds();
    let name = "curve-storage-in-use";
    let binding = &find(&objects, "ValidatingAdmissionPolicyBinding", name)["spec"];
    assert_eq!(binding["policyName"], name);
    assert_eq!(binding["paramRef"]["parameterNotFoundAction"], "Allow");
    let policy = &find(&objects, "ValidatingAdmissionPolicy", name)["spec"];
    let crd = &find(&objects, "CustomResourceDefinition", "curveclusters.curve.io")["spec"];
    assert_eq!(policy["paramKind"]["kind"], crd["names"]["kind"]);
    let status = &crd["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"];
    let expression = policy["validations"][0]["expression"].as_str().expect("an expression");
    let (_, field) = expression.rsplit_once("params.status.").expect("a status field");
    assert_eq!(status["properties"][field]["type"], "boolean", "{field}");
}

#[test]
fn a_node_selector_spares_the_nodes_whose_pods_use_volumes() {
    let objects = render_file("csi: {node: {nodeSelector: {disk: 'true'}}}").expect("renders");
    let selected = serde_json::json!({"key": "disk", "operator": "In", "values": ["true"]});
    let in_use = serde_json::json!({"key": "curve.io/in-use", "operator": "Exists"});
    let terms = [selected, in_use].map(|term| serde_json::json!({"matchExpressions": [term]}));
    for name in ["curve-agent", "curve-holder", "curve-csi-node"] {
        let pod = &find(&objects, "DaemonSet", name)["spec"]["template"]["spec"];
        let required =
            &pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(required["nodeSelectorTerms"], serde_json::json!(terms), "{name}");
        assert!(pod["nodeSelector"].is_null() && pod["tolerations"].is_array(), "{name}");
    }
}
