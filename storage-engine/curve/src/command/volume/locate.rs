//! `curve volume locate`: where a claim's data is stored and attached.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use curve_api::proto::{CopysetStatus, DeviceStatus, VolumeRef, volume_ref};
use curve_report::inventory::{self, Entry};
use curve_report::text::{disk_state, id_text};
use serde_json::Value;

use crate::command::copyset;
use crate::command::status::device_json;
use crate::connection::Cluster;
use crate::output::{self, Format, table};
use crate::pods;

pub async fn run(cluster: &Cluster, name: &str, format: Format) -> Result<()> {
    let (all, given) = (inventory::list(&cluster.mds).await?, cluster.claim_namespace());
    let current = cluster.kubernetes.as_ref().map(|target| target.client.default_namespace());
    let mut found = [find(&all, name, given.or(current)).or_else(|_| find(&all, name, given))?];
    pods::add_pods(cluster, &mut found).await;
    let ([entry], mut copysets) = (found, Vec::new());
    for id in [&entry.id].into_iter().chain(&entry.data_volume) {
        let volume = VolumeRef { by: Some(volume_ref::By::Id(id.clone())) };
        copysets.extend(cluster.mds.copysets(Some(volume)).await?);
    }
    let servers = servers_of(&copysets, cluster.mds.status().await?.devices);
    let json = || {
        let mut json = output::entry_json(&entry);
        json["servers"] = Value::from_iter(servers.iter().map(device_json));
        json["copysets"] = Value::from_iter(copysets.iter().map(copyset::copyset_json));
        json
    };
    output::print(format, json, || text(&entry, &servers) + "\n" + &copyset::list(&copysets))
}

/// Looks for a claim first, and then for a volume or file system of that name or ID.
fn find(all: &[Entry], text: &str, namespace: Option<&str>) -> Result<Entry> {
    let text = text.trim();
    let (namespace, name) = match text.split_once('/') {
        Some(("pvc" | "persistentvolumeclaim" | "pv" | "persistentvolume", name)) => {
            (namespace, name)
        }
        Some((namespace, name)) => (Some(namespace), name),
        None => (namespace, text),
    };
    let claims = all.iter().flat_map(|entry| entry.claims.iter().map(move |claim| (entry, claim)));
    let claims = claims
        .filter(|(_, it)| it.name == name && namespace.is_none_or(|given| given == it.namespace));
    match &Vec::from_iter(claims)[..] {
        [] => {}
        &[(entry, claim)] => return Ok(Entry { claims: vec![claim.clone()], ..entry.clone() }),
        several => {
            let names =
                Vec::from_iter(several.iter().map(|(_, it)| format!("{}/{name}", it.namespace)));
            bail!("several claims are named {name:?}: pass one of {}", names.join(", "));
        }
    }
    let is_near = |entry: &&Entry| {
        namespace.is_none_or(|given| entry.claims.iter().any(|it| it.namespace == given))
    };
    match all.iter().filter(is_near).find(|entry| entry.name == name || id_text(&entry.id) == name)
    {
        Some(entry) => Ok(entry.clone()),
        None => {
            let place = namespace.map(|it| format!(" in namespace {it:?}")).unwrap_or_default();
            bail!("this cluster has no bound claim, volume or file system {name:?}{place}")
        }
    }
}

/// The servers of these copysets, counting only their replicas and leaders.
fn servers_of(copysets: &[CopysetStatus], all: Vec<DeviceStatus>) -> Vec<DeviceStatus> {
    let mut counts = BTreeMap::<&str, (u32, u32)>::new();
    for replica in copysets.iter().flat_map(|copyset| &copyset.replicas) {
        let (replicas, leaders) = counts.entry(&replica.name).or_default();
        *replicas += 1;
        *leaders += u32::from(replica.leader);
    }
    counts
        .into_iter()
        .filter_map(|(name, (replicas, leaders))| {
            Some(DeviceStatus {
                replicas,
                leaders,
                ..all.iter().find(|it| it.name == name)?.clone()
            })
        })
        .collect()
}

fn text(entry: &Entry, servers: &[DeviceStatus]) -> String {
    let kind = if entry.is_file_system { "file system" } else { "volume" };
    let nodes = if entry.nodes.is_empty() { "no node".to_owned() } else { entry.nodes.join(", ") };
    let facts = [
        ("claim", entry.claim_names().join(", ")),
        (kind, entry.name.clone()),
        ("stored in", entry.store.clone()),
        ("attached to", nodes),
        ("pods", entry.pods.join(", ")),
    ];
    let facts = facts.iter().filter(|(_, value)| !value.is_empty());
    let facts = String::from_iter(facts.map(|(key, value)| format!("{key:<12} {value}\n")));
    let row = |it: &DeviceStatus| {
        vec![
            it.name.clone(),
            it.host.clone(),
            it.zone.clone(),
            disk_state(it),
            it.replicas.to_string(),
            it.leaders.to_string(),
        ]
    };
    let head = ["SERVER", "HOST", "ZONE", "STATE", "REPLICAS", "LEADERS"];
    facts + "\n" + &table(&head, &Vec::from_iter(servers.iter().map(row)))
}

#[cfg(test)]
mod tests {
    use curve_api::proto::VolumeClaim;

    use super::*;

    #[test]
    fn a_claim_is_found_as_people_name_it() {
        let entry = |name: &str, namespace: &str, claim: &str| Entry {
            name: name.into(),
            claims: vec![VolumeClaim {
                namespace: namespace.into(),
                name: claim.into(),
                ..Default::default()
            }],
            ..Entry::default()
        };
        let all =
            [entry("one", "a", "data"), entry("two", "b", "data"), entry("three", "b", "logs")];
        for (text, namespace, expected) in [
            (" logs\n", None, "three"),
            ("a/data", Some("b"), "one"),
            ("pvc/data", Some("b"), "two"),
            ("two", None, "two"),
            ("data", None, "pass one of a/data, b/data"),
            ("a/two", None, "in namespace \"a\""),
        ] {
            let found = find(&all, text, namespace)
                .map_or_else(|error| error.to_string(), |entry| entry.name);
            assert!(found.ends_with(expected), "{text}: {found}");
        }
    }
}
