//! Every port of every pod rejects unauthenticated clients, and malformed input does no harm.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace, Pod};
use curve_e2e::{engine, workload};
use xtask::deploy::RELEASE_NAMESPACE;

/// Ports that must be among those probed. The test discovers ports from the pod specs, and this
/// list guards against missing some.
const KNOWN: [(&str, u16); 9] = [
    ("mds", 7100),
    ("mds", 7101),
    ("mds", 7109),
    ("chunkserver", 7200),
    ("chunkserver", 7209),
    ("agent", 7309),
    ("operator", 7409),
    ("csi-controller", 7509),
    ("csi-node", 7509),
];

/// Malformed requests, in printf syntax.
const GARBAGE: [&str; 2] =
    ["GET /metrics HTTP/1.1\\r\\nHost: x\\r\\n\\r\\n", "CRV1\\001\\000\\001\\002"];

/// A script that sends malformed requests to all `ports` concurrently. It prints one line per
/// request: the port, `open` or `closed`, and the response in hex. The server may close the
/// connection during the write.
fn probe(ip: &IpAddr, ports: &BTreeSet<u16>) -> String {
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    format!(
        "probe() {{
           exec 3<>/dev/tcp/{ip}/$1 || {{ echo $1 closed; return; }}
           trap '' PIPE
           printf \"$2\" >&3
           echo $1 open $(timeout 3 head -c 512 <&3 | od -An -tx1 | tr -d ' \\n')
         }}
         for port in {}; do
           for garbage in '{}'; do probe $port \"$garbage\" & done
         done
         wait",
        ports.join(" "),
        GARBAGE.join("' '")
    )
}

#[test]
#[ignore = "long: playground tests send malformed input to every port too"]
fn every_port_of_every_pod_rejects_unauthenticated_clients() -> Result<()> {
    engine::wait_settled()?;
    let namespace = Namespace::create("chaos-strangers")?;
    let ns = &namespace.0;
    workload::start(ns, "stranger", "Filesystem", "64Mi")?;
    let mut pods = kubectl::pods(engine::NAMESPACE, &[])?;
    pods.extend(kubectl::pods(RELEASE_NAMESPACE, &[])?);
    for (component, port) in KNOWN {
        let serves = |pod: &Pod| pod.ready && pod.component == component && pod.declares(port);
        ensure!(pods.iter().any(serves), "no ready {component} declares port {port}: {pods:?}");
    }
    // Probes all ports on every pod: a pod may listen on a port that only another pod declares.
    let addressed = pods.iter().filter(|pod| pod.ip.is_some());
    let ports: BTreeSet<u16> = addressed.flat_map(|pod| pod.ports.values()).copied().collect();
    for pod in &pods {
        let (name, Some(ip)) = (&pod.name, &pod.ip) else { continue };
        let exec = ["-n", ns, "exec", "stranger", "--", "bash", "-c", &probe(ip, &ports)];
        let answers = kubectl::run(&exec)?;
        ensure!(answers.lines().count() == ports.len() * GARBAGE.len(), "{name}: {answers}");
        for answer in answers.lines() {
            let mut words = answer.split(' ');
            let port = words.next().unwrap_or_default().parse()?;
            if words.next() != Some("open") {
                ensure!(!(pod.ready && pod.declares(port)), "{name}: port {port} is closed");
                continue;
            }
            let bytes = words.next().unwrap_or_default();
            // Only a TLS alert (0x15) or an empty response is acceptable.
            ensure!(
                bytes.is_empty() || bytes.starts_with("15"),
                "{name} answered a stranger on port {port} with {bytes}"
            );
        }
    }
    let after = engine::status()?;
    ensure!(after["health"] == "ok", "garbage disturbed the cluster: {}", after["messages"]);
    let marker = kubectl::exec(ns, "stranger", "echo ok >/data/x && sync && cat /data/x")?;
    ensure!(marker.trim() == "ok", "the volume stopped working");
    Ok(())
}
