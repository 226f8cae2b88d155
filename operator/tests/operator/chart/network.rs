//! Evaluates the chart's NetworkPolicies, which the local cluster's network does not enforce.

use curve_operator::cluster::names::{
    CHUNKSERVER_PORT, MDS_GRPC_PORT, MDS_METRICS_PORT, MDS_RAFT_PORT,
};
use serde_json::{Value, json};

use super::{find, render_file};

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn selects(selector: &Value, labels: &Value) -> bool {
    selector["matchLabels"]
        .as_object()
        .into_iter()
        .flatten()
        .all(|(key, value)| labels[key] == *value)
}

#[test]
fn each_port_is_open_only_to_its_users() {
    let is_policy = |object: &&Value| object["kind"] == "NetworkPolicy";
    assert_eq!(render_file("{}").expect("renders").iter().filter(is_policy).count(), 0);
    let scraper =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "ops"}}});
    let values = json!({
        "networkPolicies": {"enabled": true, "namespaces": ["curve"], "scrapers": [scraper]},
    });
    let objects = render_file(&values.to_string()).expect("renders");
    let open_ports = |namespace: &Value, labels: &Value| {
        let is_peer = |peer: &Value| {
            let is_here = !peer["namespaceSelector"].is_null() || namespace == "curve";
            is_here
                && selects(&peer["podSelector"], labels)
                && selects(
                    &peer["namespaceSelector"],
                    &json!({"kubernetes.io/metadata.name": namespace}),
                )
        };
        let policies = objects
            .iter()
            .filter(is_policy)
            .filter(|policy| policy["metadata"]["namespace"] == "curve");
        let rules = policies.flat_map(|policy| items(&policy["spec"]["ingress"]));
        let rules =
            rules.filter(|rule| rule["from"].is_null() || items(&rule["from"]).any(is_peer));
        let ports: Vec<_> = rules.flat_map(|rule| items(&rule["ports"])).collect();
        [MDS_GRPC_PORT, CHUNKSERVER_PORT, MDS_RAFT_PORT, MDS_METRICS_PORT]
            .map(|wanted| ports.iter().any(|open| open["port"] == wanted))
    };
    for (kind, name) in [
        ("DaemonSet", "curve-agent"),
        ("Deployment", "curve-operator"),
        ("Deployment", "curve-csi-controller"),
    ] {
        let client = find(&objects, kind, name);
        let labels = &client["spec"]["template"]["metadata"]["labels"];
        assert_eq!(
            open_ports(&client["metadata"]["namespace"], labels),
            [true, true, false, false]
        );
    }
    let mds = json!({"app.kubernetes.io/name": "curve", "app.kubernetes.io/component": "mds"});
    assert_eq!(open_ports(&json!("curve"), &mds), [true, true, true, false]);
    assert_eq!(open_ports(&json!("tenant"), &mds), [false; 4]);
    assert_eq!(open_ports(&json!("curve"), &json!({})), [false; 4]);
    assert_eq!(open_ports(&json!("ops"), &json!({})), [false, false, false, true]);
}

#[test]
fn agents_see_the_processes_of_their_node_unless_that_is_turned_off() {
    for (values, expected) in [(json!({}), true), (json!({"agent": {"hostPID": false}}), false)] {
        let objects = render_file(&values.to_string()).expect("renders");
        let pod = &find(&objects, "DaemonSet", "curve-agent")["spec"]["template"]["spec"];
        assert_eq!(pod["hostPID"] == true, expected);
    }
}

#[test]
fn clients_on_the_host_network_are_admitted_only_if_there_are_any() {
    let device = json!({"hostPath": "/data", "size": "1Gi"});
    let sets = json!([{"name": "a", "count": 3, "device": device}]);
    for (agents, provider) in [(false, "pod"), (true, "pod"), (false, "host")] {
        let spec = json!({"nodeSets": sets, "network": {"provider": provider}});
        let values = json!({
            "networkPolicies": {"enabled": true},
            "agent": {"hostNetwork": agents},
            "cluster": {"create": true, "spec": spec},
        });
        let objects = render_file(&values.to_string()).expect("renders");
        let pod = &find(&objects, "DaemonSet", "curve-agent")["spec"]["template"]["spec"];
        assert_eq!(pod["hostNetwork"] == true, agents);
        assert_eq!(pod["dnsPolicy"] == "ClusterFirstWithHostNet", agents);
        let open = json!({"ports": [{"port": MDS_GRPC_PORT}, {"port": CHUNKSERVER_PORT}]});
        let mut rules = objects.iter().flat_map(|object| items(&object["spec"]["ingress"]));
        assert_eq!(rules.any(|rule| *rule == open), agents || provider == "host");
    }
}
