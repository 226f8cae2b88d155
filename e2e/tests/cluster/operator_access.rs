//! Each service account can read only its own connection Secrets, and only while its node exists.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use curve_client::{MdsClient, MdsErrorKind};
use curve_e2e::kubectl::{self, SecretAccess};
use curve_e2e::{engine, wait};
use curve_wire::pki::Identity;
use xtask::deploy::RELEASE_NAMESPACE;

/// Secrets of the Helm release and of the cluster.
const SECRETS: [(&str, &str); 6] = [
    (RELEASE_NAMESPACE, "curve-system-ca"),
    (RELEASE_NAMESPACE, "curve-system-metrics-tls"),
    (RELEASE_NAMESPACE, "curve-curve-demo-csi"),
    (RELEASE_NAMESPACE, "curve-curve-demo-node-node1"),
    (engine::NAMESPACE, "demo-ca"),
    (engine::NAMESPACE, "demo-mds-tls"),
];

#[test]
fn an_account_may_read_its_own_connections_and_no_other_secret() -> Result<()> {
    engine::wait_healthy()?;
    for (namespace, secret) in SECRETS {
        kubectl::run(&["-n", namespace, "get", "secret", secret])?;
    }
    let mut cases = Vec::new();
    for (account, own) in [
        ("curve-system:curve-agent", None),
        ("curve-system:curve.curve.demo.node.node1", Some("curve-curve-demo-node-node1")),
        ("curve-system:curve.curve.demo.node.node2", None),
        ("curve-system:curve-csi-controller", Some("curve-curve-demo-csi")),
        ("curve-system:curve-csi-node", None),
        ("curve:demo-mds", None),
        ("curve:demo-chunkserver", None),
    ] {
        for (namespace, secret) in SECRETS {
            let access = SecretAccess { account, verb: "get", namespace, secret };
            cases.push((access, own == Some(secret)));
        }
        for namespace in [RELEASE_NAMESPACE, engine::NAMESPACE] {
            for verb in ["list", "watch", "patch", "delete"] {
                cases.push((SecretAccess { account, verb, namespace, secret: "" }, false));
            }
        }
    }
    let (account, namespace) = ("curve-system:curve-operator", engine::NAMESPACE);
    cases.push((SecretAccess { account, verb: "get", namespace, secret: "demo-ca" }, true));
    cases.push((SecretAccess { account, verb: "list", namespace, secret: "" }, false));
    kubectl::ensure_access(&cases)
}

#[test]
fn an_agent_gets_a_token_only_for_the_account_of_its_node() -> Result<()> {
    engine::wait_healthy()?;
    let selection =
        ["-l", "app.kubernetes.io/component=agent", "--field-selector", "spec.nodeName=node1"];
    let pods = kubectl::run(
        &[&["-n", RELEASE_NAMESPACE, "get", "pods", "-o", "name"][..], &selection].concat(),
    )?;
    let pod = format!("--bound-object-name={}", pods.trim().trim_start_matches("pod/"));
    let token = |args: &[&str]| {
        kubectl::run(&[&["-n", RELEASE_NAMESPACE, "create", "token"], args].concat())
    };
    let (of_pod, unbound) =
        (token(&["curve-agent", "--bound-object-kind=Pod", &pod])?, token(&["curve-agent"])?);
    let server = kubectl::run(&["config", "view", "--minify", "-o", "jsonpath={..server}"])?;
    for (bearer, node, is_allowed) in
        [(&of_pod, 1, true), (&of_pod, 2, false), (&unbound, 1, false)]
    {
        // Without the kubeconfig, whose certificate would take precedence over the token.
        let user = [
            "--kubeconfig=/dev/null",
            "--insecure-skip-tls-verify",
            "-s",
            &server,
            "--token",
            bearer.trim(),
        ];
        match token(&[&user[..], &[&format!("curve.curve.demo.node.node{node}")]].concat()) {
            Ok(_) => ensure!(is_allowed, "a token for node{node} was issued"),
            Err(error) => {
                ensure!(!is_allowed && error.to_string().contains("its own node"), "{error}")
            }
        }
    }
    Ok(())
}

/// A Node without a kubelet.
struct Ghost;

impl Ghost {
    /// Returns the node and its agent's certificate, which differs from `earlier`.
    fn register(earlier: Option<&Identity>) -> Result<(Self, Identity)> {
        kubectl::apply("{apiVersion: v1, kind: Node, metadata: {name: ghost}}")?;
        let ghost = Self;
        let read = |key: &str| {
            let template = format!("go-template={{{{index .data \"{key}\" | base64decode}}}}");
            let secret = "secret/curve-curve-demo-node-ghost";
            kubectl::run(&["-n", RELEASE_NAMESPACE, "get", secret, "-o", &template])
                .map_err(|error| error.to_string())
        };
        let identity = wait::until("a new certificate", || {
            let cert_pem = read("tls.crt")?;
            if earlier.is_some_and(|earlier| earlier.cert_pem == cert_pem) {
                return Err("it is the earlier one".to_owned());
            }
            Ok(Identity { cert_pem, ca_pem: read("ca.crt")?, key_pem: read("tls.key")? })
        })?;
        Ok((ghost, identity))
    }
}

impl Drop for Ghost {
    fn drop(&mut self) {
        let _ = kubectl::run(&["delete", "node", "ghost"]);
        let pods = ["pods", "-A", "--force", "--field-selector", "spec.nodeName=ghost"];
        let _ = kubectl::run(&[&["delete"][..], &pods].concat());
    }
}

#[test]
#[ignore = "waits for several rounds of the operator"]
fn the_certificate_of_a_deleted_node_is_refused() -> Result<()> {
    use MdsErrorKind::{NotFound, PermissionDenied};
    engine::wait_healthy()?;
    let pods = kubectl::pods(engine::NAMESPACE, &["-l", "app.kubernetes.io/component=mds"])?;
    let addresses = pods.iter().filter_map(|pod| pod.ip).map(|ip| SocketAddr::new(ip, 7100));
    let endpoints = Vec::from_iter(addresses.map(|address| address.to_string()));
    let runtime = tokio::runtime::Runtime::new()?;
    let ask = |identity: &Identity| {
        let get = async { MdsClient::connect(&endpoints, identity)?.get_volume("none").await };
        runtime.block_on(get).err().map(|error| error.kind)
    };
    let wait_refused = |identity: &Identity| {
        wait::until("a refusal", || match ask(identity) {
            Some(PermissionDenied) => Ok(()),
            other => Err(format!("{other:?}")),
        })
    };
    let (ghost, first) = Ghost::register(None)?;
    ensure!(ask(&first) == Some(NotFound), "a new node has to wait");
    drop(ghost);
    wait_refused(&first)?;

    let (ghost, second) = Ghost::register(Some(&first))?;
    ensure!(ask(&second) == Some(NotFound), "a node that registers again has to wait");
    wait_refused(&first)?;
    drop(ghost);
    wait_refused(&second)?;
    kubectl::wait_ready(RELEASE_NAMESPACE, "")
}
