//! The CurveCluster, pools and file systems that the chart creates, and the StorageClasses that
//! refer to them.

use curve_operator::crd::{CurveCluster, CurveFileSystem, CurvePool};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::api_server::{installed, render_against};
use super::{chart, find, parse, release, render_file};

const CLUSTER: &str = "
cluster:
  create: true
  name: main
  namespace: storage
  spec:
    metaserver: {}
    nodeSets: [{name: a, count: 3, device: {hostPath: /data, size: 10Gi}}]
";
const OTHERS: &str = "
pools: [{name: fast, spec: {failureDomain: zone}}, {name: slow}]
fileSystems: [{name: home, spec: {data: {pool: slow}, quota: 10995116277760}}]
";

fn typed<T: DeserializeOwned>(objects: &[Value], kind: &str, name: &str) -> T {
    let object = find(objects, kind, name);
    serde_json::from_value(object.clone()).unwrap_or_else(|error| panic!("{error}: {object}"))
}

fn resources(objects: &[Value]) -> Vec<&Value> {
    objects.iter().filter(|object| object["apiVersion"] == "curve.io/v1alpha1").collect()
}

fn namespaces(objects: &[Value]) -> Vec<&Value> {
    objects.iter().filter(|object| object["kind"] == "Namespace").collect()
}

/// The cluster and pool of the block class, then the cluster and file system of the file class.
fn targets(objects: &[Value]) -> [&str; 4] {
    let [block, file] = ["curve-block", "curve-file"]
        .map(|name| &find(objects, "StorageClass", name)["parameters"]);
    [&block["cluster"], &block["pool"], &file["cluster"], &file["fileSystem"]]
        .map(|value| value.as_str().expect("a string"))
}

#[test]
fn nothing_is_created_by_default() {
    let objects = render_file("cluster: {name: main}").expect("renders");
    assert!(resources(&objects).is_empty() && namespaces(&objects).is_empty());
    assert_eq!(targets(&objects), ["curve/demo", "default", "curve/demo", "shared"]);
}

#[test]
fn created_resources_are_valid_and_the_classes_refer_to_them() {
    let objects = render_file(&[CLUSTER, OTHERS].concat()).expect("renders");
    let cluster: CurveCluster = typed(&objects, "CurveCluster", "main");
    assert_eq!(cluster.spec.node_sets[0].count, 3);
    assert!(cluster.spec.metaserver.is_some());
    for name in ["fast", "slow"] {
        assert_eq!(typed::<CurvePool>(&objects, "CurvePool", name).spec.cluster, "main");
    }
    assert_eq!(find(&objects, "CurvePool", "fast")["spec"]["failureDomain"], "zone");
    assert_eq!(typed::<CurveFileSystem>(&objects, "CurveFileSystem", "home").spec.cluster, "main");
    // Helm reads every number as a float.
    assert_eq!(find(&objects, "CurveFileSystem", "home")["spec"]["quota"], 10_u64 << 40);
    assert!(resources(&objects).iter().all(|object| object["metadata"]["namespace"] == "storage"));
    assert_eq!(targets(&objects), ["storage/main", "fast", "storage/main", "home"]);
}

#[test]
fn helm_never_deletes_what_holds_data() {
    let objects = render_file(&[CLUSTER, OTHERS].concat()).expect("renders");
    let kept = [resources(&objects), namespaces(&objects)].concat();
    assert_eq!(kept.len(), 5);
    for object in kept {
        assert_eq!(
            object["metadata"]["annotations"]["helm.sh/resource-policy"], "keep",
            "{object}"
        );
    }
}

#[test]
fn the_cluster_names_the_image_of_the_operator() {
    let objects = render_file(CLUSTER).expect("renders");
    let annotations = &find(&objects, "CurveCluster", "main")["metadata"]["annotations"];
    let operator = &find(&objects, "Deployment", "curve-operator")["spec"]["template"]["spec"];
    assert_eq!(annotations["curve.io/operator-image"], operator["containers"][0]["image"]);
}

#[test]
fn explicit_class_values_win() {
    let classes = "storageClass: {pool: slow}\nfileStorageClass: {cluster: other/one}";
    let objects = render_file(&[CLUSTER, OTHERS, classes].concat()).expect("renders");
    assert_eq!(targets(&objects), ["storage/main", "slow", "other/one", "shared"]);
    let later = "pools: [{name: fast}, {name: default}]\nfileSystems: [{name: a}, {name: shared}]";
    let objects = render_file(&[CLUSTER, later].concat()).expect("renders");
    assert_eq!(targets(&objects), ["storage/main", "default", "storage/main", "shared"]);
}

#[test]
fn defaults_that_are_in_use_keep_their_meaning() {
    let demo = installed(&CLUSTER.replace("main", "demo").replace("storage", "curve"));
    let second = render_against(&demo, &[CLUSTER, OTHERS].concat()).expect("renders");
    assert_eq!(targets(&second), ["curve/demo", "default", "curve/demo", "shared"]);
    let more = render_against(&installed(CLUSTER), &[CLUSTER, OTHERS].concat()).expect("renders");
    assert_eq!(targets(&more), ["storage/main", "default", "storage/main", "shared"]);
}

#[test]
fn the_namespace_is_created_unless_another_owner_has_it() {
    let count = |objects: &[Value], values: &str| {
        namespaces(&render_against(objects, values).expect("renders")).len()
    };
    let foreign = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "storage"}});
    assert_eq!(count(&[], CLUSTER), 1);
    assert_eq!(count(&installed(CLUSTER), CLUSTER), 1);
    assert_eq!(count(&[foreign], CLUSTER), 0);
    assert_eq!(count(&[], &CLUSTER.replace("storage", "curve-system")), 0);
}

#[test]
fn pools_can_be_added_to_a_cluster_that_the_chart_does_not_create() {
    let objects = render_file("pools: [{name: '7'}]\nstorageClass: {pool: '7'}").expect("renders");
    let pool: CurvePool = typed(&objects, "CurvePool", "7");
    assert_eq!((pool.metadata.namespace.as_deref(), &*pool.spec.cluster), (Some("curve"), "demo"));
    assert_eq!(resources(&objects).len(), 1);
    assert_eq!(targets(&objects)[1], "7");
}

#[test]
fn values_that_would_never_become_ready_are_refused() {
    let with = |more: &str| [CLUSTER, more].concat();
    for (values, words) in [
        ("cluster: {create: true}".into(), "cluster.spec.nodeSets is empty"),
        (with(OTHERS).replace("metaserver: {}", ""), "cluster.spec.metaserver is unset"),
        (with("pools: [{name: a}, {name: a}]"), "pools[1].name is \"a\""),
        (with("pools: [{name: a, spec: {cluster: b}}]"), "pools[0].spec.cluster is \"b\""),
        (with("pools: [{name: a}]\nfileSystems: [{name: b}]"), "but pools has only a"),
        (with("pools: [{name: a, replicas: 3}]"), "replicas"),
        (CLUSTER.replace("main", "Main"), "Main"),
    ] {
        let refused = render_file(&values).expect_err(&values);
        assert!(refused.contains(words), "{refused}");
    }
}

#[test]
fn the_one_node_values_create_the_one_node_example() {
    let read = |path| std::fs::read_to_string(chart().join(path)).expect(path);
    let objects = render_file(&read("values-one-node.yaml")).expect("renders");
    let example = parse(&read("../../examples/one-node.yaml"));
    let specs = |objects: &[Value]| {
        let describe = |o: &Value| format!("{} {} {}", o["kind"], o["metadata"]["name"], o["spec"]);
        let mut specs: Vec<String> = resources(objects).into_iter().map(describe).collect();
        specs.sort();
        specs
    };
    assert_eq!(specs(&objects), specs(&example));
    assert_eq!(typed::<CurveCluster>(&objects, "CurveCluster", "demo").spec.mds.replicas, 1);
    typed::<CurveFileSystem>(&objects, "CurveFileSystem", "shared");
    assert_eq!(targets(&objects), ["curve/demo", "default", "curve/demo", "shared"]);
}

#[test]
fn the_production_values_create_a_valid_cluster() {
    let path = chart().join("../../examples/values-production.yaml");
    let values = std::fs::read_to_string(path).expect("the example");
    let objects = render_file(&values).expect("renders");
    let cluster: CurveCluster = typed(&objects, "CurveCluster", "main");
    let valid = curve_operator::cluster::validate::validate(&cluster, "image:tag");
    assert!(valid.is_ok(), "{valid:?}");
    typed::<CurveFileSystem>(&objects, "CurveFileSystem", "shared");
    assert_eq!(targets(&objects), ["curve/main", "default", "curve/main", "shared"]);
}

#[test]
fn the_notes_describe_what_was_installed() {
    let notes = |values: &str| {
        let text = release("install", &chart(), &["--dry-run=client"], values).expect("renders");
        text.split_once("NOTES:").expect("notes").1.to_owned()
    };
    let created = notes(&[CLUSTER, OTHERS].concat());
    for words in [
        "kubectl -n storage wait curvecluster/main",
        "pool fast of cluster storage/main",
        "kubectl -n storage delete curveiscsitargets,curvefilesystems --all",
    ] {
        assert!(created.contains(words), "{words}: {created}");
    }
    let missing = "does not create that CurveFileSystem";
    assert!(!created.contains(missing) && notes(CLUSTER).contains(missing));
    let bare = notes("storageClass: {cluster: prod/one}");
    let (_, example) = bare.split_once("<<YAML\n").expect("an example");
    let (example, _) = example.split_once("\nYAML\n").expect("an unindented terminator");
    let cluster: CurveCluster = typed(&parse(example), "CurveCluster", "one");
    assert_eq!(cluster.metadata.namespace.as_deref(), Some("prod"));
}
