//! A playground's processes and ports. Stored in `DIR/playground.json`, so names and ports are
//! stable for the life of the directory.

use std::collections::HashSet;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use curve_client::ClientConfig;
use curve_types::{ByteSize, REPLICAS_MIN};
use curve_wire::pki::write_private;
use serde::{Deserialize, Serialize};

use crate::pki;
use crate::s3::{RequestedS3, S3};

pub const PLAN_FILE: &str = "playground.json";
const CLUSTER_NAME: &str = "playground";
/// Below the kernel's ephemeral port range, so that an outgoing connection cannot take a port that
/// a restarting child needs.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
const MDS_DEFAULT: u32 = 3;
const DEVICE_SIZE_DEFAULT: ByteSize = ByteSize(4 << 30);
/// A metaserver's device holds only the write-ahead log. Within these limits, it is a quarter of a
/// chunkserver's.
const METASERVER_DEVICE_SIZE_MIN: u64 = 256 << 20;
const METASERVER_DEVICE_SIZE_MAX: u64 = 1 << 30;

/// The layout requested on the command line.
pub struct Requested {
    pub mds: Option<u32>,
    pub chunkservers: Option<u32>,
    pub metaservers: Option<u32>,
    pub device_size: Option<ByteSize>,
    pub log_device_size: Option<ByteSize>,
    pub s3: Option<RequestedS3>,
}

/// Usage error: the requested layout is invalid or conflicts with the existing one.
#[derive(Debug)]
pub struct BadPlan(pub String);

impl std::fmt::Display for BadPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadPlan {}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The playground's own metrics port. Absent in older directories, where it is 0 until `extend`
    /// assigns one.
    #[serde(default)]
    pub metrics: u16,
    pub mds: Vec<Mds>,
    pub chunkservers: Vec<DiskServer>,
    #[serde(default)]
    pub metaservers: Vec<DiskServer>,
    /// The default bucket for new file systems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3>,
}

/// One MDS and its ports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mds {
    pub name: String,
    pub grpc: u16,
    pub raft: u16,
    pub metrics: u16,
}

/// One chunkserver or metaserver and its ports. No two servers of one role share a host or zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskServer {
    pub name: String,
    pub host: String,
    pub zone: String,
    pub data: u16,
    pub metrics: u16,
    pub device_size: u64,
    /// Set if the write-ahead log has its own device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_device_size: Option<u64>,
}

/// A child's name, its arguments to `curve`, and its log file.
pub struct Command {
    pub name: String,
    pub args: Vec<String>,
    pub log: PathBuf,
}

pub fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

impl Plan {
    /// Returns an empty plan for a new directory.
    pub fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(PLAN_FILE);
        match curve_wire::input::read_text(&path) {
            Ok(text) => {
                serde_json::from_str(&text).with_context(|| format!("parse {}", path.display()))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Adds the requested servers that the plan does not have yet.
    pub fn with(self, requested: &Requested) -> Result<Self> {
        let mut port = free_port(self.ports());
        self.extend(requested, &mut port)
    }

    pub fn save(&self, dir: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self).context("encode the plan")?;
        Ok(write_private(&dir.join(PLAN_FILE), &text)?)
    }

    /// `port` allocates an unused port.
    fn extend(
        mut self,
        requested: &Requested,
        port: &mut impl FnMut() -> Result<u16>,
    ) -> Result<Self> {
        let has = (self.mds.len() as u32, self.chunkservers.len() as u32);
        let mds = requested.mds.unwrap_or(if has.0 > 0 { has.0 } else { MDS_DEFAULT });
        let chunkservers = requested.chunkservers.unwrap_or(has.1.max(REPLICAS_MIN));
        let refused = |message| Err(BadPlan(message).into());
        if !matches!(mds, 1 | 3) {
            return refused(format!("--mds is {mds}: expected 1 or 3"));
        }
        if has.0 > 0 && has.0 != mds {
            let has = has.0;
            return refused(format!(
                "--mds is {mds}, but this directory has {has}: it cannot change"
            ));
        }
        if chunkservers < REPLICAS_MIN {
            return refused(format!(
                "--chunkservers is {chunkservers}: a pool keeps {REPLICAS_MIN} replicas on \
                 different hosts, so at least {REPLICAS_MIN} are needed"
            ));
        }
        if chunkservers < has.1 {
            let has = has.1;
            return refused(format!(
                "--chunkservers is {chunkservers}, but this directory has {has}: the number cannot be reduced"
            ));
        }
        let had = self.metaservers.len() as u32;
        let metaservers = requested.metaservers.unwrap_or(had);
        if metaservers < had || (1..REPLICAS_MIN).contains(&metaservers) {
            return refused(format!(
                "--metaservers is {metaservers}: expected none or at least {}",
                had.max(REPLICAS_MIN)
            ));
        }
        if self.metrics == 0 {
            self.metrics = port()?;
        }
        for at in has.0..mds {
            let (grpc, raft, metrics) = (port()?, port()?, port()?);
            self.mds.push(Mds { name: format!("mds-{at}"), grpc, raft, metrics });
        }
        let mut server = |role, at, device_size: ByteSize| -> Result<DiskServer> {
            Ok(DiskServer {
                name: format!("{role}-{at}"),
                host: format!("host-{}", at + 1),
                zone: format!("z{}", at + 1),
                data: port()?,
                metrics: port()?,
                device_size: device_size.0,
                log_device_size: None,
            })
        };
        for at in has.1..chunkservers {
            let log_device_size = requested.log_device_size.map(|size| size.0);
            let server =
                server("chunkserver", at, requested.device_size.unwrap_or(DEVICE_SIZE_DEFAULT))?;
            self.chunkservers.push(DiskServer { log_device_size, ..server });
        }
        self.grow_devices(requested);
        let quarter = self.chunkservers[0].device_size / 4;
        let size = ByteSize(quarter.clamp(METASERVER_DEVICE_SIZE_MIN, METASERVER_DEVICE_SIZE_MAX));
        for at in had..metaservers {
            self.metaservers.push(server("metaserver", at, size)?);
        }
        if let Some(requested) = &requested.s3 {
            if self.metaservers.is_empty() {
                return refused("--s3 requires metaservers: add --metaservers 3".to_owned());
            }
            self.s3 = Some(S3::plan(self.s3, requested, port)?);
        }
        Ok(self)
    }

    /// Chunkservers that were added with another size keep their differences.
    fn grow_devices(&mut self, requested: &Requested) {
        if self.chunkservers.is_sorted_by(|one, next| one.device_size == next.device_size) {
            for server in &mut self.chunkservers {
                let wanted = |size: Option<ByteSize>| size.map_or(0, |size| size.0);
                server.device_size = server.device_size.max(wanted(requested.device_size));
                let log = server.log_device_size;
                server.log_device_size = log.map(|it| it.max(wanted(requested.log_device_size)));
            }
        }
    }

    fn ports(&self) -> HashSet<u16> {
        let mds = self.mds.iter().flat_map(|mds| [mds.grpc, mds.raft, mds.metrics]);
        let disk_servers = self.disk_servers().flat_map(|server| [server.data, server.metrics]);
        let s3 = self.s3.iter().filter_map(|s3| s3.port);
        mds.chain(disk_servers).chain(s3).chain([self.metrics]).collect()
    }

    pub fn disk_servers(&self) -> impl Iterator<Item = &DiskServer> {
        self.chunkservers.iter().chain(&self.metaservers)
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.mds.iter().map(|mds| loopback(mds.grpc)).collect()
    }

    pub fn write_client_toml(&self, dir: &Path) -> Result<()> {
        let bucket = self.s3.as_ref().map(|s3| s3.bucket.clone());
        let config = ClientConfig { mds: self.endpoints(), tls_dir: "tls/admin".into(), bucket };
        let text = toml::to_string(&config).context("encode client.toml")?;
        Ok(write_private(&dir.join("client.toml"), &text)?)
    }

    /// A server creates its device file, but not the parent directory.
    pub fn make_device_dirs(&self, dir: &Path) -> Result<()> {
        for server in self.disk_servers() {
            let path = dir.join(&server.name);
            std::fs::create_dir_all(&path).with_context(|| format!("create {}", path.display()))?;
        }
        Ok(())
    }

    /// The children's command lines.
    pub fn commands(&self, dir: &Path, out_after_secs: u64, no_lease: bool) -> Vec<Command> {
        let mds = self.mds.iter().map(|mds| self.mds_command(dir, mds, out_after_secs));
        let chunkservers = self.chunkservers.iter().map(|server| {
            command(dir, "chunkserver", &server.name, self.disk_server_flags(dir, server))
        });
        let metaservers = self.metaservers.iter().map(|server| {
            let mut flags = self.disk_server_flags(dir, server);
            flags.push(("--records", dir.join(&server.name).join("records").display().to_string()));
            command(dir, "metaserver", &server.name, flags)
        });
        let mut commands: Vec<Command> = mds.chain(chunkservers).chain(metaservers).collect();
        if no_lease {
            commands.iter_mut().for_each(|command| command.args.push("--no-lease".to_owned()));
        }
        if self.s3.as_ref().is_some_and(|s3| s3.port.is_some()) {
            let args = ["playground", "serve-s3", "--dir", &dir.display().to_string()];
            let args = args.map(str::to_owned).to_vec();
            commands.push(Command { name: "s3".to_owned(), args, log: dir.join("log/s3.log") });
        }
        commands
    }

    fn mds_command(&self, dir: &Path, mds: &Mds, out_after_secs: u64) -> Command {
        let mut flags = vec![
            ("--name", mds.name.clone()),
            ("--data-dir", dir.join(&mds.name).display().to_string()),
            ("--cluster-name", CLUSTER_NAME.to_owned()),
            ("--listen-grpc", loopback(mds.grpc)),
            ("--listen-raft", loopback(mds.raft)),
            ("--listen-metrics", loopback(mds.metrics)),
            ("--tls-dir", pki::tls_dir(dir, &mds.name).display().to_string()),
            ("--out-after-secs", out_after_secs.to_string()),
        ];
        flags.extend(self.mds.iter().map(|peer| {
            let (grpc, raft) = (loopback(peer.grpc), loopback(peer.raft));
            ("--peer", format!("{},{grpc},{raft}", peer.name))
        }));
        command(dir, "mds", &mds.name, flags)
    }

    fn disk_server_flags(&self, dir: &Path, server: &DiskServer) -> Vec<(&'static str, String)> {
        let file = |name| dir.join(&server.name).join(name).display().to_string();
        let mut flags = vec![
            ("--name", server.name.clone()),
            ("--host", server.host.clone()),
            ("--zone", server.zone.clone()),
            ("--device", file("device")),
            ("--device-size", server.device_size.to_string()),
            ("--listen", loopback(server.data)),
            ("--advertise", loopback(server.data)),
            ("--listen-metrics", loopback(server.metrics)),
            ("--mds", self.endpoints().join(",")),
            ("--tls-dir", pki::tls_dir(dir, &server.name).display().to_string()),
        ];
        if let Some(size) = server.log_device_size {
            flags.push(("--log-device", file("log")));
            flags.push(("--log-device-size", size.to_string()));
        }
        flags
    }
}

fn command(dir: &Path, role: &str, name: &str, flags: Vec<(&str, String)>) -> Command {
    let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
    Command {
        name: name.to_owned(),
        args: std::iter::once(role.to_owned()).chain(flags).collect(),
        log: dir.join("log").join(format!("{name}.log")),
    }
}

/// Returns an allocator of distinct free ports. It skips the `given` ports, which only look free
/// because the playground is down.
fn free_port(mut given: HashSet<u16>) -> impl FnMut() -> Result<u16> {
    move || {
        // A random start makes collisions between concurrently starting playgrounds unlikely.
        let start = rand::random_range(PORTS);
        let from_start = (start..PORTS.end).chain(PORTS.start..start);
        for port in from_start {
            if !given.contains(&port) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
                given.insert(port);
                return Ok(port);
            }
        }
        anyhow::bail!("no port from {} to {} is free on 127.0.0.1", PORTS.start, PORTS.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(mds: Option<u32>, chunkservers: Option<u32>) -> Requested {
        let (device_size, log_device_size) = (Some(ByteSize(1 << 30)), None);
        let (metaservers, s3) = (None, None);
        Requested { mds, chunkservers, metaservers, device_size, log_device_size, s3 }
    }

    fn extend(plan: Plan, mds: Option<u32>, chunkservers: Option<u32>) -> Result<Plan> {
        extend_with(plan, &requested(mds, chunkservers))
    }

    fn extend_with(plan: Plan, requested: &Requested) -> Result<Plan> {
        let mut next = 100;
        let mut port = || {
            next += 1;
            Ok(next)
        };
        plan.extend(requested, &mut port)
    }

    #[test]
    fn a_plan_grows_and_never_shrinks() {
        let plan = extend(Plan::default(), None, None).expect("default");
        assert_eq!((plan.mds.len(), plan.chunkservers.len()), (3, 3));
        let again = extend(plan.clone(), None, None).expect("again");
        assert_eq!(again, plan);
        let more = extend(plan.clone(), Some(3), Some(4)).expect("more");
        assert_eq!(more.chunkservers[..3], plan.chunkservers[..]);
        assert_eq!(more.chunkservers[3].host, "host-4");
        let kept = extend(more.clone(), None, None).expect("kept");
        assert_eq!(kept.chunkservers.len(), 4);
        for (plan, mds, chunkservers, expected) in [
            (more.clone(), Some(1), None, "cannot change"),
            (more, None, Some(3), "cannot be reduced"),
            (Plan::default(), Some(2), None, "expected 1 or 3"),
            (Plan::default(), None, Some(2), "at least 3"),
        ] {
            let error = extend(plan, mds, chunkservers).expect_err("refused").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_metaserver_has_a_quarter_of_a_chunkservers_device_within_limits() {
        for (mib, expected_mib) in [(128, 256), (2048, 512), (4096, 1024), (9000, 1024)] {
            let (device_size, metaservers) = (Some(ByteSize(mib << 20)), Some(3));
            let requested = Requested { device_size, metaservers, ..requested(None, None) };
            let plan = extend_with(Plan::default(), &requested).expect("a plan");
            assert_eq!(plan.metaservers[0].device_size, expected_mib << 20);
        }
    }

    #[test]
    fn the_s3_server_requires_metaservers_and_stays_in_the_plan() {
        let mut requested = Requested { s3: Some(RequestedS3::Embedded), ..requested(None, None) };
        let refused = extend_with(Plan::default(), &requested).expect_err("refused").to_string();
        assert!(refused.contains("add --metaservers"), "{refused}");
        requested.metaservers = Some(3);
        let plan = extend_with(Plan::default(), &requested).expect("a plan");
        assert_eq!(extend(plan.clone(), None, None).expect("again"), plan);
        let children = plan.commands(Path::new("/p"), 600, true);
        let s3 = children.iter().find(|child| child.name == "s3").expect("its server");
        assert_eq!(s3.args, ["playground", "serve-s3", "--dir", "/p"]);
        assert!(plan.ports().contains(&plan.s3.and_then(|s3| s3.port).expect("its port")));
    }

    #[test]
    fn an_old_plan_gains_a_metrics_port_and_keeps_its_other_ports() {
        let plan = extend(Plan::default(), None, None).expect("default");
        let mut old = serde_json::to_value(&plan).expect("encode");
        old.as_object_mut().expect("an object").remove("metrics").expect("the port");
        let old: Plan = serde_json::from_value(old).expect("an old plan");
        let later = extend(old.clone(), None, None).expect("extend");
        assert_ne!(later.metrics, 0);
        assert_eq!(Plan { metrics: 0, ..later.clone() }, old);
        assert_eq!(extend(later.clone(), None, None).expect("again"), later);
    }

    #[test]
    fn every_port_is_given_once() {
        // Half of the range belongs to the plan's stopped processes.
        let given: HashSet<u16> = PORTS.step_by(2).collect();
        let mut port = free_port(given.clone());
        let ports: HashSet<u16> = (0..50).map(|_| port().expect("free")).collect();
        assert_eq!(ports.len(), 50);
        assert!(ports.iter().all(|port| PORTS.contains(port) && !given.contains(port)));
    }
}
