//! Bootstrap of the MDS group, replacement of a wiped member, and growth.
//!
//! An empty data directory gets a new Raft node id, so that it never votes as a node whose log it
//! has lost. The group is formed only while every configured peer reports that it is blank: the
//! first peer by name initializes a configuration with all their ids, and the others do the same
//! when they see their own id in it. In every other case a blank process asks the leader to replace
//! the member of the same name, or to add one. It joins as a learner and is promoted once it has
//! caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_api::proto::PeerDescription;
use curve_raft::{ChangeError, GroupReport, HostError, RaftHost};
use curve_types::{ClusterId, CopysetId, DeviceId};
use tokio::time::Instant;
use tonic::Status;

use crate::log::{self, WireId, command::Kind, ids_from_wire};
use crate::node::peers::Peers;
use crate::node::{Node, cluster_id, not_found};

/// Interval between polls of the peers while this process belongs to no group.
const FORM_INTERVAL: Duration = Duration::from_millis(200);
/// A learner that needs longer retries its join, and keeps the entries it has received.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(45);
/// Enough for the other members to elect a leader, also if they have just started.
const QUORUM_DEADLINE: Duration = Duration::from_secs(15);

/// The next bootstrap step of a blank process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Form the group with these voters.
    Initialize(BTreeSet<DeviceId>),
    /// Send a join request to these peers, one of which may be the leader.
    Join(Vec<String>),
    /// Wait for unreachable peers, or for another peer to form the group.
    Wait,
}

/// Pure. `others` has the description of every other configured peer, or `None` if it is
/// unreachable.
fn next_step<'a>(
    own: (&str, DeviceId),
    others: impl IntoIterator<Item = (&'a str, Option<PeerDescription>)>,
) -> Step {
    let (own_name, own_id) = own;
    let others: Vec<_> = others.into_iter().collect();
    let responsive =
        || others.iter().filter_map(|(name, description)| Some((*name, description.as_ref()?)));
    let mut of_cluster: Vec<_> =
        responsive().filter(|(_, description)| !description.cluster_id.is_empty()).collect();
    if !of_cluster.is_empty() {
        of_cluster.sort_by_key(|(_, description)| !description.leader);
        return Step::Join(of_cluster.into_iter().map(|(name, _)| name.to_owned()).collect());
    }
    if let Some((_, description)) = responsive().find(|(_, description)| description.member) {
        // A group is being formed. If it includes this process, initialize the same configuration.
        // Otherwise it predates the wipe of this directory, and can be joined once it has a leader.
        return match ids_from_wire(&description.voters) {
            Some(voters) if voters.contains(&own_id) => {
                Step::Initialize(voters.into_iter().collect())
            }
            _ => Step::Wait,
        };
    }
    if responsive().count() < others.len() || others.iter().any(|(name, _)| *name < own_name) {
        return Step::Wait;
    }
    let ids = responsive().map(|(_, description)| DeviceId::from_wire(&description.device_id));
    match ids.chain([Some(own_id)]).collect::<Option<BTreeSet<_>>>() {
        Some(voters) if voters.len() == others.len() + 1 => Step::Initialize(voters),
        _ => Step::Wait,
    }
}

/// Returns once this replica belongs to a group.
pub async fn form_or_join(
    host: &RaftHost,
    device: DeviceId,
    peers: &Peers,
) -> Result<(), HostError> {
    let mut waited = 0u32;
    loop {
        let report = host.reports().into_iter().find(|report| report.id == CopysetId::MDS);
        if report.is_some_and(|report| report.voters.contains(&device)) {
            return Ok(());
        }
        peers.poll().await;
        match next_step((peers.own_name(), device), peers.others()) {
            Step::Initialize(voters) => {
                tracing::info!(?voters, "forming the MDS group");
                match host.initialize(CopysetId::MDS, voters).await {
                    // If a leader sent its log in the meantime, that log decides our membership.
                    Ok(_) | Err(HostError::Initialized(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            Step::Join(leaders) => {
                for name in leaders {
                    match peers.join(&name, device).await {
                        Ok(_) => tracing::info!(peer = name, "joined the MDS group"),
                        Err(status) => {
                            let error = status.message();
                            tracing::info!(
                                peer = name,
                                error,
                                "failed to join the MDS group; retrying"
                            );
                            continue;
                        }
                    }
                    break;
                }
            }
            Step::Wait => {
                // Log once at first, then about every ten seconds.
                if waited.is_multiple_of(50) {
                    let silent: Vec<_> = peers
                        .others()
                        .into_iter()
                        .filter(|(_, description)| description.is_none())
                        .map(|(name, _)| name)
                        .collect();
                    tracing::info!(unreachable = ?silent, "waiting for the other MDS processes");
                }
                waited += 1;
            }
        }
        tokio::time::sleep(FORM_INTERVAL).await;
    }
}

/// Whether the group runs without this process, which is not serving, or does so soon.
pub async fn has_quorum_elsewhere(peers: &Peers) -> bool {
    let deadline = Instant::now() + QUORUM_DEADLINE;
    while peers.others().len() > 1 && Instant::now() < deadline {
        peers.poll().await;
        if is_quorum(&Vec::from_iter(peers.others().into_values().flatten())) {
            return true;
        }
        tokio::time::sleep(FORM_INTERVAL).await;
    }
    false
}

/// Whether these peers include a leader and a majority of its voters.
fn is_quorum(peers: &[PeerDescription]) -> bool {
    peers.iter().filter(|peer| peer.leader).any(|leader| {
        let is_voter =
            |peer: &&PeerDescription| peer.member && leader.voters.contains(&peer.device_id);
        peers.iter().filter(is_voter).count() > leader.voters.len() / 2
    })
}

/// Commits the group's first command, which gives the cluster its id and name.
pub async fn form_cluster(node: &Node) -> Result<(), Status> {
    let report = node
        .group
        .report()
        .ok_or_else(|| Status::unavailable("the MDS Raft replica has stopped"))?;
    let members = name_voters(&node.peers, node.device, &report.voters)
        .ok_or_else(|| Status::unavailable("some MDS voters have not reported their names"))?;
    let form = log::FormCluster {
        cluster_id: ClusterId::random().to_wire(),
        name: node.cluster_name.clone(),
        members,
    };
    node.command(Kind::FormCluster(form)).await?;
    tracing::info!(cluster = node.cluster_name, "formed the cluster");
    Ok(())
}

/// Pairs voters with names. A single unknown voter, wiped in the meantime, gets the remaining name.
fn name_voters(
    peers: &Peers,
    own: DeviceId,
    voters: &BTreeSet<DeviceId>,
) -> Option<Vec<log::MdsMember>> {
    peers.learn(own, peers.own_name());
    let mut members = Vec::new();
    let mut nameless = Vec::new();
    for voter in voters {
        match peers.name_of(*voter) {
            Some(name) => members.push(log::MdsMember { name, device_id: voter.to_wire() }),
            None => nameless.push(*voter),
        }
    }
    let left: Vec<&str> =
        peers.names().filter(|name| members.iter().all(|member| member.name != *name)).collect();
    match (&nameless[..], &left[..]) {
        ([], _) => {}
        ([voter], [name]) => {
            let name = (*name).to_owned();
            members.push(log::MdsMember { name, device_id: voter.to_wire() });
        }
        _ => return None,
    }
    Some(members)
}

/// On the leader: makes `id` the member `name`. Callers must serialize calls.
#[tracing::instrument(skip_all, fields(mds = name, device = %id))]
pub async fn admit_member(node: &Node, name: &str, id: DeviceId) -> Result<ClusterId, Status> {
    node.confirm_leadership().await?;
    let (cluster, old) = {
        let state = node.state.read();
        let old = state.members.get(name).copied();
        if old.is_none() && node.peers.names().all(|peer| peer != name) {
            return Err(not_found("mds", name));
        }
        (cluster_id(&state)?, old)
    };
    node.peers.learn(id, name);
    let report = own_report(node)?;
    if !report.voters.contains(&id) {
        let learners = BTreeSet::from([id]);
        if report.learners != learners {
            change(node, &report, report.voters.clone(), learners).await?;
            tracing::info!(mds = name, device = %id, "added an MDS as a learner");
        }
        let report = wait_caught_up(node, id).await?;
        let voters = {
            let name_of = |voter| node.peers.name_of(voter);
            voters_with(&report.voters, (name, id), &node.state.read().members, name_of)
        };
        change(node, &report, voters, BTreeSet::new()).await?;
        tracing::info!(mds = name, device = %id, replaced = ?old, "promoted an MDS to voter");
    }
    if old != Some(id) {
        let member = log::MdsMember { name: name.to_owned(), device_id: id.to_wire() };
        node.command(Kind::ReplaceMds(member)).await?;
    }
    Ok(cluster)
}

/// The voter set after `id` replaces the member `name`. A present voter stays only if it has
/// another name, either in the state or, before `ReplaceMds` commits, by its own report.
///
/// This can remove a voter other than the recorded member: an earlier leader may have promoted a
/// replacement and failed before recording it. That dead voter would otherwise count against every
/// quorum forever.
fn voters_with(
    present: &BTreeSet<DeviceId>,
    (name, id): (&str, DeviceId),
    members: &BTreeMap<String, DeviceId>,
    name_of: impl Fn(DeviceId) -> Option<String>,
) -> BTreeSet<DeviceId> {
    let recorded = |voter| members.iter().any(|(other, id)| other != name && *id == voter);
    let description = |voter| name_of(voter).is_some_and(|other| other != name);
    let stays = |voter: &DeviceId| recorded(*voter) || description(*voter);
    present.iter().copied().filter(stays).chain([id]).collect()
}

/// On the leader: records voters that were promoted but not recorded, because the leader failed or
/// the request was cancelled in between.
pub async fn record_new_voters(node: &Node) -> Result<(), Status> {
    let report = own_report(node)?;
    if report.changing {
        return Ok(());
    }
    let reported_id = |name: &str| match name == node.peers.own_name() {
        true => Some(node.device),
        false => DeviceId::from_wire(&node.peers.last_description(name)?.device_id),
    };
    let missing =
        unrecorded(node.peers.names(), &node.state.read().members, &report.voters, reported_id);
    for (name, id) in missing {
        tracing::info!(mds = name, device = %id, "recording a new MDS voter");
        let member = log::MdsMember { name, device_id: id.to_wire() };
        node.command(Kind::ReplaceMds(member)).await?;
    }
    Ok(())
}

/// The names that have no recorded voter, each with the voter that now reports its name.
fn unrecorded<'a>(
    names: impl IntoIterator<Item = &'a str>,
    members: &BTreeMap<String, DeviceId>,
    voters: &BTreeSet<DeviceId>,
    reported_id: impl Fn(&str) -> Option<DeviceId>,
) -> Vec<(String, DeviceId)> {
    let gone =
        names.into_iter().filter(|name| members.get(*name).is_none_or(|id| !voters.contains(id)));
    let now = gone.filter_map(|name| Some((name.to_owned(), reported_id(name)?)));
    now.filter(|(_, id)| voters.contains(id)).collect()
}

fn own_report(node: &Node) -> Result<GroupReport, Status> {
    node.group.report().ok_or_else(|| Status::unavailable("the MDS Raft replica has stopped"))
}

async fn change(
    node: &Node,
    report: &GroupReport,
    voters: BTreeSet<DeviceId>,
    learners: BTreeSet<DeviceId>,
) -> Result<(), Status> {
    let expected = report.config_index.unwrap_or(0);
    match node.group.change_members(expected, voters, learners).await {
        Ok(_) => Ok(()),
        Err(ChangeError::Invalid(message)) => Err(Status::failed_precondition(message)),
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}

async fn wait_caught_up(node: &Node, id: DeviceId) -> Result<GroupReport, Status> {
    let deadline = Instant::now() + CATCH_UP_DEADLINE;
    loop {
        node.leader_term()?;
        let report = own_report(node)?;
        if !report.changing && report.caught_up.contains(&id) {
            return Ok(report);
        }
        if Instant::now() >= deadline {
            return Err(Status::unavailable(format!(
                "MDS learner {id} is still catching up: retry"
            )));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests;
