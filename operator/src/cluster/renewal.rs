//! Renews the certificates of a cluster that cannot be reconciled. A mistake in its spec may stay
//! for months, and must not let them expire.

use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use super::ReconcileError;
use super::apply::{ApplyError, namespaced};
use super::authority::Lifetimes;
use super::credentials::{ensure_authority, gather_credentials, tls_data};
use super::dereference::Observed;
use super::names::ClusterKey;

/// Changes only the keys and certificates in the Secrets that exist.
pub async fn renew(
    client: &Client,
    key: &ClusterKey,
    observed: &Observed,
    lifetimes: Lifetimes,
) -> Result<(), ReconcileError> {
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
    let agents = all.agents.iter().map(|(node, identity)| (key.node_secret(node), identity));
    let secrets = identities.into_iter().chain(agents).filter_map(|(name, identity)| {
        let secret = observed.secrets.get(&name).or(observed.connections.get(&name))?;
        Some((secret, json!(tls_data(identity))))
    });
    let kept = observed.kept_keys.iter().map(|secret| (secret, json!(authority.entries())));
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
    Ok(())
}
