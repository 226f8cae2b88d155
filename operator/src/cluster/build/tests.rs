use serde_json::Value;

use super::*;
use crate::cluster::plan::placement::Bindings;
use crate::kubernetes::address_family::AddressFamily;
use crate::testing::fixtures::{at, credentials, on_host_devices, settings, validated_with};

/// Everything built, by kind and name, as one JSON document.
fn built(cluster: &ValidatedCluster, bindings: &[Bindings], family: AddressFamily) -> Value {
    let credentials = credentials();
    let inputs = BuildInputs {
        credentials: &credentials,
        held_replicas: &BTreeMap::new(),
        volumes_in_transition: &BTreeSet::new(),
        bindings,
        hostnames: &[("node1".to_owned(), "host-of-node1".to_owned())].into(),
        disruptions: Disruptions {
            mds: 1,
            metaservers: 1,
            chunkservers: 1,
            ..Disruptions::default()
        },
        cluster_id: Some("0a0a0a0a-0000-0000-0000-000000000001"),
        observed: &Observed::default(),
        settings: &Settings { family, ..settings() },
        now: at(0),
    };
    serde_json::to_value(all(build(cluster, &inputs))).expect("JSON")
}

fn all(objects: ClusterObjects) -> BTreeMap<String, Value> {
    let ClusterObjects {
        service_accounts,
        secrets,
        services,
        quota,
        directory_jobs,
        kept_keys,
        volumes,
        stateful_sets,
        disruption_budgets,
        connections,
        access: Access { accounts, roles, role_bindings },
    } = objects;
    let mut all = Vec::new();
    all.extend(service_accounts.iter().map(to_value));
    all.extend(secrets.iter().map(to_value));
    all.extend(services.iter().map(to_value));
    all.extend(quota.iter().map(to_value));
    all.extend(directory_jobs.iter().map(to_value));
    all.push(to_value(&kept_keys));
    all.extend(volumes.iter().map(to_value));
    all.extend(stateful_sets.iter().map(to_value));
    all.extend(disruption_budgets.iter().map(to_value));
    all.extend(connections.iter().map(to_value));
    all.extend(accounts.iter().map(to_value));
    all.extend(roles.iter().map(to_value));
    all.extend(role_bindings.iter().map(to_value));
    let named = |object: Value| {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        (format!("{} {}", text(&object["kind"]), text(&object["metadata"]["name"])), object)
    };
    all.into_iter().map(named).collect()
}

fn to_value<T: serde::Serialize>(object: &T) -> Value {
    serde_json::to_value(object).expect("JSON")
}

fn bound(nodes: &[&str]) -> Bindings {
    nodes.iter().enumerate().map(|(i, node)| (i as u32, (*node).to_owned())).collect()
}

/// Compares with a file of `operator/tests/fixtures`; `CURVE_FIXTURES=write` writes it instead.
fn assert_fixture(name: &str, actual: &Value) {
    let path = format!("{}/tests/fixtures/{name}.json", env!("CARGO_MANIFEST_DIR"));
    if std::env::var("CURVE_FIXTURES").as_deref() == Ok("write") {
        let text = serde_json::to_string_pretty(actual).expect("JSON") + "\n";
        std::fs::write(&path, text).expect("write the fixture");
    }
    let text = std::fs::read_to_string(&path).expect("read the fixture");
    let expected: Value = serde_json::from_str(&text).expect("parse the fixture");
    let (expected, actual) = (expected.as_object(), actual.as_object());
    let (expected, actual) = (expected.expect("an object"), actual.expect("an object"));
    for (object, wanted) in expected {
        assert_eq!(actual.get(object), Some(wanted), "{name}: {object}");
    }
    assert_eq!(actual.len(), expected.len(), "{name}: {:?}", actual.keys());
}

#[test]
fn the_short_form_becomes_these_objects() {
    let nodes = ["node1", "node2", "node3"];
    let cluster = validated_with(json!({}));
    let actual = built(&cluster, &[bound(&nodes), bound(&nodes)], AddressFamily::V4);
    assert_fixture("short", &actual);
}

#[test]
fn the_long_form_becomes_these_objects() {
    let claim = json!({"volumeClaimTemplate": {"storageClassName": "local-nvme", "size": "1Ti"}});
    let resources = json!({"requests": {"cpu": "2", "memory": "4Gi"}, "limits": {"memory": "8Gi"}});
    let placement = json!({
        "nodeSelector": {"disk": "nvme"},
        "tolerations": [{"key": "storage", "operator": "Exists"}],
    });
    let cluster = validated_with(json!({
        "image": {"repository": "registry.example/other", "tag": "9", "pullPolicy": "Always"},
        "mds": {"replicas": 1, "storage": claim, "resources": resources, "placement": placement},
        "nodeSets": [{
            "name": "nvme", "count": 6, "deviceClass": "nvme", "device": claim,
            "resources": resources, "placement": placement,
        }],
        "recovery": {"outAfter": "1h", "bandwidthLimit": "200Mi", "busyBandwidthLimit": "150Mi"},
        "imagePullSecrets": [{"name": "own"}],
        "priorityClassName": "storage",
        "podAnnotations": {"example.com/team": "storage"},
        "podLabels": {"tier": "storage"},
        "serviceAccountAnnotations": {"eks.amazonaws.com/role-arn": "arn:aws:iam::1:role/curve"},
        "env": [{"name": "CURVE_LOG", "value": "debug"}],
    }));
    let actual = built(&cluster, &[Bindings::new(), Bindings::new()], AddressFamily::V6);
    assert_fixture("long", &actual);
}

#[test]
fn a_held_feature_level_reaches_only_the_mds() {
    let cluster = validated_with(json!({"featureLevel": 2}));
    let actual = built(&cluster, &[bound(&["node1"]), bound(&["node1"])], AddressFamily::V4);
    let is_held = |set: &str| {
        let env = actual[set]["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
        env.expect("variables").contains(&json!({"name": "CURVE_FEATURE_LEVEL", "value": "2"}))
    };
    assert!(is_held("StatefulSet demo-mds") && !is_held("StatefulSet demo-default"));
}

#[test]
fn a_log_gets_a_volume_a_claim_and_a_place_in_the_pod() {
    let cluster = validated_with(json!({"nodeSets": [{
        "name": "hdd", "count": 1, "device": {"hostPath": "/hdd", "size": "1Ti"},
        "logDevice": {"hostPath": "/nvme", "size": "4Gi"},
    }]}));
    let actual = built(&cluster, &[bound(&["node1"]), bound(&["node1"])], AddressFamily::V4);
    let volume = &actual["PersistentVolume curve.curve.demo-hdd-0.log"]["spec"];
    let path = volume["local"]["path"].as_str().expect("a path");
    assert!(path.starts_with("/nvme/") && path.ends_with("/demo-hdd-0"), "{path}");
    assert_eq!(volume["claimRef"]["name"], "log-demo-hdd-0");
    assert_eq!(volume["capacity"]["storage"], "4Gi");
    let set = &actual["StatefulSet demo-hdd"]["spec"];
    assert_eq!(set["volumeClaimTemplates"][1]["metadata"]["name"], "log");
    let container = &set["template"]["spec"]["containers"][0];
    let mount = json!({"name": "log", "mountPath": "/log"});
    assert!(container["volumeMounts"].as_array().expect("mounts").contains(&mount));
    let args: Vec<&str> =
        container["args"].as_array().expect("words").iter().filter_map(Value::as_str).collect();
    let flags = ["--log-device", "/log/log", "--log-device-size", "4294967296"];
    assert!(args.windows(4).any(|words| words == flags), "{args:?}");
}

#[test]
fn metaservers_have_a_set_a_service_and_a_budget_of_their_own() {
    let cluster = validated_with(json!({"metaserver": {}}));
    let nodes = ["node1", "node2", "node3"];
    let bindings = [bound(&nodes), bound(&nodes), bound(&nodes)];
    let actual = built(&cluster, &bindings, AddressFamily::V4);
    assert!(actual["Service demo-metaserver"].is_object());
    let budget = &actual["PodDisruptionBudget demo-metaserver"]["spec"];
    assert_eq!(budget["selector"]["matchLabels"]["app.kubernetes.io/component"], "metaserver");
    let volume = &actual["PersistentVolume curve.curve.demo-metaserver-2"]["spec"];
    assert_eq!(volume["capacity"]["storage"], "4Gi");
    let set = &actual["StatefulSet demo-metaserver"]["spec"];
    assert_eq!(set["replicas"], 3);
    let pod = &set["template"]["spec"];
    assert_eq!(pod["serviceAccountName"], "demo-metaserver");
    assert!(actual["ServiceAccount demo-metaserver"].is_object());
    let args: Vec<&str> = pod["containers"][0]["args"]
        .as_array()
        .expect("words")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    assert_eq!(args[0], "metaserver");
    for flags in [["--records", "/data/records"], ["--device-size", "1073741824"]] {
        assert!(args.windows(2).any(|words| words == flags), "{args:?}");
    }
}

#[test]
fn a_set_is_scaled_only_to_its_placed_pods() {
    let cluster = validated_with(json!({}));
    let actual = built(&cluster, &[bound(&["node1"]), bound(&[])], AddressFamily::V4);
    assert_eq!(actual["StatefulSet demo-mds"]["spec"]["replicas"], 1);
    assert_eq!(actual["StatefulSet demo-default"]["spec"]["replicas"], 0);
}

#[test]
fn no_container_may_gain_privileges() {
    let cluster = validated_with(json!({}));
    let actual = built(&cluster, &[bound(&[]), bound(&[])], AddressFamily::V4);
    for set in ["StatefulSet demo-mds", "StatefulSet demo-default"] {
        let pod = &actual[set]["spec"]["template"]["spec"];
        assert_eq!(pod["automountServiceAccountToken"], false);
        assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
        let context = &pod["containers"][0]["securityContext"];
        assert_eq!(context["allowPrivilegeEscalation"], false);
        assert_eq!(context["readOnlyRootFilesystem"], true);
        assert_eq!(context["capabilities"], json!({"drop": ["ALL"]}));
        assert!(pod["hostNetwork"].is_null() && pod["hostPID"].is_null());
    }
}

#[test]
fn connections_wait_for_the_identity_of_the_cluster() {
    let credentials = credentials();
    let inputs = BuildInputs {
        credentials: &credentials,
        held_replicas: &BTreeMap::new(),
        volumes_in_transition: &BTreeSet::new(),
        bindings: &[],
        hostnames: &BTreeMap::new(),
        disruptions: Disruptions {
            mds: 1,
            metaservers: 1,
            chunkservers: 1,
            ..Disruptions::default()
        },
        cluster_id: None,
        observed: &Observed::default(),
        settings: &settings(),
        now: at(0),
    };
    assert!(build(&validated_with(json!({})), &inputs).connections.is_empty());
}

#[test]
fn a_chunkserver_requests_memory_for_its_disk_and_makes_that_its_target() {
    let container = |spec| {
        let actual = built(&validated_with(spec), &[bound(&[]), bound(&[])], AddressFamily::V4);
        actual["StatefulSet demo-default"]["spec"]["template"]["spec"]["containers"][0].clone()
    };
    let targets = |container: &Value| {
        let env = container["env"].as_array().expect("a list").iter();
        Vec::from_iter(env.filter(|it| it["name"] == "CURVE_MEMORY_TARGET").cloned())
    };
    let device = json!({"hostPath": "/var/lib/curve", "size": "4T"});
    let large = container(json!({"nodeSets": [{"name": "default", "count": 3, "device": device}]}));
    assert_eq!(large["resources"]["requests"]["memory"], "1408Mi");
    assert_eq!(targets(&large)[0]["valueFrom"]["resourceFieldRef"]["resource"], "requests.memory");
    let own = json!({"name": "CURVE_MEMORY_TARGET", "value": "2Gi"});
    assert_eq!(targets(&container(json!({"env": [own]}))), [own]);
}

#[test]
fn the_size_of_a_metaserver_bounds_its_records_in_a_directory_of_the_node() {
    let storage = json!({"hostPath": "/var/lib/curve", "size": "5Gi"});
    let cluster = validated_with(json!({"metaserver": {"storage": storage}}));
    let actual = built(&cluster, &[bound(&[]), bound(&[]), bound(&[])], AddressFamily::V4);
    let container =
        &actual["StatefulSet demo-metaserver"]["spec"]["template"]["spec"]["containers"];
    let limit = json!({"name": "CURVE_RECORDS_SIZE", "value": "4294967296"});
    assert!(container[0]["env"].as_array().expect("a list").contains(&limit));
}

#[test]
fn servers_are_critical_request_their_memory_and_return_to_a_node_under_pressure() {
    let cluster = validated_with(json!({"mds": {"resources": {"requests": {"cpu": "1"}}}}));
    let actual = built(&cluster, &[bound(&[]), bound(&[])], AddressFamily::V4);
    assert!(actual["ResourceQuota demo-critical-pods"].is_object());
    for set in ["StatefulSet demo-mds", "StatefulSet demo-default"] {
        let pod = &actual[set]["spec"]["template"]["spec"];
        assert_eq!(pod["priorityClassName"], "system-node-critical");
        assert_eq!(pod["containers"][0]["resources"]["requests"]["memory"], "512Mi");
        assert!(pod["tolerations"].to_string().contains("node.kubernetes.io/disk-pressure"));
    }
    let cluster = validated_with(json!({"priorityClassName": ""}));
    let actual = built(&cluster, &[bound(&[]), bound(&[])], AddressFamily::V4);
    let pod = &actual["StatefulSet demo-mds"]["spec"]["template"]["spec"];
    assert!(pod["priorityClassName"].is_null());
    assert!(actual["ResourceQuota demo-critical-pods"].is_null());
}

#[test]
fn a_raw_disk_is_a_block_volume_that_the_server_uses_whole() {
    let mut block = on_host_devices(&["node1"]);
    block["nodeSets"][0]["device"] =
        json!({"volumeClaimTemplate": {"size": "1Ti", "volumeMode": "Block"}});
    block["nodeSets"][0]["wipeForeignSignatures"] = json!(true);
    for (spec, wipes) in [(on_host_devices(&["node1"]), false), (block, true)] {
        let actual =
            built(&validated_with(spec), &[bound(&[]), bound(&["node1"])], AddressFamily::V4);
        let mode = |set: &str| {
            actual[set]["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"].clone()
        };
        assert_eq!(
            [mode("StatefulSet demo-raw"), mode("StatefulSet demo-mds")],
            ["Block", "Filesystem"]
        );
        let container =
            &actual["StatefulSet demo-raw"]["spec"]["template"]["spec"]["containers"][0];
        let disk = json!([{"name": "device", "devicePath": "/dev/curve-device"}]);
        assert_eq!(container["volumeDevices"], disk);
        let args = container["args"].to_string();
        assert!(args.contains(r#""--device","/dev/curve-device","--listen""#), "{args}");
        assert_eq!(args.contains("--wipe-foreign-signatures"), wipes);
        assert!(!actual.to_string().contains("curve-directories"));
        let volume = &actual["PersistentVolume curve.curve.demo-raw-0"]["spec"];
        assert_eq!(volume["local"]["path"] == "/dev/disk/by-id/disk-0", !wipes);
    }
}

#[test]
fn a_seccomp_profile_applies_to_its_node_set_only() {
    let set = json!({"name": "default", "count": 3, "device": {"hostPath": "/data", "size": "4Gi"}, "seccompProfile": "Unconfined"});
    let actual = built(
        &validated_with(json!({"nodeSets": [set]})),
        &[bound(&[]), bound(&[])],
        AddressFamily::V4,
    );
    for (set, expected) in
        [("StatefulSet demo-mds", "RuntimeDefault"), ("StatefulSet demo-default", "Unconfined")]
    {
        let pod = &actual[set]["spec"]["template"]["spec"];
        assert_eq!(pod["securityContext"]["seccompProfile"]["type"], expected);
    }
}
