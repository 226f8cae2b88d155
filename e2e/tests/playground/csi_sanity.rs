//! Runs csi-sanity against a playground with three chunkservers, `curve agent`, and the `curve-csi`
//! controller and node services, each as a separate process. Needs root but no Kubernetes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use curve_e2e::playground::{self, Directory, Playground, Running};
use curve_e2e::wait;
use curve_wire::pki::{Authority, Role};
use serde_json::Value;

const NODE: &str = "sanity-node";
const FILE_SYSTEM: &str = "shared";
/// The specs that the suite does not run: `DRIVER | REASON | SPEC`, where `DRIVER` may be `both`.
const SKIPPED: &str = include_str!("csi_sanity_skipped.txt");
/// The node's attach limit, which the suite tries to exceed.
const VOLUMES_MAX: u32 = 4;
const VOLUME_BYTES: u64 = 64 << 20;
const EXPANDED_BYTES: u64 = 128 << 20;

/// The stack, in the order in which it must be stopped.
struct Stack {
    controller: Running,
    node: Running,
    agent: Running,
    playground: Playground,
    directory: Directory,
}

impl Stack {
    fn start() -> Result<Self> {
        let bin = playground::binaries()?;
        let directory = Directory::create("sanity")?;
        let dir = directory.path.clone();
        let playground = Playground::start_with_files(&directory)?;
        playground.curve(&["pool", "set-overcommit", "default", "1000"])?;
        playground.curve(&["fs", "create", FILE_SYSTEM])?;
        let cluster = dir.join("playground");
        write_connection(&cluster, &dir.join("csi/curve/demo"), Role::Csi, "curve-csi")?;
        write_connection(&cluster, &dir.join("agent/curve/demo"), Role::Agent, NODE)?;
        let at = |path: &str| dir.join(path);
        let agent = Running::start(
            logged(&bin.join("curve"), &dir, "agent")?
                .args(["agent", "--node", NODE, "--socket"])
                .arg(at("agent.sock"))
                .arg("--state-dir")
                .arg(at("agent-state"))
                .arg("--connection-dir")
                .arg(at("agent")),
        )?;
        let endpoint = |name: &str| format!("unix:{}", at(name).display());
        let controller = Running::start(
            logged(&bin.join("curve-csi"), &dir, "controller")?
                .args(["controller", "--endpoint", &endpoint("controller.sock")])
                .args(["--file-endpoint", &endpoint("file-controller.sock")])
                .args(["--node", &format!("{NODE}={VOLUMES_MAX}"), "--connection-dir"])
                .arg(at("csi")),
        )?;
        let node = Running::start(
            logged(&bin.join("curve-csi"), &dir, "node")?
                .args(["node", "--endpoint", &endpoint("node.sock"), "--node-id", NODE])
                .args(["--file-endpoint", &endpoint("file-node.sock")])
                .args(["--volumes-max", &VOLUMES_MAX.to_string(), "--agent-socket"])
                .arg(at("agent.sock")),
        )?;
        for socket in ["controller.sock", "node.sock", "file-controller.sock", "file-node.sock"] {
            wait::until(&format!("{socket} to be ready"), || {
                let mut health = Command::new(bin.join("curve-csi"));
                let output = health.args(["health", "--endpoint", &endpoint(socket)]).output();
                match output {
                    Ok(output) if output.status.success() => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })?;
        }
        Ok(Self { controller, node, agent, playground, directory })
    }

    /// Every process must exit cleanly on SIGTERM and leave no mounts or devices behind.
    fn stop(mut self) -> Result<()> {
        for process in [&mut self.controller, &mut self.node, &mut self.agent] {
            process.stop()?;
        }
        self.playground.stop()?;
        let mounts = fs::read_to_string("/proc/self/mountinfo").context("read the mount table")?;
        let dir = self.directory.path.display().to_string();
        let left: Vec<&str> = mounts.lines().filter(|line| line.contains(&dir)).collect();
        ensure!(left.is_empty(), "left mounted: {left:?}");
        Ok(())
    }
}

/// A command whose output goes to a file of the test's directory.
fn logged(binary: &Path, dir: &Path, name: &str) -> Result<Command> {
    let log = fs::File::create(dir.join(format!("{name}.log"))).context("make a log file")?;
    let mut command = Command::new(binary);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// Writes the contents of the operator's connection Secret: MDS addresses and a certificate for
/// `role`.
pub fn write_connection(cluster: &Path, to: &Path, role: Role, name: &str) -> Result<()> {
    let read = |file: &str| {
        let path = cluster.join(file);
        fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    };
    let authority = Authority::from_pem(&read("tls/ca.crt")?, &read("tls/ca.key")?);
    authority.issue(role, name)?.save(to)?;
    let config = read("client.toml")?;
    let mds = config.lines().find(|line| line.starts_with("mds")).context("mds in client.toml")?;
    fs::write(to.join("client.toml"), format!("{mds}\ntls_dir = \".\"\n"))?;
    Ok(())
}

/// Runs the suite and checks its report. `driver` is the prefix of the socket names.
fn run_suite(stack: &Stack, driver: &str, access_type: &str) -> Result<()> {
    let at = |name: &str| stack.directory.path.join(name);
    let parameters = at("parameters.yaml");
    let is_block = driver.is_empty();
    let file_system = if is_block { String::new() } else { format!("fileSystem: {FILE_SYSTEM}\n") };
    let text = format!("cluster: curve/demo\n{file_system}");
    fs::write(&parameters, text).context("write the parameters")?;
    let report = at(&format!("{driver}{access_type}.json"));
    let binary = std::env::var_os("CURVE_CSI_SANITY")
        .context("`cargo xtask test csi-sanity` builds the suite and sets CURVE_CSI_SANITY")?;
    let mut suite = Command::new(&binary);
    suite
        .arg(format!("--csi.endpoint=unix://{}", at(&format!("{driver}node.sock")).display()))
        .arg(format!(
            "--csi.controllerendpoint=unix://{}",
            at(&format!("{driver}controller.sock")).display()
        ))
        .arg(format!("--csi.mountdir={}", at("mount").display()))
        .arg(format!("--csi.stagingdir={}", at("staging").display()))
        .arg(format!("--csi.testvolumeaccesstype={access_type}"))
        .arg(format!("--csi.testvolumesize={VOLUME_BYTES}"))
        .arg(format!("--csi.testvolumeexpandsize={EXPANDED_BYTES}"))
        .arg(format!("--csi.testvolumeparameters={}", parameters.display()))
        .args(is_block.then_some("--csi.testnodevolumeattachlimit"))
        .arg(format!("--ginkgo.json-report={}", report.display()))
        .arg("--ginkgo.no-color");
    let output = suite.output().with_context(|| format!("run {binary:?}"))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stdout);
        bail!("csi-sanity with {access_type} volumes:\n{text}");
    }
    let passed = judge(&fs::read_to_string(&report).context("read the report")?, is_block)?;
    println!("csi-sanity, {driver}{access_type}: {passed} passed");
    Ok(())
}

/// Returns the number of passed specs. Fails unless exactly the specs in `SKIPPED` did not run.
fn judge(report: &str, is_block: bool) -> Result<usize> {
    let suites: Value = serde_json::from_str(report).context("parse the report")?;
    let specs = suites[0]["SpecReports"].as_array().context("specs in the report")?;
    let specs = specs.iter().filter(|spec| spec["LeafNodeType"] == "It");
    let (passed, others): (Vec<_>, Vec<_>) = specs.partition(|spec| spec["State"] == "passed");
    let skipped: BTreeSet<String> = others.into_iter().map(reason_and_name).collect();
    let driver = if is_block { "block" } else { "file" };
    let lines = SKIPPED.lines().filter_map(|line| line.split_once(" | "));
    let own = lines.filter(|(of, _)| [driver, "both"].contains(of));
    let listed: BTreeSet<String> = own.map(|(_, spec)| spec.to_owned()).collect();
    ensure!(
        skipped == listed,
        "the {driver} driver's skips differ from csi_sanity_skipped.txt\n\
         skipped but not listed: {:#?}\nlisted but not skipped: {:#?}",
        skipped.difference(&listed).collect::<Vec<_>>(),
        listed.difference(&skipped).collect::<Vec<_>>(),
    );
    Ok(passed.len())
}

/// `REASON | SPEC`. A spec that the suite itself disables has its state, `pending`, as the reason.
fn reason_and_name(spec: &Value) -> String {
    let reason = spec["Failure"]["Message"].as_str().or(spec["State"].as_str());
    let containers = spec["ContainerHierarchyTexts"].as_array().into_iter().flatten();
    let name: Vec<&str> =
        containers.chain([&spec["LeafNodeText"]]).filter_map(Value::as_str).collect();
    format!("{} | {}", reason.unwrap_or_default(), name.join(" "))
}

#[test]
fn csi_sanity_finds_no_fault_with_volumes_and_directories() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("needs root: it mounts file systems and makes loop devices");
    }
    let stack = Stack::start()?;
    run_suite(&stack, "", "mount")?;
    run_suite(&stack, "", "block")?;
    run_suite(&stack, "file-", "mount")?;
    stack.stop()
}
