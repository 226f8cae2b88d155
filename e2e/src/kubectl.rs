//! kubectl wrappers for tests. `cargo xtask test e2e` puts kubectl on PATH and sets KUBECONFIG.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::wait;

/// How long one watch of `wait_field` lasts.
const WATCH_TIMEOUT: &str = "--timeout=15s";
/// The exit code of `timeout` when it does not find the program.
const NOT_FOUND: i32 = 127;

/// Runs kubectl and returns its stdout; a failure carries its stderr. Every call ends at the
/// deadline of all waits, so none needs `--timeout`.
pub fn run(args: &[&str]) -> Result<String> {
    run_with_input(args, None)
}

fn run_with_input(args: &[&str], input: Option<&str>) -> Result<String> {
    let deadline = format!("{}s", wait::deadline().as_secs());
    // Only `kubectl wait` has a short limit of its own, of 30 seconds.
    let mut own_args = args.iter().take_while(|arg| **arg != "--");
    let has_limit = own_args.any(|arg| *arg == "wait") && !args.contains(&WATCH_TIMEOUT);
    let mut child = Command::new("timeout")
        .args(["--verbose", "--foreground", &deadline, "kubectl"])
        .args(args)
        .args(has_limit.then(|| format!("--timeout={deadline}")))
        // Garbage collection is a sixth of a short call's processor time.
        .env("GOGC", "off")
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("run kubectl through timeout")?;
    if let (Some(text), Some(mut stdin)) = (input, child.stdin.take()) {
        stdin.write_all(text.as_bytes()).context("write to kubectl")?;
    }
    let output = child.wait_with_output().context("wait for kubectl")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // `kubectl exec` has the same code for a command that the pod lacks.
    if output.status.code() == Some(NOT_FOUND) && stderr.starts_with("timeout:") {
        bail!("{}; `cargo xtask test e2e` puts kubectl on PATH", stderr.trim());
    }
    if !output.status.success() {
        bail!("kubectl {}: {}", args.join(" "), stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// `kubectl apply -f -`.
pub fn apply(yaml: &str) -> Result<String> {
    run_with_input(&["apply", "-f", "-"], Some(yaml))
}

/// A request of a service account for a Secret.
#[derive(Debug)]
pub struct SecretAccess<'a> {
    /// `NAMESPACE:NAME`.
    pub account: &'a str,
    pub verb: &'a str,
    pub namespace: &'a str,
    /// Empty for all Secrets of the namespace.
    pub secret: &'a str,
}

/// Fails unless the API server allows exactly the requests that are paired with `true`.
pub fn ensure_access(cases: &[(SecretAccess<'_>, bool)]) -> Result<()> {
    let mut reviews = String::new();
    for (SecretAccess { account, verb, namespace, secret }, _) in cases {
        reviews += &format!(
            "---
apiVersion: authorization.k8s.io/v1
kind: SubjectAccessReview
spec:
  user: system:serviceaccount:{account}
  resourceAttributes:
    {{verb: {verb}, namespace: {namespace}, resource: secrets, name: '{secret}'}}
"
        );
    }
    // For this kind, kubectl validates by parsing the schemas of the whole API.
    let args = ["create", "--validate=false", "-f", "-", "-o", "jsonpath={.status.allowed};"];
    let output = run_with_input(&args, Some(&reviews))?;
    let answers = Vec::from_iter(output.trim().split_terminator(';'));
    ensure!(answers.len() == cases.len(), "kubectl answered {output:?}");
    for ((access, expected), answer) in cases.iter().zip(answers) {
        ensure!(answer.trim().parse::<bool>() == Ok(*expected), "{access:?} is allowed: {answer}");
    }
    Ok(())
}

/// A jsonpath of one object; empty if the field is absent.
pub fn field(namespace: &str, object: &str, jsonpath: &str) -> Result<String> {
    run(&["-n", namespace, "get", object, "-o", &format!("jsonpath={jsonpath}")])
}

/// Waits until a jsonpath has the wanted value.
pub fn wait_field(namespace: &str, object: &str, jsonpath: &str, wanted: &str) -> Result<()> {
    wait::until(&format!("{object} {jsonpath} = {wanted}"), || {
        // A watch costs less than polling. If it times out, the error gets the current value.
        let condition = format!("--for=jsonpath={jsonpath}={wanted}");
        if run(&["-n", namespace, "wait", object, &condition, WATCH_TIMEOUT]).is_ok() {
            return Ok(());
        }
        match field(namespace, object, jsonpath) {
            Ok(found) if found == wanted => Ok(()),
            Ok(found) => Err(found),
            Err(error) => Err(error.to_string()),
        }
    })
}

/// Waits until kubectl's output contains all of `words`.
pub fn wait_words(args: &[&str], words: &[&str]) -> Result<()> {
    wait::until(&format!("{words:?} from kubectl {}", args.join(" ")), || {
        let found = run(args).map_err(|error| error.to_string())?;
        if words.iter().all(|word| found.contains(word)) { Ok(()) } else { Err(found) }
    })
}

/// Waits until kubectl's output is empty.
pub fn wait_empty(args: &[&str]) -> Result<()> {
    wait::until(&format!("no output from kubectl {}", args.join(" ")), || {
        let found = run(args).map_err(|error| error.to_string())?;
        if found.is_empty() { Ok(()) } else { Err(found) }
    })
}

/// Waits until the events of the named objects contain all of `words`.
pub fn wait_event(namespace: &str, name: &str, words: &[&str]) -> Result<()> {
    let (field, path) = (format!("involvedObject.name={name}"), "jsonpath={.items[*].message}");
    let args = ["-n", namespace, "get", "events", "--field-selector", &field, "-o", path];
    wait_words(&args, words)
}

/// The fields of a pod that tests use.
#[derive(Debug)]
pub struct Pod {
    pub name: String,
    /// The label `app.kubernetes.io/component`, or empty.
    pub component: String,
    /// Empty until it is scheduled.
    pub node: String,
    /// The node's address for a host-network pod; `None` until assigned.
    pub ip: Option<IpAddr>,
    /// Whether the pod is terminating.
    pub ending: bool,
    /// A ready pod listens on every port that it declares.
    pub ready: bool,
    /// Container ports by name.
    pub ports: BTreeMap<String, u16>,
}

impl Pod {
    pub fn metrics_address(&self) -> Result<SocketAddr> {
        let port = self.ports.get("metrics");
        let port = port.with_context(|| format!("{} has no port for metrics", self.name))?;
        let ip = self.ip.with_context(|| format!("{} has no address", self.name))?;
        Ok(SocketAddr::new(ip, *port))
    }

    pub fn declares(&self, port: u16) -> bool {
        self.ports.values().any(|declared| *declared == port)
    }
}

/// The pods of a namespace that kubectl's options `selection` select; all of them without any.
pub fn pods(namespace: &str, selection: &[&str]) -> Result<Vec<Pod>> {
    let args = ["-n", namespace, "get", "pods", "-o", "json"];
    let list = run(&[&args[..], selection].concat())?;
    let list: Value = serde_json::from_str(&list).context("parse the pods")?;
    let pods = list["items"].as_array().context("pods without items")?.iter();
    pods.map(pod).collect()
}

/// Waits until all pods whose names begin with `prefix` are ready and not terminating. Ignores
/// failed and succeeded pods.
pub fn wait_ready(namespace: &str, prefix: &str) -> Result<()> {
    let running = "--field-selector=status.phase!=Failed,status.phase!=Succeeded";
    wait::until("pods to be ready", || {
        let pods = pods(namespace, &[running]).map_err(|error| format!("{error:#}"))?;
        let is_awaited = |pod: &Pod| pod.name.starts_with(prefix) && (pod.ending || !pod.ready);
        pods.into_iter().find(is_awaited).map_or(Ok(()), |pod| Err(format!("{pod:?}")))
    })
}

fn pod(object: &Value) -> Result<Pod> {
    let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
    let list = |of: &Value, field: &str| of[field].as_array().cloned().unwrap_or_default();
    let ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    let containers = list(spec, "containers").into_iter().chain(list(spec, "initContainers"));
    let ports = containers.flat_map(|container| list(&container, "ports"));
    let port = |port: Value| {
        let number = port["containerPort"].as_u64()?;
        let name = port["name"].as_str().map_or_else(|| number.to_string(), str::to_owned);
        Some((name, u16::try_from(number).ok()?))
    };
    let component = metadata["labels"]["app.kubernetes.io/component"].as_str();
    Ok(Pod {
        name: metadata["name"].as_str().context("a pod without a name")?.to_owned(),
        component: component.unwrap_or_default().to_owned(),
        node: spec["nodeName"].as_str().unwrap_or_default().to_owned(),
        ip: status["podIP"].as_str().and_then(|ip| ip.parse().ok()),
        ending: !metadata["deletionTimestamp"].is_null(),
        ready: list(status, "conditions").iter().any(ready),
        ports: ports.filter_map(port).collect(),
    })
}

/// Runs a shell command in a pod.
pub fn exec(namespace: &str, pod: &str, script: &str) -> Result<String> {
    run(&["-n", namespace, "exec", pod, "--", "sh", "-c", script])
}

/// A namespace that is deleted on drop. `CURVE_E2E_KEEP=1` keeps it for inspection.
pub struct Namespace(pub String);

impl Namespace {
    /// Creates the namespace `PREFIX-PID`, and waits until it admits pods.
    pub fn create(prefix: &str) -> Result<Self> {
        let name = format!("{prefix}-{}", std::process::id());
        run(&["create", "namespace", &name])?;
        let namespace = Self(name);
        wait_words(&["-n", &namespace.0, "get", "serviceaccounts", "-o", "name"], &["default"])?;
        Ok(namespace)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if std::env::var_os("CURVE_E2E_KEEP").is_none() {
            let _ = run(&["delete", "namespace", &self.0, "--wait=false"]);
        }
    }
}
