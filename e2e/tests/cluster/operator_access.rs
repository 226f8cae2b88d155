//! RBAC: each service account can read only its own connection Secrets.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::{engine, kubectl};
use xtask::deploy::RELEASE_NAMESPACE;

const READY: Duration = Duration::from_secs(120);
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
    engine::wait_healthy(READY)?;
    for (namespace, secret) in SECRETS {
        kubectl::run(&["-n", namespace, "get", "secret", secret])?;
    }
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
            let may = kubectl::may(account, "get", namespace, secret)?;
            ensure!(may == (own == Some(secret)), "{account} get {namespace}/{secret}: {may}");
        }
        for namespace in [RELEASE_NAMESPACE, engine::NAMESPACE] {
            for verb in ["list", "watch", "patch", "delete"] {
                let may = kubectl::may(account, verb, namespace, "")?;
                ensure!(!may, "{account} may {verb} Secrets of {namespace}");
            }
        }
    }
    let (operator, cluster) = ("curve-system:curve-operator", engine::NAMESPACE);
    ensure!(kubectl::may(operator, "get", cluster, "demo-ca")?, "{operator} cannot read its CA");
    ensure!(!kubectl::may(operator, "list", cluster, "")?, "{operator} may list users' Secrets");
    Ok(())
}

#[test]
fn an_agent_gets_a_token_only_for_the_account_of_its_node() -> Result<()> {
    engine::wait_healthy(READY)?;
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
