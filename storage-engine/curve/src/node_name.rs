//! The node names under which the CLI attaches volumes, and the takeover of dead attachments.
//!
//! The MDS lets an attachment displace another of the same node name, so no two live processes may
//! share one, even on machines with the same host name. A block attachment is named
//! `HOST.cli_MACHINE_SCOPE_PROCESS`, where SCOPE stands for the boot and the network namespace. Its
//! process binds an abstract Unix socket of that name, which the kernel frees when the process dies.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use curve_api::proto;
use curve_client::{AttachOptions, MdsClient, Session};
use curve_types::{SessionId, VolumeId};

/// A client renews its session every 10 s.
const SILENCE_MAX_MS: u64 = 12_000;
/// Ends the name of a background agent.
const AGENT: &str = "-agent";
const POLL: Duration = Duration::from_millis(250);

/// What this process can tell about the process of a session.
#[derive(PartialEq, Eq, Debug)]
enum Owner {
    /// It runs, or it is on another machine.
    Other,
    Dead,
    /// It is of an earlier boot, another network namespace, a clone of this machine, or version
    /// 0.3.0. Only its renewals tell whether it runs.
    Unknown,
}

/// The start of all names. It differs from the host name, which a Kubernetes node's agent uses.
pub fn prefix() -> Result<String> {
    Ok(format!("{}.cli", nix::unistd::gethostname()?.to_string_lossy()))
}

fn hash(value: impl Debug) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(format!("{value:?}"))
}

fn machine() -> String {
    format!("{:08x}", hash(fs::read("/etc/machine-id").ok()) as u32)
}

fn scope() -> String {
    let network = fs::metadata("/proc/self/ns/net").map(|found| found.ino()).ok();
    format!("{:08x}", hash((fs::read("/proc/sys/kernel/random/boot_id").ok(), network)) as u32)
}

/// The name of a process that has `id` to itself on this machine.
fn of(id: impl Debug) -> Result<String> {
    Ok(format!("{}_{}_{}_{:08x}", prefix()?, machine(), scope(), hash(id) as u32))
}

/// The name of the background agent, of which a state directory has one at a time.
pub fn of_agent(state_dir: &Path) -> Result<String> {
    let found = fs::metadata(state_dir).with_context(|| format!("find {}", state_dir.display()))?;
    Ok(of((found.dev(), found.ino()))? + AGENT)
}

/// The name of the mount that has `id` to itself. It takes over the name of a silent predecessor from
/// an earlier boot or from version 0.3.0, whose sessions would otherwise be listed for ever.
pub fn of_mount(id: u64, mounts: &[proto::Session]) -> Result<String> {
    let (own, prefix) = (of(id)?, prefix()?);
    let (process, released) = (format!("_{:08x}", hash(id) as u32), format!("{prefix}.{id:016x}"));
    let is_predecessor = |node: &str| {
        node == released || node.ends_with(&process) && owner(node, &prefix) == Owner::Unknown
    };
    let mut silent = mounts.iter().filter(|it| it.last_seen_ms > SILENCE_MAX_MS);
    Ok(silent.find(|it| is_predecessor(&it.node)).map_or(own, |it| it.node.clone()))
}

/// Shows that the process with this name runs, until the result is dropped.
pub fn hold(node: &str) -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&address(node)?)
}

/// Omits what precedes the machine, because the MDS puts a tenant's name in front.
fn address(node: &str) -> io::Result<SocketAddr> {
    let suffix = node.rsplit(".cli").next().unwrap_or(node);
    SocketAddr::from_abstract_name(format!("curve-node{suffix}"))
}

fn owner(node: &str, prefix: &str) -> Owner {
    let split =
        node.rsplit_once(prefix).filter(|(tenant, _)| tenant.is_empty() || tenant.ends_with('_'));
    let Some((_, suffix)) = split else { return Owner::Other };
    match Vec::from_iter(suffix.split('_'))[..] {
        [""] => Owner::Unknown,
        ["", its_machine, its_scope, _] if its_machine == machine() && its_scope != scope() => {
            Owner::Unknown
        }
        ["", its_machine, _, _] if its_machine == machine() => {
            let reached = address(node).and_then(|at| UnixDatagram::unbound()?.connect_addr(&at));
            let is_dead = reached.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
            if is_dead { Owner::Dead } else { Owner::Other }
        }
        _ => Owner::Other,
    }
}

/// Closes the sessions that dead processes of this machine have left on a volume. The next
/// attachment then fences their last writes.
pub async fn close_dead(mds: &MdsClient, volume: &proto::Volume, read_only: bool) -> Result<()> {
    let id = VolumeId::from_bytes(volume.id[..].try_into().context("read the volume's id")?);
    let (prefix, mut sessions) = (prefix()?, volume.sessions.clone());
    let mut silences = BTreeMap::new();
    loop {
        let mut is_waiting = false;
        for session in &sessions {
            match owner(&session.node, &prefix) {
                Owner::Other => {}
                // Its mounted device waits for the next agent, and a reader must not end its writes.
                Owner::Dead if read_only && !session.read_only && session.node.ends_with(AGENT) => {
                }
                Owner::Unknown if read_only && session.read_only => {}
                Owner::Unknown if session.last_seen_ms <= SILENCE_MAX_MS => {
                    if silences.insert(session.id, session.last_seen_ms)
                        > Some(session.last_seen_ms)
                    {
                        // It was renewed. The MDS refuses the attachment, unless both are shared.
                        return Ok(());
                    }
                    is_waiting = true;
                }
                Owner::Unknown | Owner::Dead => mds.detach(SessionId(session.id), id).await?,
            }
        }
        if !is_waiting {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
        sessions = mds.get_volume(id).await?.sessions;
    }
}

/// Attaches a volume for this process, which must keep the socket as long as the session.
pub async fn attach(
    mds: &MdsClient,
    name: &str,
    read_only: bool,
    force: bool,
) -> Result<(Session, UnixDatagram)> {
    let node = of(VolumeId::random())?;
    let held = hold(&node).context("bind the socket of this attachment")?;
    if !force {
        close_dead(mds, &mds.get_volume(name).await?, read_only).await?;
    }
    let options = AttachOptions { node, read_only, shared: false, force };
    Ok((mds.attach(name, &options).await?, held))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_replaces_only_its_silent_predecessor() -> Result<()> {
        let own = of(7_u64)?;
        let (rebooted, foreign) = (own.replace(&scope(), "0"), own.replace(&machine(), "0"));
        let cases =
            [(&rebooted, 20_000, &rebooted), (&rebooted, 0, &own), (&foreign, 20_000, &own)];
        for (node, last_seen_ms, expected) in cases {
            let session = proto::Session { node: node.clone(), last_seen_ms, ..Default::default() };
            assert_eq!(of_mount(7, &[session])?, *expected);
        }
        Ok(())
    }

    #[test]
    fn only_a_process_of_this_boot_is_known_to_be_dead() -> Result<()> {
        let (prefix, node) = (prefix()?, of(VolumeId::random())?);
        let of_tenant = format!("red_{node}");
        let held = hold(&node)?;
        assert_eq!([&node, &of_tenant].map(|it| owner(it, &prefix)), [Owner::Other, Owner::Other]);
        drop(held);
        let cases = [
            (node.clone(), Owner::Dead),
            (of_tenant, Owner::Dead),
            (node.replace(&scope(), "0"), Owner::Unknown),
            (prefix.clone(), Owner::Unknown),
            (node.replace(&machine(), "0"), Owner::Other),
            (node.replace(&prefix, "elsewhere.cli"), Owner::Other),
            (format!("my-{prefix}"), Owner::Other),
        ];
        for (node, expected) in cases {
            assert_eq!(owner(&node, &prefix), expected, "{node}");
        }
        Ok(())
    }
}
