//! A read-only Kubernetes API server on loopback, with just enough for helm to render the chart
//! with `lookup`: discovery, and a fixed set of objects.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};

use serde_json::{Value, json};

use super::{Rendered, chart, parse, release};

/// Each API version with its cluster-scoped and its namespaced kinds.
const APIS: [(&str, &[&str], &[&str]); 8] = [
    ("v1", &["Namespace"], &["ConfigMap", "Service", "ServiceAccount", "ResourceQuota"]),
    (
        "admissionregistration.k8s.io/v1",
        &["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"],
        &[],
    ),
    ("apps/v1", &[], &["DaemonSet", "Deployment"]),
    (
        "rbac.authorization.k8s.io/v1",
        &["ClusterRole", "ClusterRoleBinding"],
        &["Role", "RoleBinding"],
    ),
    ("storage.k8s.io/v1", &["StorageClass", "CSIDriver"], &[]),
    ("snapshot.storage.k8s.io/v1", &["VolumeSnapshotClass"], &[]),
    ("groupsnapshot.storage.k8s.io/v1", &["VolumeGroupSnapshotClass"], &[]),
    ("curve.io/v1alpha1", &[], &["CurveCluster", "CurvePool", "CurveFileSystem"]),
];

/// Renders the chart with a values file, for a cluster that contains `objects`.
pub fn render_against(objects: &[Value], values: &str) -> Rendered {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("an address");
    let mut pages = discovery();
    pages.extend(objects.iter().map(|object| (path(object), object.clone())));
    // The thread ends with the test process.
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // Helm reports a connection that fails.
            let _ = stream.and_then(|stream| answer(&stream, &pages));
        }
    });
    let server = format!("--kube-apiserver=http://{address}");
    let args = ["--dry-run=server", "--is-upgrade", "--disable-openapi-validation", &server];
    release("template", &chart(), &args, values).map(|text| parse(&text))
}

/// The objects that Helm would store if it installed the chart with a values file.
pub fn installed(values: &str) -> Vec<Value> {
    let mut objects = render_against(&[], values).expect("renders");
    for object in &mut objects {
        let annotations = &mut object["metadata"]["annotations"];
        annotations["meta.helm.sh/release-name"] = "curve".into();
        annotations["meta.helm.sh/release-namespace"] = "curve-system".into();
    }
    objects
}

fn prefix(api_version: &str) -> String {
    format!("/{}/{api_version}", if api_version == "v1" { "api" } else { "apis" })
}

fn plural(kind: &str) -> String {
    kind.to_lowercase() + if kind.ends_with('s') { "es" } else { "s" }
}

fn path(object: &Value) -> String {
    let text = |pointer| object.pointer(pointer).and_then(Value::as_str).expect(pointer);
    let namespace = object["metadata"]["namespace"].as_str();
    let scope = namespace.map(|namespace| format!("/namespaces/{namespace}")).unwrap_or_default();
    let (prefix, plural) = (prefix(text("/apiVersion")), plural(text("/kind")));
    format!("{prefix}{scope}/{plural}/{}", text("/metadata/name"))
}

fn discovery() -> BTreeMap<String, Value> {
    let (mut pages, mut groups) = (BTreeMap::new(), Vec::new());
    for (api_version, global, namespaced) in APIS {
        let resource = |kind: &&str| json!({"name": plural(kind), "kind": kind, "namespaced": namespaced.contains(kind)});
        let resources: Vec<Value> = global.iter().chain(namespaced).map(resource).collect();
        let list = json!({"groupVersion": api_version, "resources": resources});
        pages.insert(prefix(api_version), list);
        if let Some((name, version)) = api_version.split_once('/') {
            let version = json!({"groupVersion": api_version, "version": version});
            groups.push(json!({"name": name, "versions": [version], "preferredVersion": version}));
        }
    }
    pages.insert("/version".into(), json!({"major": "1", "minor": "33", "gitVersion": "v1.33.0"}));
    pages.insert("/api".into(), json!({"versions": ["v1"]}));
    pages.insert("/apis".into(), json!({"groups": groups}));
    pages
}

fn answer(mut stream: &TcpStream, pages: &BTreeMap<String, Value>) -> std::io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|request| request.split([' ', '?']).nth(1));
    let (status, body) = match path.and_then(|path| pages.get(path)) {
        Some(page) => ("200 OK", page.to_string()),
        None => ("404 Not Found", String::new()),
    };
    let headers = "Content-Type: application/json\r\nConnection: close";
    write!(stream, "HTTP/1.1 {status}\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}
