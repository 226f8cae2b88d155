//! `helm upgrade`: immutable fields, and the values of 0.1.0. Helm renders the whole chart before
//! it writes anything, so a template that fails has changed nothing.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::api_server::{installed, render_against};
use super::{SNAPSHOT_API, chart, find, parse, release, render};

#[test]
fn a_change_of_an_immutable_field_is_refused_until_the_class_is_deleted() {
    let before = installed("");
    for (values, kind, name, wanted) in [
        ("storageClass: {fsType: xfs}", "StorageClass", "curve-block", "xfs"),
        ("storageClass: {pool: fast}", "StorageClass", "curve-block", "fast"),
        ("storageClass: {reclaimPolicy: Retain}", "StorageClass", "curve-block", "Retain"),
        ("fileStorageClass: {cluster: a/b}", "StorageClass", "curve-file", "a/b"),
        ("fileStorageClass: {fileSystem: home}", "StorageClass", "curve-file", "home"),
        (
            "snapshotClass: {deletionPolicy: Retain}",
            "VolumeGroupSnapshotClass",
            "curve-block",
            "Retain",
        ),
    ] {
        let refused = render_against(&before, values).expect_err(values);
        let advice = format!("kubectl delete {} {name}", kind.to_lowercase());
        assert!(refused.contains(&advice) && refused.contains(wanted), "{refused}");
        let mut remaining = before.clone();
        remaining.retain(|object| object != find(&before, kind, name));
        let after = render_against(&remaining, values).expect(values);
        assert!(find(&after, kind, name).to_string().contains(wanted), "{values}");
    }
}

#[test]
fn other_changes_pass() {
    let before = installed("");
    for values in ["", "storageClass: {default: true}", "storageClass: {name: xfs, fsType: xfs}"] {
        render_against(&before, values).expect(values);
    }
}

/// `helm rollback` renders nothing, so no template could check it.
#[test]
fn immutable_fields_are_those_of_the_first_release() {
    let objects = render(&[]).expect("renders");
    let block =
        json!({"cluster": "curve/demo", "pool": "default", "csi.storage.k8s.io/fstype": "ext4"});
    let file = json!({"cluster": "curve/demo", "fileSystem": "shared"});
    for (name, driver, parameters, attaches) in [
        ("curve-block", "block.csi.curve.io", block, true),
        ("curve-file", "file.csi.curve.io", file, false),
    ] {
        let class = find(&objects, "StorageClass", name);
        assert_eq!(class["provisioner"], driver);
        assert_eq!(class["parameters"], parameters);
        assert_eq!(class["reclaimPolicy"], "Delete");
        assert_eq!(class["volumeBindingMode"], "Immediate");
        let spec = &find(&objects, "CSIDriver", driver)["spec"];
        assert_eq!(spec["attachRequired"], attaches);
        assert_eq!(spec["volumeLifecycleModes"], json!(["Persistent"]));
    }
    for workload in objects.iter().filter(|object| object["apiVersion"] == "apps/v1") {
        let name = workload["metadata"]["name"].as_str().expect("a name");
        let labels = json!({
            "app.kubernetes.io/name": "curve",
            "app.kubernetes.io/instance": "curve",
            "app.kubernetes.io/component": name.strip_prefix("curve-"),
        });
        assert_eq!(workload["spec"]["selector"], json!({"matchLabels": labels}));
    }
}

/// Removes the resource requests and sidecar versions, which `--reuse-values` keeps as they were.
fn without_reused(mut objects: Vec<Value>) -> Vec<Value> {
    for object in &mut objects {
        let containers = object.pointer_mut("/spec/template/spec/containers");
        for container in containers.and_then(Value::as_array_mut).into_iter().flatten() {
            if container["name"] != "holder" {
                container["resources"].take();
                container["image"].take();
            }
        }
    }
    objects
}

/// `--reuse-values` replaces the chart's values.yaml with the values of the installed release.
#[test]
fn new_values_have_their_defaults_when_the_values_of_the_first_release_are_reused() {
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("chart-{}", std::process::id()));
    assert!(Command::new("cp").arg("-rT").arg(chart()).arg(&copy).status().expect("cp").success());
    fs::write(copy.join("values.yaml"), include_str!("values-0.1.0.yaml")).expect("write");
    let cluster = "{cluster: {create: true, spec: {nodeSets: [{name: a}]}}, pools: [{name: b}]}";
    // A changed default is reused too.
    let args = [SNAPSHOT_API, ["--set", "agent.updateStrategy=RollingUpdate"]].concat();
    for values in ["", cluster, "priorityClasses: {node: high}"] {
        let [reused, fresh] = [&copy, &chart()].map(|chart| {
            without_reused(parse(&release("template", chart, &args, values).expect(values)))
        });
        assert_eq!(reused, fresh, "{values}");
    }
    fs::remove_dir_all(copy).expect("remove the copy");
}
