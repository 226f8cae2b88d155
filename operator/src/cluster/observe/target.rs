//! Finds and queries a cluster's MDS.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use curve_api::feature_level::FLOOR;
use curve_wire::pki::Role;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use thiserror::Error;

use super::dereference;
use super::health::EngineStatus;
use crate::api::Target;
use crate::cluster::names::{ClusterKey, MDS_GRPC_PORT};
use crate::cluster::validate::SetRole;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::pki::authority::Authorities;
use crate::pki::certificates::{CredentialsError, keep_or_issue, read_authority};

/// The operator's certificate is issued for each reconciliation, and never stored.
const OWN_LIFETIME: Duration = Duration::from_secs(3600);

/// Why the address or credentials of a cluster's MDS could not be determined.
#[derive(Debug, Error)]
pub enum FindTargetError {
    #[error("the CurveCluster has not started yet")]
    NotYet,
    #[error("the CurveCluster is below feature level {FLOOR}: see its status")]
    BelowLevelMin,
    #[error(transparent)]
    Dereference(#[from] dereference::DereferenceError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

pub fn is_mds(pod: &Pod) -> bool {
    pod.labels().get(LABEL_COMPONENT).is_some_and(|label| label == SetRole::Mds.component())
}

/// Targets the MDS pods by IP address, which works even while cluster DNS is down.
pub fn mds_target(
    uid: &str,
    authority: &Authorities,
    pods: &[Pod],
) -> Result<Target, CredentialsError> {
    let mds = pods.iter().filter(|pod| is_mds(pod));
    let address = |pod: &Pod| {
        let ip: IpAddr = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
        Some(SocketAddr::new(ip, MDS_GRPC_PORT).to_string())
    };
    let own = (Role::Operator, "curve-operator");
    Ok(Target {
        key: format!("{uid} {}", authority.origin),
        endpoints: mds.filter_map(address).collect(),
        identity: keep_or_issue(authority, None, own, OWN_LIFETIME)?,
    })
}

pub async fn find_authority(
    key: &ClusterKey,
    context: &Context,
) -> Result<Authorities, FindTargetError> {
    let secret = Api::<Secret>::namespaced(context.client.clone(), &key.namespace)
        .get_opt(&key.ca_secret())
        .await;
    let secret =
        secret.map_err(dereference::at("the CA Secret"))?.filter(|secret| key.owns(secret));
    Ok(read_authority(&key.ca_secret(), &secret.ok_or(FindTargetError::NotYet)?)?)
}

/// Resolves the MDS from the existing Secret and pods, even if the spec is invalid. It refuses a cluster
/// that awaits its upgrade, so that no controller changes that or starts new clients of it.
pub async fn find_target(
    cluster: &CurveCluster,
    context: &Context,
) -> Result<Target, FindTargetError> {
    if cluster.is_below_level_min() {
        return Err(FindTargetError::BelowLevelMin);
    }
    find_mds(cluster, context).await
}

async fn find_mds(cluster: &CurveCluster, context: &Context) -> Result<Target, FindTargetError> {
    let (key, client) = (ClusterKey::of(cluster), &context.client);
    let authority = find_authority(&key, context).await?;
    let mds = ListParams::default().labels(&format!("{},{LABEL_COMPONENT}=mds", key.selector()));
    let pods = Api::<Pod>::namespaced(client.clone(), &key.namespace).list(&mds).await;
    let pods = pods.map_err(dereference::at("the MDS pods"))?.items;
    let target = mds_target(&cluster.uid().unwrap_or_default(), &authority, &pods)?;
    if target.endpoints.is_empty() { Err(FindTargetError::NotYet) } else { Ok(target) }
}

/// Queries the MDS of a cluster that cannot be reconciled, so that its reported health stays
/// current.
pub async fn query_existing_engine(cluster: &CurveCluster, context: &Context) -> EngineStatus {
    let target = find_mds(cluster, context).await;
    query_engine(&target.map_err(|error| curve_wire::with_causes(&error))?, context).await
}

pub async fn query_engine(target: &Target, context: &Context) -> EngineStatus {
    if target.endpoints.is_empty() {
        return Err("no mds pod has an address yet".into());
    }
    context.api.status(target).await.map_err(|error| error.to_string())
}
