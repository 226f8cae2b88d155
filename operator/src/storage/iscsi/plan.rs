//! Computes the addresses and the status of a CurveIscsiTarget from its objects. Pure.

use curve_types::{IscsiName, Portal};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::IscsiError;
use crate::context::readiness::{Readiness, Reason, Report};
use crate::crd::{CurveIscsiTarget, CurveIscsiTargetStatus, Phase, ServiceType};
use crate::kubernetes::notice::Notice;

/// The gateways have been applied.
pub struct Outcome {
    pub portal: Portal,
    pub targets: Vec<IscsiName>,
    /// Why entries of `spec.volumes` are not among the targets.
    pub skipped: Vec<IscsiError>,
    pub deployments: Vec<Deployment>,
}

pub fn address(service: &Service, kind: ServiceType) -> Result<Portal, IscsiError> {
    let host = || match kind {
        ServiceType::ClusterIp => service.spec.as_ref()?.cluster_ip.as_ref(),
        ServiceType::LoadBalancer => {
            let ingress =
                service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
            ingress.ip.as_ref().or(ingress.hostname.as_ref())
        }
    };
    let host = host().ok_or_else(|| IscsiError::NoAddress { service: service.name_any() })?;
    host.parse().map_err(IscsiError::InvalidAddress)
}

/// The status after one reconciliation. Only a change of the phase raises an event.
pub fn summarize(
    target: &CurveIscsiTarget,
    outcome: &Result<Outcome, IscsiError>,
    now: Timestamp,
) -> Report<CurveIscsiTargetStatus> {
    let mut status = target.status.clone().unwrap_or_default();
    let readiness = match outcome {
        Ok(outcome) => describe(outcome, target.spec.gateways, &mut status),
        Err(error) => Readiness::of_error(error),
    };
    let notice = match &readiness.phase {
        phase if *phase == status.phase => None,
        Phase::Ready => Some(Notice::normal("GatewaysReady", &readiness.message)),
        Phase::Failed => Some(Notice::warning(readiness.reason, &readiness.message)),
        _ => None,
    };
    Report { notice, ..readiness.report(status, target.metadata.generation, now) }
}

fn describe(outcome: &Outcome, wanted: i32, status: &mut CurveIscsiTargetStatus) -> Readiness {
    let Outcome { portal, targets, skipped, deployments } = outcome;
    let ready = deployments.iter().filter(|one| is_ready(one)).count() as i32;
    status.portal = portal.to_string();
    status.targets = targets.iter().map(ToString::to_string).collect();
    status.ready_gateways = ready;
    match skipped.first() {
        Some(skipped) => Readiness::of_error(skipped),
        None if ready < wanted => {
            Readiness::not_ready(Reason::Waiting, format!("{ready} of {wanted} gateways are ready"))
        }
        None => Readiness::ready("Serving", format!("{} targets at {portal}", targets.len())),
    }
}

fn is_ready(deployment: &Deployment) -> bool {
    deployment.status.as_ref().is_some_and(|status| {
        status.observed_generation == deployment.metadata.generation
            && [status.replicas, status.updated_replicas, status.ready_replicas] == [Some(1); 3]
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::fixtures::{at, resource};

    fn target() -> CurveIscsiTarget {
        let spec = json!({"cluster": "demo", "gateways": 2, "volumes": [], "noAuth": true});
        resource("san", spec)
    }

    fn applied(ready: usize, skipped: Option<IscsiError>) -> Result<Outcome, IscsiError> {
        let status = json!({"replicas": 1, "updatedReplicas": 1, "readyReplicas": 1});
        let deployment = serde_json::from_value(json!({"status": status})).expect("a Deployment");
        let mut deployments = vec![deployment; ready];
        deployments.resize(2, Deployment::default());
        let portal = "10.0.0.1".parse().expect("an address");
        Ok(Outcome { portal, targets: Vec::new(), skipped: Vec::from_iter(skipped), deployments })
    }

    #[test]
    fn a_target_is_ready_with_all_its_gateways_and_volumes() {
        let unbound = IscsiError::UnboundClaim { claim: "a/b".into() };
        let foreign = IscsiError::ForeignClaim { claim: "a/b".into() };
        for (outcome, phase, message) in [
            (applied(1, None), Phase::Pending, "1 of 2 gateways are ready"),
            (applied(2, Some(unbound)), Phase::Pending, "claim a/b is not bound"),
            (applied(1, Some(foreign)), Phase::Failed, "is not a Curve block volume"),
            (applied(2, None), Phase::Ready, "0 targets at 10.0.0.1"),
        ] {
            let status = summarize(&target(), &outcome, at(0)).status;
            assert_eq!(status.phase, phase, "{message}");
            assert!(status.conditions[0].message.contains(message), "{status:?}");
            assert!(status.portal.starts_with("10.0.0.1"), "the other volumes are served");
        }
    }

    #[test]
    fn becoming_ready_raises_one_event() {
        let first = summarize(&target(), &applied(2, None), at(0));
        assert_eq!(first.notice.map(|notice| notice.reason), Some("GatewaysReady"));
        let ready = CurveIscsiTarget { status: Some(first.status), ..target() };
        assert_eq!(summarize(&ready, &applied(2, None), at(1)).notice, None);
    }

    #[test]
    fn a_load_balancer_is_not_reached_by_its_cluster_ip() {
        let service = json!({"spec": {"clusterIP": "10.0.0.1"}});
        let service = serde_json::from_value(service).expect("a Service");
        assert!(address(&service, ServiceType::ClusterIp).is_ok());
        let pending = address(&service, ServiceType::LoadBalancer);
        assert!(matches!(pending, Err(IscsiError::NoAddress { .. })));
    }
}
