//! A drain of node1, on which `demo-mds-0`, `demo-default-0` and `demo-default-3` run.

use curve_api::proto::{DeviceStatus, FailureDomain};
use serde_json::json;

use super::*;
use crate::cluster::build::{build_disruption_budgets, build_volumes};
use crate::cluster::plan::placement::Bindings;
use crate::testing::fixtures::{engine, nodes, pod, validated_with};

const ON_NODE1: [&str; 2] = ["demo-default-0", "demo-default-3"];
const NONE: [&str; 0] = [];

struct Drain {
    cluster: ValidatedCluster,
    observed: Observed,
    engine: ClusterStatus,
}

impl Drain {
    fn new(mds: u32) -> Self {
        let device = json!({"hostPath": "/data", "size": "1Gi"});
        let cluster = validated_with(json!({
            "mds": {"replicas": mds},
            "nodeSets": [{"name": "default", "count": 6, "device": device}],
        }));
        let node = |ordinal: u32| format!("node{}", ordinal % 3 + 1);
        let bindings = [mds, 6].map(|count| (0..count).map(|n| (n, node(n))).collect::<Bindings>());
        let volumes = build_volumes(&cluster, &bindings, &BTreeMap::new(), &Observed::default());
        let mut observed = Observed { nodes: nodes(3), volumes, ..Observed::default() };
        observed.pods.extend((0..mds).map(|n| pod("demo-mds", n, "new")));
        observed.pods.extend((0..6).map(|n| pod("demo-default", n, "new")));
        let mut engine = engine();
        let device = |n| DeviceStatus {
            name: format!("demo-default-{n}"),
            host: node(n),
            replicas: 4,
            ..engine.devices[0].clone()
        };
        engine.devices = (0..6).map(device).collect();
        let mut drain = Self { cluster, observed, engine };
        drain.cordon(0, true);
        drain
    }

    fn cordon(&mut self, index: usize, cordoned: bool) {
        self.observed.nodes[index].spec.get_or_insert_default().unschedulable = Some(cordoned);
    }

    fn evict(&mut self, name: &str) {
        self.observed.pods.retain(|pod| pod.name_any() != name);
    }

    /// Evicts a pod, and lets the MDS notice.
    fn stop(&mut self, name: &str) {
        self.evict(name);
        self.engine.mds.iter_mut().filter(|mds| mds.name == name).for_each(|mds| mds.up = false);
        for device in self.engine.devices.iter_mut().filter(|device| device.name == name) {
            device.up = false;
            self.engine.copysets_degraded += device.replicas;
        }
    }

    /// Lets a pod run on node1 in spite of its cordon.
    fn bring_back(&mut self, name: &str) {
        let pod = self.observed.pods.iter_mut().find(|pod| pod.name_any() == name).expect("a pod");
        let tolerations = crate::cluster::plan::local_attachments::missing_tolerations(pod);
        let spec = pod.spec.get_or_insert_default();
        (spec.node_name, spec.tolerations) = (Some("node1".to_owned()), Some(tolerations));
    }

    /// One reconciliation. Returns the exempt pods.
    fn round(&mut self, engine: &EngineStatus) -> Vec<String> {
        let old = CurveClusterStatus { cluster_id: "known".into(), ..Default::default() };
        let plan = plan_disruptions(&self.cluster, &self.observed, engine, &old);
        self.observed.disruption_budgets = build_disruption_budgets(&self.cluster, &plan);
        plan.exempt
    }

    fn settle(&mut self) -> Vec<String> {
        let engine = Ok(self.engine.clone());
        self.round(&engine);
        self.round(&engine)
    }
}

#[test]
fn what_is_down_on_the_drained_node_does_not_hold_up_the_rest_of_it() {
    for first in ["demo-mds-0", "demo-default-0"] {
        let mut drain = Drain::new(3);
        assert_eq!(drain.settle(), NONE);
        drain.stop(first);
        assert_eq!(drain.round(&Ok(drain.engine.clone())), NONE, "the budget closes first");
        assert_eq!(drain.settle(), ON_NODE1, "{first}");
        let budget = &json!(drain.observed.disruption_budgets[1])["spec"];
        assert_eq!(budget["maxUnavailable"], 0);
        assert_eq!(budget["selector"]["matchExpressions"][0]["values"], json!(ON_NODE1));
    }
}

#[test]
fn a_server_that_returned_for_its_local_volumes_holds_up_the_drain_of_other_nodes() {
    let mut drain = Drain::new(3);
    drain.bring_back("demo-default-0");
    drain.cordon(1, true);
    assert_eq!(drain.settle(), ON_NODE1);
    assert!(was_closed(&drain.cluster, &drain.observed));
    drain.cordon(0, false);
    drain.settle();
    assert!(!was_closed(&drain.cluster, &drain.observed));
}

#[test]
fn a_server_that_returned_to_a_node_with_the_taint_of_an_autoscaler_closes_the_budget() {
    for key in ["karpenter.sh/disrupted", "ToBeDeletedByClusterAutoscaler"] {
        let mut drain = Drain::new(3);
        let spec = json!({"taints": [{"key": key, "effect": "NoSchedule"}]});
        drain.observed.nodes[0].spec = serde_json::from_value(spec).expect("a NodeSpec");
        drain.bring_back("demo-default-0");
        assert_eq!(drain.settle(), ON_NODE1, "{key}");
        assert!(was_closed(&drain.cluster, &drain.observed), "{key}");
    }
}

#[test]
fn damage_anywhere_else_keeps_the_budget_closed() {
    let cases: [fn(&mut Drain); 7] = [
        |drain| drain.cordon(0, false),
        |drain| drain.stop("demo-default-1"),
        |drain| drain.stop("demo-mds-1"),
        // The MDS has not noticed yet.
        |drain| drain.evict("demo-default-1"),
        // A replica on another node is catching up.
        |drain| drain.engine.copysets_degraded += 1,
        |drain| drain.engine.copysets_unavailable = 1,
        |drain| {
            let pool = drain.engine.pools[0].pool.as_mut().expect("a pool");
            pool.set_failure_domain(FailureDomain::Disk);
        },
    ];
    for (case, damage) in cases.into_iter().enumerate() {
        let mut drain = Drain::new(3);
        drain.stop("demo-default-0");
        damage(&mut drain);
        assert_eq!(drain.settle(), NONE, "case {case}");
    }
}

#[test]
fn of_two_cordoned_nodes_only_the_damaged_one_is_drained() {
    let mut drain = Drain::new(3);
    drain.cordon(1, true);
    drain.stop("demo-mds-1");
    assert_eq!(drain.settle(), ["demo-default-1", "demo-default-4"]);
}

#[test]
fn the_node_of_the_only_mds_can_be_drained_too() {
    let (mut drain, unreachable) = (Drain::new(1), Err("refused".to_owned()));
    drain.round(&unreachable);
    assert_eq!(drain.round(&unreachable), NONE, "the MDS runs, but its report is unknown");
    drain.evict("demo-mds-0");
    assert_eq!(drain.round(&unreachable), ON_NODE1);
}

#[test]
fn chunkservers_whose_volumes_must_move_are_held_and_leave_the_others_one_eviction() {
    let mut drain = Drain::new(3);
    let budgets = |drain: &mut Drain| {
        drain.settle();
        Vec::from_iter(drain.observed.disruption_budgets.iter().map(|it| json!(it.spec)))
    };
    let names =
        |budget: &serde_json::Value| budget["selector"]["matchExpressions"][0]["values"].clone();
    assert_eq!(budgets(&mut drain).len(), 2);

    drain.observed.nodes[0].labels_mut().insert(LABEL_DRAIN_WAITS.into(), "true".into());
    for pod in &mut drain.observed.pods {
        let node = if ON_NODE1.contains(&&*pod.name_any()) { "node1" } else { "node2" };
        pod.spec.get_or_insert_default().node_name = Some(node.to_owned());
    }
    let all = budgets(&mut drain);
    assert_eq!((names(&all[1]), &all[1]["maxUnavailable"]), (json!(ON_NODE1), &json!(3)));
    assert_eq!(
        (names(&all[2]), &all[2]["maxUnavailable"]),
        (json!([ON_NODE1[0], ON_NODE1[1], ""]), &json!(0))
    );

    let healthy = drain.engine.devices[0].clone();
    drain.engine.devices[0] = DeviceStatus { up: false, out: true, replicas: 0, ..healthy.clone() };
    assert_eq!(budgets(&mut drain)[1]["maxUnavailable"], 3, "a replaced one counts only once");
    drain.engine.devices[0] = healthy;

    drain.observed.nodes[0].labels_mut().remove(LABEL_DRAIN_WAITS);
    let all = budgets(&mut drain);
    assert_eq!((&all[1]["maxUnavailable"], names(&all[2])), (&json!(1), json!([""])));
}
