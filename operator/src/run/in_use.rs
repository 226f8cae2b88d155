//! Records where pods use Curve volumes, so that the chart's objects stay while they are needed.
//!
//! A label on each such Node keeps the DaemonSets' pods there, whatever their node selector. An
//! annotation on the operator's Namespace turns on the admission policy `curve-in-use`. Both follow
//! the pods, because a cluster's `status.inUse` is seconds late and names no node. `stalls` follows
//! the same watch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use curve_wire::pki::MASTER_KEY_FILE;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, PersistentVolume};
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus, Secret};
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::sync::Notify;

use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::DRIVERS;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::pod::{claims_of, has_ended, node_of};
use crate::kubernetes::request::{self, RequestError, at};
use crate::kubernetes::secret::text;
use crate::kubernetes::watched::watcher_config;
use crate::storage::stalls;

/// The label of a Node, and the annotation of the Namespace, whose value names one of the pods.
const IN_USE: &str = "curve.io/in-use";
/// On the Namespace: a Secret in it that has the copy of a master key.
const ANNOTATION_MASTER_KEY: &str = "curve.io/master-key-copy";
/// The ConfigMap that the chart's pre-delete hook replaces.
const HOOK: &str = "curve-in-use";
/// Kubelet flushes and unstages a volume after its pod is gone.
const UNSTAGE_TIME: Duration = Duration::from_secs(60);
/// Combines the changes of many pods.
const PAUSE: Duration = Duration::from_millis(500);
/// How often the records are compared without a change of a pod.
const PERIOD: Duration = Duration::from_secs(10);

/// One pod of each node in use, as `NAMESPACE/NAME`, by the node's name.
type Users = BTreeMap<String, String>;

/// The users, each with the time at which it was last seen.
#[derive(Default)]
struct RecentUsers(BTreeMap<String, (String, Instant)>);

impl RecentUsers {
    /// Adds the users that have just ended to `users`, if `has_clients` says that their volumes may
    /// still be staged.
    fn extend(&mut self, users: &Users, has_clients: bool, now: Instant) -> Users {
        self.0.retain(|_, (_, seen)| has_clients && now.duration_since(*seen) < UNSTAGE_TIME);
        self.0.extend(users.iter().map(|(node, pod)| (node.clone(), (pod.clone(), now))));
        self.0.iter().map(|(node, (pod, _))| (node.clone(), pod.clone())).collect()
    }
}

/// Never returns.
pub async fn run(
    clusters: &Store<CurveCluster>,
    volumes: &Store<PersistentVolume>,
    context: &Context,
) {
    let (client, namespace) = (&context.client, context.settings.namespace.as_str());
    let ((pods, writer), changed) = (reflector::store(), Notify::new());
    let watch = watcher(Api::<Pod>::all(client.clone()), watcher_config())
        .default_backoff()
        .modify(strip)
        .reflect(writer)
        .touched_objects()
        .for_each(async |pod| match pod {
            Ok(pod) if claims_of(&pod).is_empty() => {}
            Ok(_) => changed.notify_one(),
            Err(error) => tracing::warn!(%error, "failed to watch pods"),
        });
    let record_all = async {
        // An incomplete list would remove the protection.
        let _ = pods.wait_until_ready().await;
        let _ = volumes.wait_until_ready().await;
        let (mut recent, mut recorded) = (RecentUsers::default(), None::<(Users, Instant)>);
        loop {
            let nodes = context.watches.nodes.last_known().await;
            let running = find_users(&pods.state(), &volumes.state(), &nodes, namespace);
            let has_clients = clusters.state().iter().any(|cluster| has_clients(cluster));
            let users = recent.extend(&running, has_clients, Instant::now());
            let mut is_settled = users == running;
            if recorded.as_ref().is_none_or(|(old, time)| *old != users || time.elapsed() >= PERIOD)
            {
                match record(client, namespace, &users, &nodes).await {
                    Ok(()) => recorded = Some((users, Instant::now())),
                    Err(error) => {
                        let error = curve_wire::with_causes(&error);
                        tracing::warn!(error, "failed to record which nodes use volumes");
                        (recorded, is_settled) = (None, true);
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
            if is_settled {
                let _ = tokio::time::timeout(PERIOD, changed.notified()).await;
            }
        }
    };
    tokio::join!(watch, record_all, stalls::run(clusters, volumes, &pods, context));
}

/// Keeps only what `find_users` and `stalls` read, because the store has every pod of the cluster.
fn strip(pod: &mut Pod) {
    let ObjectMeta { name, namespace, uid, resource_version, mut labels, .. } =
        pod.metadata.clone();
    labels.iter_mut().for_each(|labels| labels.retain(|key, _| key == LABEL_COMPONENT));
    pod.metadata =
        ObjectMeta { name, namespace, uid, resource_version, labels, ..ObjectMeta::default() };
    let PodSpec { node_name, mut volumes, .. } = pod.spec.take().unwrap_or_default();
    if let Some(volumes) = &mut volumes {
        volumes.retain(|it| it.persistent_volume_claim.is_some() || it.ephemeral.is_some());
        volumes.shrink_to_fit();
    }
    pod.spec = Some(PodSpec { node_name, volumes, ..PodSpec::default() });
    let phase = pod.status.take().and_then(|status| status.phase);
    pod.status = Some(PodStatus { phase, ..PodStatus::default() });
}

fn has_clients(cluster: &CurveCluster) -> bool {
    cluster.metadata.deletion_timestamp.is_none()
        && cluster.status.as_ref().is_some_and(|status| status.in_use)
}

/// A pod on a node that has never had an agent does not count, or it would bring one there.
fn find_users(
    pods: &[Arc<Pod>],
    volumes: &[Arc<PersistentVolume>],
    nodes: &[Arc<Node>],
    own_namespace: &str,
) -> Users {
    let claim = |volume: &Arc<PersistentVolume>| {
        let spec = volume.spec.as_ref()?;
        let claim = spec.claim_ref.clone()?;
        DRIVERS.contains(&&*spec.csi.as_ref()?.driver).then_some((claim.namespace, claim.name?))
    };
    let claims = BTreeSet::from_iter(volumes.iter().filter_map(claim));
    let is_agent = |pod: &&Arc<Pod>| {
        pod.metadata.namespace.as_deref() == Some(own_namespace)
            && pod.labels().get(LABEL_COMPONENT).is_some_and(|component| component == "agent")
    };
    let labelled = nodes.iter().filter(|node| node.labels().contains_key(IN_USE));
    let mut served = BTreeSet::from_iter(labelled.filter_map(|node| node.metadata.name.as_ref()));
    served.extend(pods.iter().filter(is_agent).filter_map(|pod| node_of(pod)));
    let mut users = Users::new();
    for pod in pods.iter().filter(|pod| !has_ended(pod)) {
        if let Some(node) = node_of(pod).filter(|node| served.contains(node))
            && claims_of(pod).into_iter().any(|name| claims.contains(&(pod.namespace(), name)))
        {
            // The same pod in any order of the list, so that the annotation is not rewritten.
            let name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
            let first = users.entry(node.clone()).or_insert_with(|| name.clone());
            *first = name.min(first.clone());
        }
    }
    users
}

async fn record(
    client: &Client,
    namespace: &str,
    users: &Users,
    nodes: &[Arc<Node>],
) -> Result<(), RequestError> {
    let params = PatchParams::default();
    let copies = ListParams::default().labels(&format!("{LABEL_COMPONENT}=keys"));
    let copies = Api::<Secret>::namespaced(client.clone(), namespace).list(&copies).await;
    let mut copies = copies.map_err(at("list the copies of keys"))?.into_iter();
    let copy = copies.find(|copy| text(copy, MASTER_KEY_FILE).is_some()).map(|it| it.name_any());
    let wanted = [(IN_USE, users.values().next()), (ANNOTATION_MASTER_KEY, copy.as_ref())];
    let api = Api::<Namespace>::all(client.clone());
    let own = api.get(namespace).await.map_err(at("read the operator's Namespace"))?;
    if !users.is_empty() {
        let hook = ConfigMap {
            metadata: ObjectMeta { name: Some(HOOK.into()), ..ObjectMeta::default() },
            ..ConfigMap::default()
        };
        let maps = Api::namespaced(client.clone(), namespace);
        if maps.get_opt(HOOK).await.map_err(at("read the hook's ConfigMap"))?.is_none() {
            request::create(&maps, &hook).await.map_err(at("create the hook's ConfigMap"))?;
        }
    }
    if wanted.iter().any(|(key, value)| own.annotations().get(*key) != *value) {
        let patch = Patch::Merge(json!({"metadata": {"annotations": BTreeMap::from(wanted)}}));
        api.patch(namespace, &params, &patch).await.map_err(at("annotate the Namespace"))?;
    }
    for node in nodes {
        let (name, api) = (node.name_any(), Api::<Node>::all(client.clone()));
        let label = users.contains_key(&name).then_some("true");
        if node.labels().get(IN_USE).map(String::as_str) != label {
            let patch = Patch::Merge(json!({"metadata": {"labels": {IN_USE: label}}}));
            api.patch(&name, &params, &patch).await.map_err(at("label a Node"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;
    use crate::testing::fixtures::nodes;
    use crate::testing::scenario::ApiServer;

    fn pod(name: &str, node: &str, claim: &str, phase: &str) -> Arc<Pod> {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        let mut pod = from_value(json!({
            "metadata": {"namespace": "shop", "name": name, "labels": {LABEL_COMPONENT: name}},
            "spec": {"nodeName": node, "volumes": volumes, "containers": []},
            "status": {"phase": phase},
        }))
        .expect("a Pod");
        strip(&mut pod);
        Arc::new(pod)
    }

    fn users(node: &str, pod: &str) -> Users {
        [(node.to_owned(), pod.to_owned())].into()
    }

    #[test]
    fn a_node_is_in_use_while_a_pod_has_a_curve_volume_beside_an_agent() {
        let volume = |(claim, driver)| {
            let claim = json!({"namespace": "shop", "name": claim});
            let spec = json!({"claimRef": claim, "csi": {"driver": driver, "volumeHandle": "h"}});
            Arc::new(from_value(json!({"spec": spec})).expect("a volume"))
        };
        let volumes = [("files", DRIVERS[1]), ("foreign", "ebs.csi.aws.com")].map(volume);
        let mut pods = vec![
            pod("b", "node1", "files", "Running"),
            pod("a", "node1", "files", "Pending"),
            pod("c", "node2", "files", "Succeeded"),
            pod("d", "node2", "foreign", "Running"),
            pod("e", "node3", "files", "Pending"),
        ];
        pods.extend(["node1", "node2"].map(|node| pod("agent", node, "", "Running")));
        assert_eq!(find_users(&pods, &volumes, &[], "shop"), users("node1", "shop/a"));
    }

    #[test]
    fn a_node_stays_in_use_until_its_volumes_must_have_been_unstaged() {
        let (user, none, start) = (users("node1", "shop/a"), Users::new(), Instant::now());
        for (has_clients, secs, expected) in
            [(true, 1, &user), (true, 60, &none), (false, 1, &none)]
        {
            let mut recent = RecentUsers::default();
            assert_eq!(recent.extend(&user, false, start), user);
            let later = start + Duration::from_secs(secs);
            assert_eq!(recent.extend(&none, has_clients, later), *expected);
        }
    }

    #[tokio::test]
    async fn the_records_come_and_go_with_the_users() {
        let server = ApiServer::default();
        let [namespace, node] = ["/api/v1/namespaces/own", "/api/v1/nodes/node1"];
        server.put(namespace, json!({"metadata": {"name": "own"}}));
        server.put(node, json!(nodes(1)[0]));
        let metadata = json!({"name": "copy", "labels": {LABEL_COMPONENT: "keys"}});
        let copy = json!({"metadata": metadata, "data": {MASTER_KEY_FILE: "YQ=="}});
        server.put(&format!("{namespace}/secrets/copy"), copy);
        for users in [users("node1", "shop/a"), Users::new()] {
            let get = |path| server.get(path).expect("there");
            let nodes = [Arc::new(from_value(get(node)).expect("a Node"))];
            record(&server.client(), "own", &users, &nodes).await.expect("recorded");
            let annotations = &get(namespace)["metadata"]["annotations"];
            assert_eq!(annotations[IN_USE], json!(users.get("node1")));
            assert_eq!(annotations[ANNOTATION_MASTER_KEY], "copy");
            assert_eq!(get(node)["metadata"]["labels"][IN_USE].is_null(), users.is_empty());
            assert_eq!(server.paths("/configmaps/curve-in-use").len(), 1);
        }
    }
}
