//! Moves the replicated state to the newest keys, and reports what is wrong with them.
//!
//! A key is used for the state only once every MDS that is up has it, so a failover finds it too.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto::{KeyStatus, MasterKeyUse, RetiredKeys, WrappedKey};
use curve_types::abbreviate;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::keys::{KeyError, TokenReport};
use crate::log::{self, WireId, command::Kind};
use crate::node::Node;

const RELOAD_PERIOD: Duration = Duration::from_secs(2);
/// Each round makes up to three requests to Vault, besides those for rewrapping.
const ROUND_PERIOD: Duration = Duration::from_secs(5);
/// A token that is renewed or replaced in time causes no request in most of these periods.
const TOKEN_PERIOD: Duration = Duration::from_secs(5);
/// Data keys per command. Each command scans all volumes.
const BATCH: usize = 256;
/// Failures per round and master key, after which its other data keys wait for the next round.
const FAILURES_MAX: usize = 4;

/// The data keys under one master key.
#[derive(Default)]
struct Group {
    keys: BTreeMap<Bytes, WrappedKey>,
    volumes: u64,
}

/// Follows `cluster.key`. Runs in every MDS until it is dropped.
pub async fn follow_file(node: &Node) {
    let mut was_readable = true;
    loop {
        let reloaded = node.cluster_keys.reload(&node.state.read());
        let is_readable = reloaded.is_ok();
        if let (Err(error), true) = (reloaded, was_readable) {
            tracing::warn!(%error, "keeping the cluster keys that were read before");
        }
        was_readable = is_readable;
        sleep(RELOAD_PERIOD).await;
    }
}

/// Runs in the leader until it is dropped.
pub async fn lead(node: &Node) {
    // The token has its own loop, because rewrapping many keys can take longer than it lasts.
    let token = Mutex::new(TokenReport::default());
    let maintain_token = async {
        loop {
            let report = node.master_keys.maintain_token().await;
            *token.lock() = report;
            sleep(TOKEN_PERIOD).await;
        }
    };
    let rotate = async {
        loop {
            run_round(node, &token).await;
            sleep(ROUND_PERIOD).await;
        }
    };
    tokio::join!(maintain_token, rotate);
}

async fn run_round(node: &Node, token: &Mutex<TokenReport>) {
    node.master_keys.allow_fallbacks(node.state.read().has_feature(Feature::VaultFallbacks));
    let mut status = KeyStatus::default();
    switch_cluster_key(node, &mut status).await;
    seal_buckets(node, &mut status).await;
    rewrap_data_keys(node, &mut status).await;
    let TokenReport { remaining, problem, warning } = token.lock().clone();
    status.vault_token_remaining_secs = remaining.map(|it| it.as_secs());
    // Otherwise a problem already says why Vault cannot be used.
    if !status.master_key.is_empty() {
        status.problems.extend(problem);
        status.warnings.extend(warning);
    }
    let before = node.soft_state().keys.replace(status.clone()).unwrap_or_default();
    let known = [before.problems, before.warnings].concat();
    for problem in status.problems.iter().chain(&status.warnings).filter(|it| !known.contains(it)) {
        tracing::warn!(problem, "found a problem with the keys");
    }
}

/// Returns whether the command was committed. The next round plans a failed one again.
async fn commit(node: &Node, command: Kind) -> bool {
    let failure = node.command(command).await.err();
    failure
        .inspect(|it| tracing::warn!(error = it.message(), "failed to commit a change of keys"))
        .is_none()
}

/// One statement for each MDS that is up and lacks a key.
fn peers_without(node: &Node, key: &str) -> Vec<String> {
    let others = node.peers.others().into_iter();
    let lacking = others.filter(|(_, peer)| {
        peer.as_ref().is_some_and(|peer| peer.key_names.iter().all(|name| name != key))
    });
    lacking.map(|(name, _)| format!("mds {name} does not have {key}")).collect()
}

async fn switch_cluster_key(node: &Node, status: &mut KeyStatus) {
    let active = || node.cluster_keys.active_name(&node.state.read());
    let unreadable = node.cluster_keys.reload(&node.state.read()).err();
    status.problems.extend(unreadable.map(|it| format!("cannot reload the cluster keys: {it}")));
    let names = node.cluster_keys.names();
    let newest = names[0].clone();
    if is_active_key_unlogged(node) {
        commit(node, Kind::SwitchClusterKey(active())).await;
    } else if newest != active() {
        let obstacles = peers_without(node, &newest);
        if obstacles.is_empty() && commit(node, Kind::SwitchClusterKey(newest.clone())).await {
            tracing::info!(key = newest, "switched to a new cluster key");
        }
        status.rotation_waiting_for = abbreviate(&obstacles, 3);
    }
    status.cluster_key = active();
    status.cluster_key_count = names.len() as u32;
    if newest != status.cluster_key && status.rotation_waiting_for.is_empty() {
        status.rotation_waiting_for = "the switch is not logged yet".to_owned();
    }
}

/// Until it is logged, an MDS that restarts with an edited file could choose another key.
fn is_active_key_unlogged(node: &Node) -> bool {
    let state = node.state.read();
    let logged = state.cluster_key.as_ref().map(|switch| &switch.name);
    logged != Some(&node.cluster_keys.active_name(&state))
}

/// Encrypts the S3 keys that are stored in plain text, or under an earlier cluster key.
async fn seal_buckets(node: &Node, status: &mut KeyStatus) {
    let (keys, mut commands, mut problems) = (&node.cluster_keys, Vec::new(), Vec::new());
    {
        let state = node.state.read();
        let all = state.volumes.iter();
        let all = all.flat_map(|(id, volume)| volume.all_buckets().map(move |it| (id, volume, it)));
        for (id, volume, stored) in all.filter(|(.., it)| keys.needs_sealing(&state, it)) {
            match keys.open(stored) {
                Ok(bucket) => commands.push(Kind::ResealBucket(log::ResealBucket {
                    volume_id: id.to_wire(),
                    old_sha256: stored.sha256(),
                    bucket: Some(keys.seal(&state, bucket)),
                })),
                // Its keys can no longer be set, and the task that empties its bucket reports that.
                Err(_) if volume.deleting => {}
                Err(error) => problems.push(format!("file system {}: {error}", volume.name)),
            }
        }
    }
    for command in commands {
        commit(node, command).await;
    }
    status.problems.extend((!problems.is_empty()).then(|| abbreviate(&problems, 3)));
}

/// By the name of the master key.
fn groups(node: &Node) -> BTreeMap<String, Group> {
    let (state, mut groups) = (node.state.read(), BTreeMap::<String, Group>::new());
    for key in state.volumes.values().filter(|it| !it.deleting).filter_map(|it| it.key.as_deref()) {
        let group = groups.entry(key.master_key.clone()).or_default();
        group.keys.entry(key.id.clone()).or_insert_with(|| key.clone());
        group.volumes += 1;
    }
    groups
}

async fn rewrap_data_keys(node: &Node, status: &mut KeyStatus) {
    let keys = &node.master_keys;
    let before = groups(node);
    match keys.current().await {
        Ok(current) => status.master_key = current,
        // Without encrypted data, a cluster needs no master key.
        Err(KeyError::NoMasterKey(_)) => {}
        Err(error) => status.problems.push(format!("no data key can be made: {error}")),
    }
    let lacking = keys.names().first().map(|key| peers_without(node, key)).unwrap_or_default();
    let may_rewrap = !status.master_key.is_empty() && lacking.is_empty();
    // First, because the old key may be removed once no volume uses it.
    let retired = match may_rewrap {
        true => retire_master_keys(node, &status.master_key, &Vec::from_iter(before.keys())).await,
        false => Ok(()),
    };
    let may_rewrap = may_rewrap && retired.is_ok();
    status.problems.extend(retired.err().map(|why| format!("keep the earlier master keys: {why}")));
    for (name, group) in &before {
        let checked = match group.keys.values().next() {
            Some(_) if may_rewrap && *name != status.master_key => rewrap(node, group).await,
            // One key shows whether the master key is still there, and still the same.
            Some(sample) => keys.unwrap(sample).await.map(drop),
            None => Ok(()),
        };
        if let Err(error) = checked {
            let count = group.volumes;
            status.problems.push(format!("{count} encrypted volumes cannot be attached: {error}"));
        }
    }
    if !lacking.is_empty() && (!before.is_empty() || keys.names().len() > 1) {
        status.problems.push(abbreviate(&lacking, 3));
    }
    let in_file = keys.names_in_file().unwrap_or_default().into_iter().map(|name| (name, 0));
    let mut counts = BTreeMap::from_iter(in_file);
    counts.extend(groups(node).into_iter().map(|(name, group)| (name, group.volumes)));
    let uses = counts.into_iter().map(|(name, volumes)| MasterKeyUse { name, volumes });
    status.master_keys = uses.collect();
}

/// Backups and saved states keep the wrapping that they were made with, so the state keeps every
/// master key that it has used.
async fn retire_master_keys(node: &Node, current: &str, in_use: &[&String]) -> Result<(), String> {
    if !node.state.read().has_feature(Feature::RetiredKeys) {
        return Ok(());
    }
    let retired = node.state.read().retired_keys.clone();
    let keys =
        node.master_keys.retire(current, in_use, &retired).await.map_err(|it| it.to_string())?;
    match keys.is_empty() || commit(node, Kind::RetireKeys(RetiredKeys { keys })).await {
        true => Ok(()),
        false => Err("they are not logged yet".to_owned()),
    }
}

/// Wraps the keys of a group with the current master key. Returns the first failure.
async fn rewrap(node: &Node, group: &Group) -> Result<(), KeyError> {
    let (master_keys, mut failures) = (&node.master_keys, Vec::new());
    let retired = node.state.read().retired_keys.clone();
    for batch in Vec::from_iter(group.keys.values()).chunks(BATCH) {
        let mut keys = Vec::new();
        for old in batch {
            match async { master_keys.wrap(&master_keys.unwrap_with(old, &retired).await?).await }
                .await
            {
                Ok(new) => keys.push(new),
                Err(error) => failures.push(error),
            }
            if failures.len() >= FAILURES_MAX {
                break;
            }
        }
        let count = keys.len();
        if count > 0 && commit(node, Kind::RewrapKeys(log::RewrapKeys { keys })).await {
            tracing::info!(count, "wrapped data keys with the current master key");
        }
        if failures.len() >= FAILURES_MAX {
            break;
        }
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}
