//! Plays Kubernetes' controllers, the nodes' disks and the engine around the reconciler. Every round
//! gets the CurveCluster as it was first cached, and checks that no copyset has lost two replicas.

use std::collections::BTreeSet;

use curve_api::proto::{DeviceStatus, Duty, MdsStatus};

use super::*;
use crate::kubernetes::object::short_hash;

const NAMESPACE: &str = "/api/v1/namespaces/curve";
/// A device has at most one replica of each.
const COPYSETS: u32 = 8;
/// No node has an address in this range.
pub const FOREIGN_RANGE: &str = "203.0.113.0/24";

pub struct World {
    pub harness: Harness,
    cached: Arc<CurveCluster>,
    uids: u32,
    /// `POD NODE` of every formatted disk.
    disks: BTreeSet<String>,
    /// The pods whose disks were erased, in order.
    pub erased: Vec<String>,
    pub was_degraded: bool,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl World {
    /// A ready cluster whose API server is unreliable.
    pub async fn start(nodes: usize, spec: Value, seed: u64) -> Self {
        let mut world = Self::new(nodes, spec);
        world.settle().await;
        world.harness.server.inject_faults(seed);
        world
    }

    /// A cluster that has not been reconciled yet.
    pub fn new(nodes: usize, spec: Value) -> Self {
        let (harness, cluster) =
            (Harness::new(nodes), crate::testing::fixtures::cluster_with(spec));
        harness.server.put(CLUSTER, json!(cluster));
        harness.serve(ClusterStatus { devices: Vec::new(), mds: Vec::new(), ..engine() });
        let (disks, erased) = Default::default();
        Self { harness, cached: Arc::new(cluster), uids: 0, disks, erased, was_degraded: false }
    }

    pub fn edit(&self, edit: impl FnOnce(&mut Value)) {
        self.harness.edit(CLUSTER, |cluster| {
            edit(&mut cluster["spec"]);
            cluster["metadata"]["generation"] =
                json!(cluster["metadata"]["generation"].as_u64().map(|n| n + 1));
        });
    }

    pub fn engine<T>(&self, with: impl FnOnce(&mut ClusterStatus) -> T) -> T {
        with(self.harness.service.status.lock().as_mut().expect("served"))
    }

    pub fn set_level(&self, level: u32) {
        self.engine(|status| status.features.as_mut().expect("set").level = level);
    }

    pub async fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..400 {
            let result = reconcile(self.cached.clone(), self.harness.context.clone()).await;
            if result.is_ok() && is_done(self) {
                return;
            }
            self.run_jobs();
            self.harness.run_scans();
            self.harness.server.paths("/statefulsets/").iter().for_each(|path| self.run_set(path));
            self.run_engine();
        }
        panic!("stuck: {:#}", self.harness.status());
    }

    pub async fn settle(&mut self) {
        self.until(|world| {
            let status = world.harness.status();
            status["phase"] == "Ready"
                && status["operations"].is_null()
                && status["copysets"]["degraded"] == 0
        })
        .await;
    }

    /// Runs until the status has shown `words` in three rounds.
    pub async fn stays_at(&mut self, words: &str) {
        self.stays_in("operations", words).await;
    }

    /// The same for any field of the status.
    pub async fn stays_in(&mut self, field: &str, words: &str) {
        let rounds = std::cell::Cell::new(0);
        self.until(|world| {
            let shown = world.harness.status()[field].to_string().contains(words);
            rounds.set(if shown { rounds.get() + 1 } else { 0 });
            rounds.get() == 3
        })
        .await;
    }

    pub fn node_of(&self, pod: &str) -> Option<String> {
        Some(
            self.harness.server.get(&format!("{NAMESPACE}/pods/{pod}"))?["spec"]["nodeName"]
                .as_str()?
                .into(),
        )
    }

    fn run_jobs(&mut self) {
        for path in self.harness.server.paths("/jobs/curve-discard") {
            let job = self.harness.server.get(&path).expect("there");
            let spec = &job["spec"]["template"]["spec"];
            let directory = text(&spec["containers"][0]["args"][1]);
            let pod = directory.rsplit('/').next().expect("a directory");
            if job["status"].is_null() {
                assert_eq!(self.node_of(pod), None, "the disk of a running server is erased");
                if self.disks.remove(&format!("{pod} {}", text(&spec["nodeName"]))) {
                    self.erased.push(pod.into());
                }
                self.harness.edit(&path, |job| job["status"] = json!({"succeeded": 1}));
            }
        }
    }

    fn run_set(&mut self, path: &str) {
        let server = self.harness.server.clone();
        let mut set = server.get(path).expect("there");
        let revision = short_hash(&set["spec"]["template"].to_string());
        set["metadata"]["uid"] = set["metadata"]["name"].clone();
        set["status"] = json!({"observedGeneration": 1, "replicas": 1, "updateRevision": revision});
        server.put(path, set.clone());
        for ordinal in 0..set["spec"]["replicas"].as_u64().expect("replicas") {
            let owner = &set["metadata"]["name"];
            let name = format!("{}-{ordinal}", text(owner));
            let path = format!("{NAMESPACE}/pods/{name}");
            if self.node_of(&name).is_some() {
                continue;
            }
            let mut pod = set["spec"]["template"].clone();
            (pod["apiVersion"], pod["kind"]) = (json!("v1"), json!("Pod"));
            (pod["metadata"]["name"], pod["metadata"]["namespace"]) = (json!(name), json!("curve"));
            pod["metadata"]["labels"]["controller-revision-hash"] = json!(revision);
            pod["metadata"]["ownerReferences"] = json!([{
                "apiVersion": "apps/v1",
                "kind": "StatefulSet",
                "name": owner,
                "uid": owner,
            }]);
            let templates = set["spec"]["volumeClaimTemplates"].as_array().expect("templates");
            let nodes: Vec<_> =
                templates.iter().map(|template| self.bind(template, &name)).collect();
            if nodes.iter().all(|node| node.is_some() && *node == nodes[0]) {
                pod["spec"]["nodeName"] = json!(nodes[0]);
                pod["status"] = status_after_start(&pod);
            }
            server.put(&path, pod);
        }
    }

    /// Ensures a pod's claim, and returns its node if it is bound.
    fn bind(&mut self, template: &Value, pod: &str) -> Option<String> {
        let (server, kind) = (&self.harness.server, text(&template["metadata"]["name"]));
        let claim_path = format!("{NAMESPACE}/persistentvolumeclaims/{kind}-{pod}");
        let mut claim = server.get(&claim_path).unwrap_or_else(|| {
            self.uids += 1;
            let mut claim = template.clone();
            claim["metadata"]["name"] = json!(format!("{kind}-{pod}"));
            claim["metadata"]["namespace"] = json!("curve");
            claim["metadata"]["uid"] = json!(self.uids.to_string());
            server.put(&claim_path, claim.clone());
            claim
        });
        if claim["spec"]["storageClassName"] != "" {
            return self.provision(&claim_path, claim, pod);
        }
        let name = format!("curve.curve.{pod}{}", if kind == "log" { ".log" } else { "" });
        let volume_path = format!("/api/v1/persistentvolumes/{name}");
        let mut volume = server.get(&volume_path)?;
        let holder = &mut volume["spec"]["claimRef"]["uid"];
        if holder.is_null() {
            holder.clone_from(&claim["metadata"]["uid"]);
            claim["spec"]["volumeName"] = json!(name);
        }
        let is_bound = *holder == claim["metadata"]["uid"];
        volume["status"] = json!({"phase": if is_bound { "Bound" } else { "Released" }});
        let node = text(&volume["metadata"]["annotations"]["curve.io/node"]).to_owned();
        server.put(&volume_path, volume);
        server.put(&claim_path, claim);
        server.get(&format!("/api/v1/nodes/{node}")).filter(|_| is_bound).map(|_| node)
    }

    /// The class `fast` has volumes of less than 1 TiB, on the node with the pod's ordinal.
    fn provision(&mut self, path: &str, mut claim: Value, pod: &str) -> Option<String> {
        let node = format!("node{}", pod.rsplit_once('-')?.1.parse::<u32>().ok()? + 1);
        let spec = &mut claim["spec"];
        if spec["volumeName"].is_null() && self.disks.remove(&format!("{pod} {node}")) {
            self.erased.push(pod.into());
        }
        let size = text(&spec["resources"]["requests"]["storage"]);
        if spec["storageClassName"] != "fast" || size.ends_with("Ti") {
            return None;
        }
        if spec["volumeName"].is_null() {
            let mut volume = json!({
                "claimRef": {"namespace": "curve"},
                "capacity": spec["resources"]["requests"],
                "storageClassName": "fast",
                "persistentVolumeReclaimPolicy": "Delete",
            });
            for field in ["name", "uid"] {
                volume["claimRef"][field] = claim["metadata"][field].clone();
            }
            let name = format!("pvc-{}", text(&claim["metadata"]["uid"]));
            let volume = json!({"metadata": {"name": name}, "spec": volume});
            self.harness.server.put(&format!("/api/v1/persistentvolumes/{name}"), volume);
            claim["spec"]["volumeName"] = json!(name);
            claim["status"]["capacity"] = claim["spec"]["resources"]["requests"].clone();
        }
        self.harness.server.put(path, claim);
        Some(node)
    }

    /// Ends the pods that were deleted, evicted or scaled away. Returns the running ones with nodes.
    fn run_kubelets(&self) -> Vec<(String, String)> {
        let (server, mut running) = (&self.harness.server, Vec::new());
        for path in server.paths("/eviction/") {
            server.remove(path.split("/eviction/").next().expect("a pod"));
            server.remove(&path);
        }
        for path in server.paths("/curve/pods/") {
            let pod = server.get(&path).expect("there");
            let name = text(&pod["metadata"]["name"]);
            let (set, ordinal) = name.rsplit_once('-').expect("an ordinal");
            let set = server.get(&format!("/apis/apps/v1/namespaces/curve/statefulsets/{set}"));
            let claim = server.get(&format!("{NAMESPACE}/persistentvolumeclaims/device-{name}"));
            let is_wanted = match set {
                Some(set) => set["spec"]["replicas"].as_u64() > ordinal.parse().ok(),
                // A set with other claims than local ones is being recreated.
                None => claim.is_some_and(|claim| claim["spec"]["storageClassName"] != ""),
            };
            let node = self.node_of(name);
            let is_orphaned = node
                .as_ref()
                .is_some_and(|node| server.get(&format!("/api/v1/nodes/{node}")).is_none());
            if !is_wanted || is_orphaned || pod["metadata"]["deletionTimestamp"].is_string() {
                server.remove(&path);
            } else {
                running.extend(node.map(|node| (name.to_owned(), node)));
            }
        }
        running
    }

    fn run_engine(&mut self) {
        let (running, service) = (self.run_kubelets(), self.harness.service.clone());
        let mut status = service.status.lock();
        let ClusterStatus { devices, mds, copysets_whole, copysets_degraded, .. } =
            status.as_mut().expect("served");
        let is_new = devices.is_empty();
        for (name, host) in running
            .iter()
            .filter(|(name, host)| self.disks.insert(format!("{name} {host}")))
            .cloned()
        {
            mds.retain(|old| old.name != name);
            devices.retain(|old| old.name != name);
            match name.contains("-mds-") {
                true => mds.push(MdsStatus { name, ..MdsStatus::default() }),
                false => devices.push(DeviceStatus {
                    name,
                    host,
                    capacity: 10 << 30,
                    silent_ms: 60_000,
                    ..DeviceStatus::default()
                }),
            }
        }
        if devices.is_empty() {
            return;
        }
        let runs = |name: &String| running.iter().any(|(pod, _)| pod == name);
        mds.iter_mut().for_each(|member| member.up = runs(&member.name));
        for device in devices.iter_mut() {
            device.up = runs(&device.name);
            device.address = advertised(&self.harness, device);
        }
        devices.retain(|device| device.duty() != Duty::Leave || device.replicas > 0);
        let live = |devices: &[DeviceStatus]| {
            devices.iter().filter(|one| one.up).map(|one| one.replicas).sum::<u32>()
        };
        assert!(
            is_new || live(devices) >= 2 * COPYSETS,
            "copysets have lost their quorum: {devices:?}"
        );
        self.was_degraded |= !is_new && live(devices) < 3 * COPYSETS;
        for _ in 0..if is_new { 3 * COPYSETS } else { 2 } {
            move_one_replica(devices);
        }
        *copysets_degraded = 3 * COPYSETS - live(devices);
        *copysets_whole = COPYSETS - *copysets_degraded;
    }
}

fn status_after_start(pod: &Value) -> Value {
    if !pod.to_string().contains(FOREIGN_RANGE) {
        return json!({"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]});
    }
    let log = format!("{{\"level\":\"INFO\"}}\nerror: no address in {FOREIGN_RANGE}\n");
    json!({"containerStatuses": [{
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"exitCode": 1, "message": log}},
    }]})
}

/// On the host network, node N has address N of every range.
fn advertised(harness: &Harness, device: &DeviceStatus) -> String {
    let pod = harness.server.get(&format!("{NAMESPACE}/pods/{}", device.name)).unwrap_or_default();
    let mut args = pod["spec"]["containers"][0]["args"].as_array().into_iter().flatten();
    match args.find_map(|arg| text(arg).strip_suffix("0/24")) {
        Some(prefix) => format!("{prefix}{}:7704", device.host.trim_start_matches("node")),
        None => "10.0.0.1:7200".into(),
    }
}

fn move_one_replica(devices: &mut [DeviceStatus]) {
    let is_complete = devices.iter().map(|device| device.replicas).sum::<u32>() == 3 * COPYSETS;
    let from =
        devices.iter().position(|device| device.duty() != Duty::Serve && device.replicas > 0);
    let takers = devices
        .iter_mut()
        .filter(|one| one.up && one.duty() == Duty::Serve && one.replicas < COPYSETS);
    if let Some(to) =
        takers.min_by_key(|device| device.replicas).filter(|_| from.is_some() || !is_complete)
    {
        to.replicas += 1;
        from.into_iter().for_each(|from| devices[from].replicas -= 1);
    }
}
