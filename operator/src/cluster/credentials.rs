//! Keys and certificates of a cluster. Existing ones are reused until `authority` renews them.
//!
//! Deleting the CA Secret generates a new CA and reissues every certificate. The pods then restart,
//! because their template has the first CA's hash as an annotation.
//!
//! The CA, the cluster key and the master key are copied to the operator's namespace, because retained
//! data outlives the cluster's own. A later CurveCluster of the same name starts from that copy.

pub mod kept;
pub mod node_access;
pub mod renewal;

use std::collections::BTreeMap;
use std::time::Duration;

use curve_wire::pki::{Identity, MASTER_KEY_FILE, Role, Validity, generate_cluster_key};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ObjectMeta;
use kube::{Api, Client, ResourceExt};

use self::node_access::AgentCredential;
use super::names::ClusterKey;
use super::observe::dereference::Observed;
use super::validate::ValidatedCluster;
use crate::kubernetes::request;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::authority::Authorities;
use crate::pki::certificates::{CredentialsError, ensure_authority, keep_or_issue};

/// Key of the Secrets that have the cluster key.
pub const CLUSTER_KEY: &str = "cluster.key";
/// In the copy of the keys: the UID of the CurveCluster that wrote it.
const OWNER_UID: &str = "owner-uid";

/// The key material that the build step puts into Secrets.
#[derive(Debug)]
pub struct Credentials {
    /// See `Authorities::origin`.
    pub authority: String,
    /// Certificate and key of the CA.
    pub authority_data: BTreeMap<String, ByteString>,
    pub cluster_key: String,
    pub mds: Identity,
    pub chunkserver: Identity,
    pub admin: Identity,
    pub viewer: Identity,
    pub scraper: Identity,
    pub csi: Identity,
    /// By node.
    pub agents: BTreeMap<String, AgentCredential>,
}

/// The keys that an earlier CurveCluster of the same name left. A cluster's own copy does not
/// count, so that deleting its CA Secret still replaces the CA.
fn retained_keys<'a>(observed: &'a Observed, uid: &str) -> Option<&'a Secret> {
    observed.kept_keys.as_ref().filter(|secret| text(secret, OWNER_UID).as_deref() != Some(uid))
}

/// Ensures the cluster's CA, and collects its credentials.
pub async fn ensure(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
) -> Result<(Authorities, Credentials), CredentialsError> {
    let (key, lifetimes) = (cluster.key(), cluster.lifetimes);
    let (api, name) = (Api::namespaced(client.clone(), &key.namespace), key.ca_secret());
    let (existing, retained) = (observed.secrets.get(&name), retained_keys(observed, &cluster.uid));
    let authority =
        ensure_authority(&api, &name, existing, retained, key.labels(), lifetimes).await?;
    let mut credentials = gather_credentials(&key, &authority, observed, lifetimes.certificate)?;
    rotate(&mut credentials.cluster_key, cluster.cluster_key_generation);
    if let Some(secret) = lost_master_key(cluster, observed) {
        let created = request::create(&api, &secret).await;
        created.map_err(CredentialsError::RestoreMasterKey)?;
    }
    Ok((authority, credentials))
}

/// The user's Secret, if it has gone with an earlier cluster's namespace. A running cluster does not
/// get it back, since the user may be replacing it.
fn lost_master_key(cluster: &ValidatedCluster, observed: &Observed) -> Option<Secret> {
    retained_keys(observed, &cluster.uid).filter(|_| observed.master_key.is_none())?;
    let name = cluster.master_key.as_ref()?.secret_name.clone()?;
    Some(Secret {
        metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
        data: Some([(MASTER_KEY_FILE.into(), bytes(&kept::master_keys(observed)?))].into()),
        ..Secret::default()
    })
}

/// Puts new keys in front until the file has `generation` of them. The earlier ones authenticate
/// nothing, but decrypt the S3 keys in saved states.
fn rotate(keys: &mut String, generation: u32) {
    for _ in keys.split_whitespace().count()..generation as usize {
        keys.insert_str(0, &format!("{}\n", generate_cluster_key().trim()));
    }
}

/// Collects the cluster's credentials, reusing those in `observed` that are still fresh.
pub fn gather_credentials(
    key: &ClusterKey,
    authority: &Authorities,
    observed: &Observed,
    lifetime: Duration,
) -> Result<Credentials, CredentialsError> {
    let identity = |secret: String, role, name: &str| {
        let secret = observed.secrets.get(&secret).or(observed.connections.get(&secret));
        keep_or_issue(authority, secret, (role, name), lifetime)
    };
    let mut agents = BTreeMap::new();
    for node in &observed.nodes {
        let name = node.name_any();
        let agent =
            AgentCredential::of(node, observed.connections.get(&key.node_secret(&name)), |kept| {
                keep_or_issue(authority, kept, (Role::Agent, &name), lifetime)
            })?;
        agents.insert(name, agent);
    }
    Ok(Credentials {
        authority: authority.origin.clone(),
        authority_data: authority.data(),
        cluster_key: cluster_keys(key, observed).unwrap_or_else(generate_cluster_key),
        mds: identity(key.mds_secret(), Role::Mds, "*")?,
        chunkserver: identity(key.chunkserver_secret(), Role::Chunkserver, "*")?,
        admin: identity(key.admin_secret(), Role::Admin, "admin")?,
        viewer: identity(key.viewer_secret(), Role::Viewer, "viewer")?,
        scraper: identity(key.scraper_secret(), Role::Metrics, "scraper")?,
        csi: identity(key.csi_secret(), Role::Csi, "curve-csi")?,
        agents,
    })
}

fn cluster_keys(key: &ClusterKey, observed: &Observed) -> Option<String> {
    let own = observed.secrets.get(&key.mds_secret()).and_then(|secret| text(secret, CLUSTER_KEY));
    let kept = observed.kept_keys.as_ref().and_then(|secret| text(secret, CLUSTER_KEY));
    // The MDS Secret may have been restored from before a rotation.
    kept.filter(|kept| own.as_ref().is_none_or(|own| kept.ends_with(own))).or(own)
}

/// When the first certificate in `pem` expires.
pub fn expiry(pem: &str) -> Option<Time> {
    let Validity { issued, lifetime } = Validity::of(pem)?;
    (issued + lifetime).try_into().ok().map(Time)
}

#[cfg(test)]
mod tests;
