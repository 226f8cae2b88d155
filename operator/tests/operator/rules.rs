//! The CEL rules of the CRDs, evaluated as the API server does: what is accepted, what is refused
//! and with which words.

use std::collections::HashMap;
use std::sync::LazyLock;

use curve_operator::crd;
use kube_cel::Validator;
use serde_json::{Value, json};

/// By kind. Generating them takes far longer than evaluating their rules.
static SCHEMAS: LazyLock<HashMap<String, Value>> = LazyLock::new(|| {
    let mut schemas = HashMap::new();
    for (_, definition) in crd::definitions() {
        let schema = definition.spec.versions[0].schema.as_ref().expect("a schema");
        let schema = json!(schema.open_api_v3_schema.as_ref().expect("a schema"));
        schemas.insert(definition.spec.names.kind, without_type_tests(&schema));
    }
    schemas
});

/// kube-cel has no `type()`. An int-or-string is a string if it equals its own text.
fn without_type_tests(schema: &Value) -> Value {
    let mut schema = schema.to_string();
    while let Some((before, rest)) = schema.split_once("type(") {
        let (field, rest) = rest.split_once(") == ").expect("a type test");
        let (test, rest) = match rest.strip_prefix("int") {
            Some(rest) => ("!=", rest),
            None => ("==", rest.strip_prefix("string").expect("int or string")),
        };
        schema = format!("{before}string({field}) {test} {field}{rest}");
    }
    schema.parse().expect("JSON")
}

/// Messages of all rules that refuse `new`, as an update of `old` if given.
fn refusals(kind: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    match Validator::new().validate(&SCHEMAS[kind], new, old) {
        Ok(()) => Vec::new(),
        Err(errors) => errors.iter().map(|error| error.message.clone()).collect(),
    }
}

/// The short form after defaulting, with the value at `pointer` replaced, or removed by `null`.
fn cluster(changes: &[(&str, Value)]) -> Value {
    let mut object = json!({
        "apiVersion": "curve.io/v1alpha1",
        "kind": "CurveCluster",
        "metadata": {"name": "demo", "namespace": "curve"},
        "spec": {
            "mds": {"replicas": 3},
            "nodeSets": [{
                "name": "default",
                "count": 3,
                "device": {"hostPath": "/var/lib/curve", "size": "10Gi"},
            }],
            "recovery": {"outAfter": "10m"},
            "deletionPolicy": "Retain",
        },
    });
    for (pointer, value) in changes {
        let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
        let parent = object.pointer_mut(parent).expect("a parent");
        match parent {
            Value::Array(items) => {
                let index: usize = key.parse().expect("an index");
                items.truncate(index);
                items.push(value.clone());
            }
            _ if value.is_null() => {
                parent.as_object_mut().expect("an object").remove(key);
            }
            _ => parent[key] = value.clone(),
        }
    }
    object
}

const SET: &str = "/spec/nodeSets/0";

fn at(path: &str) -> String {
    format!("{SET}/{path}")
}

#[test]
fn the_short_form_is_accepted_also_when_nothing_changes() {
    let object = cluster(&[]);
    assert_eq!(refusals("CurveCluster", &object, None), [] as [&str; 0]);
    assert_eq!(refusals("CurveCluster", &object, Some(&object)), [] as [&str; 0]);
}

#[test]
fn supported_changes_are_accepted() {
    let old = cluster(&[]);
    let second = json!({
        "name": "more", "count": 1,
        "device": {"volumeClaimTemplate": {"storageClassName": "x", "size": "1Gi"}},
    });
    let changes: [(&str, Value); 10] = [
        (&at("count"), json!(4)),
        (&at("resources"), json!({"requests": {"cpu": "1"}})),
        ("/spec/image", json!({"tag": "2"})),
        ("/spec/recovery/outAfter", json!("30s")),
        ("/spec/recovery/bandwidthLimit", json!("50Mi")),
        ("/spec/nodeSets/1", second),
        ("/spec/nodeSets/0/count", json!(2)),
        ("/spec/nodeSets/0/device/size", json!("20Gi")),
        ("/spec/mds/replicas", json!(5)),
        ("/spec/mds/resources", json!({"requests": {"cpu": "1"}})),
    ];
    for (pointer, value) in changes {
        let new = cluster(&[(pointer, value)]);
        assert_eq!(refusals("CurveCluster", &new, Some(&old)), [] as [&str; 0], "{pointer}");
    }
}

#[test]
fn impossible_values_are_refused_with_the_reason() {
    let claim = json!({"size": "10Gi"});
    let log_claim = json!({"volumeClaimTemplate": {"size": "1Gi"}});
    let log_beside = json!({"hostPath": "/var/lib/curve", "size": "1Gi"});
    let cases: [(&str, Value, &str); 14] = [
        ("/metadata/name", json!("1-demo"), "begins with a letter"),
        ("/metadata/name", json!("a-name-that-is-much-longer-than-it-may-be"), "30 characters"),
        ("/spec/mds/replicas", json!(2), "must be 3, 5, or 1"),
        ("/spec/recovery/outAfter", json!("1s"), "between 10s and 168h"),
        ("/spec/recovery/bandwidthLimit", json!("1Mi"), "16Mi or more"),
        ("/spec/recovery/busyBandwidthLimit", json!("1Mi"), "16Mi or more"),
        ("/spec/deletionPolicy", json!("Destroy"), "confirm it by setting destroyConfirmation"),
        (&at("name"), json!("mds"), "are reserved names"),
        (&at("device/hostPath"), Value::Null, "exactly one of hostPath, hostDevices and"),
        (&at("device/size"), Value::Null, "size goes with hostPath"),
        (&at("device/size"), json!("100Mi"), "512Mi or more"),
        (&at("device/volumeClaimTemplate"), claim, "exactly one of hostPath"),
        (&at("logDevice"), log_claim, "logDevice must be of the same kind"),
        (&at("logDevice"), log_beside, "must be on another disk"),
    ];
    for (pointer, value, words) in cases {
        let object = cluster(&[(pointer, value.clone())]);
        let refusals = refusals("CurveCluster", &object, None);
        assert!(refusals.iter().any(|r| r.contains(words)), "{pointer}={value}: {refusals:?}");
    }
}

#[test]
fn changes_that_would_lose_data_are_refused_with_the_reason() {
    let old = cluster(&[]);
    let claim = json!({"volumeClaimTemplate": {"size": "10Gi"}});
    let storage = json!({"hostPath": "/fast", "size": "1Gi"});
    let cases: [(&str, Value, &str); 5] = [
        (&at("device/hostPath"), json!("/other"), "hostPath is immutable"),
        (&at("device"), claim, "hostPath is immutable"),
        (&at("deviceClass"), json!("ssd"), "deviceClass is immutable"),
        (&at("logDevice"), storage, "logDevice is immutable"),
        ("/spec/mds/replicas", json!(1), "mds.replicas cannot be lowered"),
    ];
    for (pointer, value, words) in cases {
        let new = cluster(&[(pointer, value.clone())]);
        let refusals = refusals("CurveCluster", &new, Some(&old));
        assert!(refusals.iter().any(|r| r.contains(words)), "{pointer}={value}: {refusals:?}");
    }
}

#[test]
fn destroy_needs_the_name_of_this_cluster() {
    let confirmed = |word: &str| {
        cluster(&[
            ("/spec/deletionPolicy", json!("Destroy")),
            ("/spec/destroyConfirmation", json!(word)),
        ])
    };
    assert_eq!(refusals("CurveCluster", &confirmed("demo"), None), [] as [&str; 0]);
    assert_eq!(refusals("CurveCluster", &confirmed("other"), None).len(), 1);
}

fn pool(spec: Value) -> Value {
    json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurvePool",
        "metadata": {"name": "fast", "namespace": "curve"}, "spec": spec,
    })
}

#[test]
fn a_pool_needs_a_majority_after_one_loss_and_changes_nothing_but_its_overcommit() {
    let good = pool(json!({"cluster": "demo", "replicas": 3, "failureDomain": "host"}));
    assert_eq!(refusals("CurvePool", &good, Some(&good)), [] as [&str; 0]);
    let two = pool(json!({"cluster": "demo", "replicas": 2, "failureDomain": "host"}));
    assert!(refusals("CurvePool", &two, None)[0].contains("replicas must be 3 or more"));
    let zone = pool(json!({"cluster": "demo", "replicas": 3, "failureDomain": "zone"}));
    assert!(refusals("CurvePool", &zone, Some(&good))[0].contains("are immutable"));
    let classed = |class: &str| {
        let spec = json!({
            "cluster": "demo", "replicas": 3, "failureDomain": "host", "deviceClass": class,
        });
        pool(spec)
    };
    for (new, old) in
        [(classed("ssd"), &good), (good.clone(), &classed("ssd")), (classed("a"), &classed("b"))]
    {
        assert!(refusals("CurvePool", &new, Some(old))[0].contains("are immutable"));
    }
    let mut raised = good.clone();
    raised["spec"]["overcommitPercent"] = json!(200);
    assert_eq!(refusals("CurvePool", &raised, Some(&good)), [] as [&str; 0]);
    assert_eq!(refusals("CurvePool", &good, Some(&raised)), [] as [&str; 0]);
}

#[test]
fn the_range_of_an_overcommit_is_in_the_schema() {
    let schema = &SCHEMAS["CurvePool"];
    let field = &schema["properties"]["spec"]["properties"]["overcommitPercent"];
    let found = (&field["default"], &field["minimum"], &field["maximum"]);
    let [default, minimum, maximum] = [json!(100), json!(100.0), json!(2000.0)];
    assert_eq!(found, (&default, &minimum, &maximum));
}

fn file_system(data: Value) -> Value {
    json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurveFileSystem",
        "metadata": {"name": "shared", "namespace": "curve"},
        "spec": {"cluster": "demo", "data": data, "deletionPolicy": "Retain"},
    })
}

#[test]
fn file_data_can_only_gain_a_bucket_beside_its_pool() {
    let bucket = json!({"bucket": "files", "credentialsSecret": "keys"});
    let good = [json!({}), json!({"pool": "fast"}), json!({"s3": bucket})].map(file_system);
    for (n, new) in good.iter().enumerate() {
        assert_eq!(refusals("CurveFileSystem", new, Some(new)), [] as [&str; 0]);
        let other = &good[(n + 1) % good.len()];
        assert!(refusals("CurveFileSystem", new, Some(other))[0].contains("data are immutable"));
    }
    let both = file_system(json!({"pool": "fast", "s3": bucket}));
    let is_allowed = |new, old| refusals("CurveFileSystem", new, Some(old)).is_empty();
    assert_eq!(good.each_ref().map(|old| is_allowed(&both, old)), [false, true, false]);
    assert_eq!(good.each_ref().map(|new| is_allowed(new, &both)), [false; 3]);
}

#[test]
fn a_cache_has_a_least_size_and_may_change_with_the_mount_options() {
    let with = |memory: &str, option: &str| {
        let mut object = file_system(json!({}));
        object["spec"]["cache"] = json!({"memory": memory});
        object["spec"]["mountOptions"] = json!([option]);
        object
    };
    let (old, new) = (with("2Gi", "noatime"), with("256Mi", "actimeo=5"));
    assert_eq!(refusals("CurveFileSystem", &new, Some(&old)), [] as [&str; 0]);
    let small = with("255Mi", "noatime");
    assert_eq!(refusals("CurveFileSystem", &small, None), ["memory must be 256Mi or more"]);
}

#[test]
fn the_mount_options_of_a_file_system_are_in_the_schema() {
    let schema = &SCHEMAS["CurveFileSystem"];
    let options = &schema["properties"]["spec"]["properties"]["mountOptions"];
    let pattern = options["items"]["pattern"].as_str().expect("a pattern");
    assert!(pattern.contains("|noatime|") && pattern.contains("|actimeo="), "{pattern}");
}

#[test]
fn a_size_is_any_quantity_and_its_minimum_applies_to_every_spelling() {
    let sized = |size: &Value| cluster(&[(&at("device/size"), size.clone())]);
    let good = [
        (json!("1.5Ti"), 3 << 39),
        (json!("3.84T"), 3_840_000_000_000),
        (json!("1e9"), 1_000_000_000),
        (json!(".5Gi"), 1 << 29),
        (json!(1_u64 << 40), 1_u64 << 40),
    ];
    for (size, bytes) in good {
        assert_eq!(refusals("CurveCluster", &sized(&size), None), [] as [&str; 0], "{size}");
        let read: crd::Quantity = serde_json::from_value(size).expect("a quantity");
        assert_eq!(read.bytes().map(|size| size.0), Ok(bytes));
    }
    for size in [json!("0.4Gi"), json!("5e8"), json!((1 << 29) - 1), json!(-1)] {
        assert_eq!(refusals("CurveCluster", &sized(&size), None), ["size must be 512Mi or more"]);
    }
}

#[test]
fn host_devices_match_the_count_and_a_claim_keeps_its_mode() {
    let with = |count: u32, device: Value| {
        cluster(&[(&at("count"), json!(count)), (&at("device"), device)])
    };
    let disks =
        |count| json!({"hostDevices": vec![json!({"node": "a", "path": "/dev/x/y"}); count]});
    let claim = |mode: &str| json!({"volumeClaimTemplate": {"size": "1Gi", "volumeMode": mode}});
    let plain = with(1, json!({"volumeClaimTemplate": {"size": "1Gi"}}));
    let cases = [
        (with(2, disks(2)), with(1, disks(1)), ""),
        (with(2, disks(1)), with(1, disks(1)), "count must equal the number of entries"),
        (with(1, disks(1)), plain.clone(), "the kind of storage is immutable"),
        (with(1, claim("Filesystem")), plain.clone(), ""),
        (with(1, claim("Block")), plain, "volumeMode is immutable"),
    ];
    for (new, old, words) in cases {
        let refusals = refusals("CurveCluster", &new, Some(&old)).concat();
        assert!(refusals.contains(words) && refusals.is_empty() == words.is_empty(), "{refusals}");
    }
}

#[test]
fn the_rule_of_a_duration_agrees_with_the_parser() {
    let texts = [
        "9s",
        "10s",
        "0.2m",
        "59s",
        "1m",
        "10081m",
        "168h",
        "169h",
        "1h30m",
        "30 mins 1 hour",
        "5 seconds",
        "1.5d",
        "7 days",
        "6d25h",
        "1w",
        "1w1s",
        ".5w",
        "2 weeks",
        "1..5h",
    ];
    for text in texts {
        let scrub = json!({"schedule": "0 1 * * *", "window": text});
        for (change, accepted) in [
            (("/spec/recovery/outAfter", json!(text)), crd::OUT_AFTER_SECS),
            (("/spec/scrub", scrub), crd::SCRUB_WINDOW_SECS),
        ] {
            let refusals = refusals("CurveCluster", &cluster(&[change]), None);
            let parsed = curve_types::parse_duration(text, accepted);
            assert_eq!(refusals.is_empty(), parsed.is_ok(), "{text}: {refusals:?}, {parsed:?}");
        }
    }
}

#[test]
fn vault_needs_exactly_one_way_to_log_in() {
    let refused = |mut vault: Value| {
        vault["address"] = "https://vault".into();
        let security = json!({"masterKey": {"vault": vault}});
        refusals("CurveCluster", &cluster(&[("/spec/security", security)]), None)
    };
    let login = json!({"role": "curve"});
    assert!(refused(json!({"tokenSecret": "token"})).is_empty());
    assert!(refused(json!({"kubernetes": login})).is_empty());
    for vault in [json!({}), json!({"tokenSecret": "token", "kubernetes": login})] {
        assert_eq!(refused(vault), ["set either tokenSecret or kubernetes"]);
    }
}
