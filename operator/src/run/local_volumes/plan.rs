//! Decides the node labels of local volumes, and which of them move. Pure.
//!
//! A volume that was created local has an affinity to its own label. The label is on the node that stores
//! the volume, and where a pod already uses it, because the kubelet checks the affinity at every mount. A
//! pod whose volumes are on different nodes may run with the largest. Once the volume is replicated, the
//! label is on every node.
//!
//! A volume *follows its pod* if it has `moveOnDrain`, or no affinity because it became local later. When
//! its node is cordoned, its label goes to all nodes with room, and the scheduler chooses among them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use curve_types::{LABEL_ATTACHABLE, LOCAL_VOLUME_LABEL_PREFIX, VolumeId};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;

use crate::cluster::is_cordoned;
use crate::kubernetes::labels::LABEL_DRAIN_WAITS;
use crate::kubernetes::pod::{claims_of, has_ended, node_of};

pub struct LocalVolume {
    /// That of its node affinity.
    pub label: Option<String>,
    pub follows_pod: bool,
    /// Namespace and name.
    pub claim: Option<(String, String)>,
    pub size: u64,
    pub place: Place,
}

pub enum Place {
    /// Its MDS is unreachable, or does not list it.
    Unknown,
    Replicated,
    Local(Disk),
}

pub struct Disk {
    /// With `cluster`, it identifies the clones that move together.
    pub copyset: u32,
    pub cluster: usize,
    pub volume: VolumeId,
    pub host: String,
    pub is_lost: bool,
    /// It is available, and not moving yet.
    pub can_move: bool,
    /// What its pool can still provision on each host.
    pub rooms: BTreeMap<String, u64>,
}

impl LocalVolume {
    fn disk(&self) -> Option<&Disk> {
        if let Place::Local(disk) = &self.place { Some(disk) } else { None }
    }
}

#[derive(Default)]
pub struct Plan<'a> {
    /// By node.
    labels: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The labels that stay where they are, because the places of their volumes are unknown.
    kept: BTreeSet<&'a str>,
    /// Each with its new host.
    pub moves: Vec<(&'a Disk, &'a str)>,
    /// A cordoned node has volumes that follow their pods.
    pub is_draining: bool,
}

pub fn plan<'a>(volumes: &'a [LocalVolume], pods: &'a [Pod], nodes: &'a [Arc<Node>]) -> Plan<'a> {
    let name = |node: &'a Arc<Node>| node.metadata.name.as_deref();
    let (mut plan, mut copysets) = (Plan::default(), BTreeMap::<_, Vec<_>>::new());
    for volume in volumes {
        match &volume.place {
            Place::Unknown => plan.kept.extend(volume.label.as_deref()),
            Place::Replicated => {
                let attachable =
                    nodes.iter().filter(|node| node.labels().contains_key(LABEL_ATTACHABLE));
                attachable.filter_map(name).for_each(|node| plan.allow(node, &[volume]));
            }
            Place::Local(disk) => {
                plan.allow(&disk.host, &[volume]);
                copysets.entry((disk.cluster, disk.copyset)).or_default().push(volume);
            }
        }
    }
    let by_claim =
        BTreeMap::from_iter(volumes.iter().filter_map(|it| Some((it.claim.as_ref()?, it))));
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for pod in pods.iter().filter(|pod| !has_ended(pod)) {
        let find = |name| by_claim.get(&(pod.namespace()?, name)).copied();
        let used: Vec<&LocalVolume> = claims_of(pod).into_iter().filter_map(find).collect();
        let own = node_of(pod).map(String::as_str);
        for disk in used.iter().filter_map(|volume| volume.disk()) {
            users.entry((disk.cluster, disk.copyset)).or_default().insert(own);
        }
        let largest =
            used.iter().filter_map(|it| Some((it.size, it.disk()?))).max_by_key(|(size, _)| *size);
        let node = own.or(largest.map(|(_, disk)| disk.host.as_str()));
        if let Some(node) = node.filter(|_| pod.metadata.deletion_timestamp.is_none()) {
            plan.allow(node, &used);
        }
    }
    let cordoned =
        BTreeSet::from_iter(nodes.iter().filter(|node| is_cordoned(node)).filter_map(name));
    for (copyset, together) in
        copysets.iter().filter(|(_, all)| all.iter().all(|it| it.follows_pod))
    {
        plan.follow(together, &users.remove(copyset).unwrap_or_default(), &cordoned);
    }
    plan
}

impl<'a> Plan<'a> {
    fn allow(&mut self, node: &'a str, volumes: &[&'a LocalVolume]) {
        self.labels
            .entry(node)
            .or_default()
            .extend(volumes.iter().filter_map(|it| it.label.as_deref()));
    }

    /// Plans for the volumes of one copyset. `users` are the nodes of their pods; `None` if one has none yet.
    fn follow(
        &mut self,
        volumes: &[&'a LocalVolume],
        users: &BTreeSet<Option<&'a str>>,
        cordoned: &BTreeSet<&str>,
    ) {
        let Some(disk) = volumes[0].disk().filter(|disk| !disk.is_lost) else { return };
        let (host, size) = (disk.host.as_str(), volumes.iter().map(|it| it.size).sum::<u64>());
        let is_target = |(node, room): &(&String, &u64)| {
            **room >= size && *node != host && !cordoned.contains(node.as_str())
        };
        let targets = BTreeMap::from_iter(
            disk.rooms.iter().filter(is_target).map(|(node, room)| (node.as_str(), room)),
        );
        self.labels.entry(host).or_default().insert(LABEL_DRAIN_WAITS);
        let is_drained = cordoned.contains(host);
        if is_drained {
            self.is_draining = true;
            targets.keys().for_each(|node| self.allow(node, volumes));
        }
        let with_pod = users.iter().flatten().copied().find(|node| targets.contains_key(node));
        let roomiest = targets.iter().max_by_key(|(_, room)| **room).map(|(node, _)| *node);
        let target = match is_drained {
            _ if !disk.can_move || users.contains(&Some(host)) || users.contains(&None) => None,
            true => with_pod.or(roomiest),
            false => with_pod,
        };
        self.moves.extend(target.map(|target| (disk, target)));
    }

    /// For a round that has not seen all volumes.
    pub fn keep_drains_waiting(&mut self) {
        self.kept.insert(LABEL_DRAIN_WAITS);
    }

    /// A merge patch for the labels of a node.
    pub fn label_changes(&self, node: &'a Node) -> BTreeMap<&'a str, Option<&'static str>> {
        let (present, wanted) = (node.labels(), self.labels.get(node.name_any().as_str()));
        let is_stale = |label: &&str| {
            (label.starts_with(LOCAL_VOLUME_LABEL_PREFIX) || *label == LABEL_DRAIN_WAITS)
                && wanted.is_none_or(|wanted| !wanted.contains(label))
                && !self.kept.contains(label)
        };
        let removed =
            present.keys().map(String::as_str).filter(is_stale).map(|label| (label, None));
        let missing = wanted.into_iter().flatten().filter(|label| !present.contains_key(**label));
        missing.map(|label| (*label, Some("true"))).chain(removed).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn label(name: &str) -> String {
        format!("{LOCAL_VOLUME_LABEL_PREFIX}{name}")
    }

    fn volume(name: &str, size: u64, place: Place) -> LocalVolume {
        let claim = Some(("shop".to_owned(), name.to_owned()));
        LocalVolume { label: Some(label(name)), follows_pod: false, claim, size, place }
    }

    fn on(host: &str, copyset: u32) -> Place {
        let rooms = [("a", 50), ("b", 20), ("c", 30), ("d", 1)]
            .map(|(host, room)| (host.to_owned(), room))
            .into();
        let (volume, host) = (VolumeId::default(), host.to_owned());
        Place::Local(Disk {
            copyset,
            cluster: 0,
            volume,
            host,
            is_lost: false,
            can_move: true,
            rooms,
        })
    }

    fn pod(node: Option<&str>, claims: &[&str]) -> Pod {
        let volume =
            |name: &&str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let volumes = Vec::from_iter(claims.iter().map(volume));
        let spec = json!({"nodeName": node, "volumes": volumes, "containers": []});
        from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap()
    }

    fn nodes(cordoned: &str) -> [Arc<Node>; 4] {
        ["a", "b", "c", "d"].map(|name| {
            let metadata = json!({"name": name, "labels": {LABEL_ATTACHABLE: "true"}});
            Arc::new(
                from_value(
                    json!({"metadata": metadata, "spec": {"unschedulable": name == cordoned}}),
                )
                .unwrap(),
            )
        })
    }

    /// The nodes that have a label, in one string.
    fn with(plan: &Plan<'_>, label: &str) -> String {
        plan.labels.iter().filter(|(_, all)| all.contains(label)).map(|(node, _)| *node).collect()
    }

    #[test]
    fn a_label_is_on_the_host_and_wherever_a_pod_needs_it() {
        let volumes = [
            volume("data", 9, on("a", 1)),
            volume("wal", 1, on("b", 2)),
            volume("moved", 1, Place::Replicated),
        ];
        let mut ended = pod(Some("c"), &["data"]);
        ended.status = from_value(json!({"phase": "Failed"})).unwrap();
        for (pod, expected) in [
            (pod(None, &["data"]), ["a", "b", "abcd"]),
            (pod(Some("c"), &["data", "other"]), ["ac", "b", "abcd"]),
            (ended, ["a", "b", "abcd"]),
            (pod(None, &["wal", "data"]), ["a", "ab", "abcd"]),
        ] {
            let (pods, nodes) = ([pod], nodes("a"));
            let plan = plan(&volumes, &pods, &nodes);
            assert_eq!(["data", "wal", "moved"].map(|name| with(&plan, &label(name))), expected);
            assert!(plan.moves.is_empty() && with(&plan, LABEL_DRAIN_WAITS).is_empty());
        }
    }

    #[test]
    fn labels_stay_while_the_mds_is_down_and_go_with_their_volume() {
        let volumes = [volume("new", 1, on("a", 1)), volume("unknown", 1, Place::Unknown)];
        let [new, unknown, deleted] = ["new", "unknown", "deleted"].map(label);
        let mut node = Node::clone(&nodes("")[0]);
        node.labels_mut().extend(
            [&unknown, &deleted, LABEL_DRAIN_WAITS].map(|it| (it.to_owned(), "true".to_owned())),
        );
        let expected = [(new.as_str(), Some("true")), (&deleted, None)];
        let mut plan = plan(&volumes, &[], &[]);
        assert_eq!(
            plan.label_changes(&node).get(LABEL_DRAIN_WAITS),
            Some(&None),
            "a stale volume holds no node"
        );
        plan.keep_drains_waiting();
        assert_eq!(plan.label_changes(&node), expected.into());
    }

    #[test]
    fn a_volume_that_follows_its_pod_leaves_a_drained_node_once_the_pod_has() {
        let volumes = [LocalVolume { follows_pod: true, ..volume("data", 9, on("a", 1)) }];
        for (cordoned, pod_nodes, allowed, target) in [
            ("", &[Some("a")][..], "a", None),
            ("", &[], "a", None),
            ("", &[Some("b")], "ab", Some("b")),
            ("", &[Some("d")], "ad", None),
            ("a", &[Some("a")], "abc", None),
            ("a", &[None], "abc", None),
            ("a", &[Some("b")], "abc", Some("b")),
            ("a", &[Some("d")], "abcd", Some("c")),
            ("a", &[], "abc", Some("c")),
        ] {
            let (pods, nodes) = (
                Vec::from_iter(pod_nodes.iter().map(|node| pod(*node, &["data"]))),
                nodes(cordoned),
            );
            let plan = plan(&volumes, &pods, &nodes);
            let found = (with(&plan, &label("data")), plan.moves.first().map(|(_, host)| *host));
            assert_eq!(found, (allowed.to_owned(), target), "{cordoned} {pod_nodes:?}");
            assert_eq!(
                (with(&plan, LABEL_DRAIN_WAITS), plan.is_draining),
                ("a".to_owned(), cordoned == "a")
            );
        }
    }

    #[test]
    fn clones_on_one_disk_do_not_pull_each_other_back_and_forth() {
        let clone = |name, follows_pod| LocalVolume { follows_pod, ..volume(name, 1, on("a", 1)) };
        let (pods, nodes) = ([pod(Some("a"), &["data"]), pod(Some("b"), &["copy"])], nodes(""));
        assert!(plan(&[clone("data", true), clone("copy", true)], &pods, &nodes).moves.is_empty());
        assert!(
            plan(&[clone("data", false), clone("copy", true)], &pods[1..], &nodes).moves.is_empty()
        );
        assert_eq!(
            plan(&[clone("data", true), clone("copy", true)], &pods[1..], &nodes).moves.len(),
            1
        );
    }
}
