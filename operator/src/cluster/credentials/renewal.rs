//! Renews the certificates of a cluster that cannot be reconciled. A mistake in its spec may stay
//! for months, and must neither let them expire nor lock out the nodes that join.

use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use super::kept::has_authority;
use super::{Credentials, gather_credentials};
use crate::cluster::ReconcileError;
use crate::cluster::build::{Access, build_access};
use crate::cluster::execute::apply::{self, ApplyError};
use crate::cluster::names::ClusterKey;
use crate::cluster::observe::dereference::Observed;
use crate::cluster::validate::lifetimes_or_default;
use crate::crd::CurveCluster;
use crate::kubernetes::patch::FIELD_MANAGER;
use crate::kubernetes::request::namespaced;
use crate::pki::certificates::{ensure_authority, tls_data};

/// Changes only the keys and certificates in the Secrets that exist, and adds those of new nodes.
pub async fn renew(
    client: &Client,
    cluster: &CurveCluster,
    observed: &Observed,
) -> Result<(), ReconcileError> {
    let (key, lifetimes) = (&ClusterKey::of(cluster), lifetimes_or_default(cluster));
    let name = key.ca_secret();
    let Some(existing) = observed.secrets.get(&name) else { return Ok(()) };
    let api = namespaced(client, existing);
    let authority =
        ensure_authority(&api, &name, Some(existing), None, key.labels(), lifetimes).await?;
    let all = gather_credentials(key, &authority, observed, lifetimes.certificate)?;
    let identities = [
        (key.mds_secret(), &all.mds),
        (key.chunkserver_secret(), &all.chunkserver),
        (key.admin_secret(), &all.admin),
        (key.viewer_secret(), &all.viewer),
        (key.scraper_secret(), &all.scraper),
        (key.csi_secret(), &all.csi),
    ];
    let agents = all.agents.iter().map(|(node, agent)| (key.node_secret(node), agent.data()));
    let identities = identities.map(|(name, identity)| (name, tls_data(identity)));
    let secrets = identities.into_iter().chain(agents).filter_map(|(name, data)| {
        let secret = observed.secrets.get(&name).or(observed.connections.get(&name))?;
        Some((secret, json!(data)))
    });
    let kept = observed.kept_keys.iter().filter(|kept| has_authority(kept, &authority.origin));
    let kept = kept.map(|secret| (secret, json!(authority.entries())));
    for (secret, data) in secrets.chain(kept) {
        let old = json!(secret.data);
        if data.as_object().into_iter().flatten().all(|(key, value)| old[key] == *value) {
            continue;
        }
        let metadata = json!({"resourceVersion": secret.resource_version()});
        let (name, patch) =
            (secret.name_any(), Patch::Merge(json!({"metadata": metadata, "data": data})));
        let patched =
            namespaced(client, secret).patch(&name, &PatchParams::default(), &patch).await;
        patched.map_err(|source| ApplyError::Apply { kind: "Secret".into(), name, source })?;
    }
    // Its agents may be too old to read their Secrets under the Roles of this version.
    if cluster.feature_level().is_none() || cluster.is_below_level_min() {
        return Ok(());
    }
    connect_new_nodes(client, key, observed, &all).await
}

/// A node's connection Secret differs from that of the CSI controller only in its certificate.
async fn connect_new_nodes(
    client: &Client,
    key: &ClusterKey,
    observed: &Observed,
    credentials: &Credentials,
) -> Result<(), ReconcileError> {
    let Some(model) = observed.connections.get(&key.csi_secret()) else { return Ok(()) };
    let ObjectMeta { namespace, labels, .. } = model.metadata.clone();
    for (node, agent) in &credentials.agents {
        let (name, mut data) = (key.node_secret(node), model.data.clone().unwrap_or_default());
        data.extend(agent.data());
        let metadata = ObjectMeta {
            name: Some(name.clone()),
            namespace: namespace.clone(),
            labels: labels.clone(),
            ..ObjectMeta::default()
        };
        let secret = Secret { metadata, data: Some(data), ..model.clone() };
        if !observed.connections.contains_key(&name) {
            apply::create(client, &secret).await?;
        }
    }
    let nodes = Vec::from_iter(credentials.agents.keys().map(String::as_str));
    let Access { accounts, roles, role_bindings } =
        build_access(key, &nodes, &namespace.unwrap_or_default());
    for role in roles {
        let name = role.name_any();
        if is_missing(&role, &observed.roles) {
            apply::create(client, &role).await?;
        } else if observed
            .roles
            .iter()
            .any(|live| live.name_any() == name && live.rules != role.rules)
        {
            let manager = PatchParams::apply(FIELD_MANAGER).force();
            let applied =
                namespaced(client, &role).patch(&name, &manager, &Patch::Apply(&role)).await;
            applied.map_err(|source| ApplyError::Apply { kind: "Role".into(), name, source })?;
        }
    }
    for binding in role_bindings.iter().filter(|it| is_missing(*it, &observed.role_bindings)) {
        apply::create(client, binding).await?;
    }
    for account in accounts.iter().filter(|it| is_missing(*it, &observed.node_accounts)) {
        apply::create(client, account).await?;
    }
    Ok(())
}

fn is_missing<K: kube::Resource>(wanted: &K, existing: &[K]) -> bool {
    existing.iter().all(|live| live.meta().name != wanted.meta().name)
}
