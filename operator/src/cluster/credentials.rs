//! Keys and certificates of a cluster. Existing ones are reused until `authority` renews them.
//!
//! Deleting the CA Secret generates a new CA and reissues every certificate. The pods then restart,
//! because their template has the first CA's hash as an annotation.
//!
//! The CA and the cluster key are copied to the operator's namespace, because retained data
//! outlives the cluster's own. A later CurveCluster of the same name starts from that copy.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use curve_wire::pki::{Identity, PkiError, Role, Validity, generate_cluster_key};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use thiserror::Error;

use super::authority::{Authorities, Lifetimes};
use super::dereference::Observed;
use super::names::{ClusterKey, Foreign};
use super::validate::ValidatedCluster;

/// Keys of the Secrets.
const CA_CERT: &str = "ca.crt";
const TLS_CERT: &str = "tls.crt";
const TLS_KEY: &str = "tls.key";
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
    pub agents: BTreeMap<String, Identity>,
}

/// Keys could not be read, generated or stored.
#[derive(Debug, Error)]
pub enum CredentialsError {
    #[error("issue a certificate for {0}")]
    Issue(String, #[source] PkiError),
    #[error("store the CA in Secret {name}")]
    StoreAuthority { name: String, source: kube::Error },
    #[error(transparent)]
    Foreign(#[from] Foreign),
    #[error(
        "Secret {name} has no readable {key}: restore it, or delete the Secret to generate a new CA"
    )]
    Damaged { name: String, key: &'static str },
}

/// Returns the CA stored in Secret `name`. A missing one is restored from `retained`, or generated.
/// Every write is conditional, so racing operators end up with the same CA.
pub async fn ensure_authority(
    api: &Api<Secret>,
    name: &str,
    existing: Option<&Secret>,
    retained: Option<&Secret>,
    labels: BTreeMap<String, String>,
    lifetimes: Lifetimes,
) -> Result<Authorities, CredentialsError> {
    let store = |source| CredentialsError::StoreAuthority { name: name.into(), source };
    let generate = |source| CredentialsError::Issue(format!("CA {name}"), source);
    if let Some(secret) = existing {
        let old = read_authority(name, secret)?;
        let new = old.clone().advance(name, lifetimes, SystemTime::now()).map_err(generate)?;
        if new != old {
            let metadata = json!({"resourceVersion": secret.resource_version()});
            let patch = Patch::Merge(json!({"metadata": metadata, "data": new.entries()}));
            api.patch(name, &PatchParams::default(), &patch).await.map_err(store)?;
        }
        return Ok(new);
    }
    let authority = match retained {
        Some(secret) => read_authority(&secret.name_any(), secret)?,
        None => Authorities::generate(name, lifetimes, SystemTime::now()).map_err(generate)?,
    };
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(name.into()),
            labels: Some(labels.clone()),
            ..ObjectMeta::default()
        },
        type_: Some("kubernetes.io/tls".into()),
        data: Some(authority.data()),
        ..Secret::default()
    };
    match api.create(&PostParams::default(), &secret).await {
        Ok(_) => Ok(authority),
        Err(kube::Error::Api(status)) if status.code == 409 => {
            let there = api.get(name).await.map_err(store)?;
            Foreign::refuse(&there, &labels)?;
            read_authority(name, &there)
        }
        Err(source) => Err(store(source)),
    }
}

/// The contents of the copy of the keys, for the CurveCluster with this UID.
pub fn kept_keys_data(credentials: &Credentials, uid: &str) -> BTreeMap<String, ByteString> {
    let mut data = credentials.authority_data.clone();
    data.insert(CLUSTER_KEY.into(), bytes(&credentials.cluster_key));
    data.insert(OWNER_UID.into(), bytes(uid));
    data
}

/// The keys that an earlier CurveCluster of the same name left. A cluster's own copy does not
/// count, so that deleting its CA Secret still replaces the CA.
fn retained_keys<'a>(observed: &'a Observed, uid: &str) -> Option<&'a Secret> {
    observed.kept_keys.as_ref().filter(|secret| text(secret, OWNER_UID).as_deref() != Some(uid))
}

/// Parses the CA in `secret`.
pub fn read_authority(name: &str, secret: &Secret) -> Result<Authorities, CredentialsError> {
    Authorities::read(secret).map_err(|key| CredentialsError::Damaged { name: name.into(), key })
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
    let credentials = gather_credentials(&key, &authority, observed, lifetimes.certificate)?;
    Ok((authority, credentials))
}

/// Collects the cluster's credentials, reusing those in `observed` that are still fresh.
pub fn gather_credentials(
    key: &ClusterKey,
    authority: &Authorities,
    observed: &Observed,
    lifetime: Option<Duration>,
) -> Result<Credentials, CredentialsError> {
    let identity = |secret: String, role, name: &str| {
        let secret = observed.secrets.get(&secret).or(observed.connections.get(&secret));
        keep_or_issue(authority, secret, (role, name), lifetime)
    };
    let mut agents = BTreeMap::new();
    for node in observed.nodes.iter().map(ResourceExt::name_any) {
        agents.insert(node.clone(), identity(key.node_secret(&node), Role::Agent, &node)?);
    }
    let mut with_key =
        observed.secrets.get(&key.mds_secret()).into_iter().chain(&observed.kept_keys);
    Ok(Credentials {
        authority: authority.origin.clone(),
        authority_data: authority.data(),
        cluster_key: with_key
            .find_map(|secret| text(secret, CLUSTER_KEY))
            .unwrap_or_else(generate_cluster_key),
        mds: identity(key.mds_secret(), Role::Mds, "*")?,
        chunkserver: identity(key.chunkserver_secret(), Role::Chunkserver, "*")?,
        admin: identity(key.admin_secret(), Role::Admin, "admin")?,
        viewer: identity(key.viewer_secret(), Role::Viewer, "viewer")?,
        scraper: identity(key.scraper_secret(), Role::Metrics, "scraper")?,
        csi: identity(key.csi_secret(), Role::Csi, "curve-csi")?,
        agents,
    })
}

/// The identity in `secret` if it is still fresh, else a new one.
pub fn keep_or_issue(
    authority: &Authorities,
    secret: Option<&Secret>,
    (role, name): (Role, &str),
    lifetime: Option<Duration>,
) -> Result<Identity, CredentialsError> {
    let kept = secret.and_then(|secret| {
        Some(Identity {
            ca_pem: text(secret, CA_CERT)?,
            cert_pem: text(secret, TLS_CERT)?,
            key_pem: text(secret, TLS_KEY)?,
        })
    });
    authority
        .keep_or_issue(kept, (role, name), lifetime, SystemTime::now())
        .map_err(|source| CredentialsError::Issue(format!("{} {name}", role.as_str()), source))
}

/// When the first certificate in `pem` expires.
pub fn expiry(pem: &str) -> Option<Time> {
    let Validity { issued, lifetime } = Validity::of(pem)?;
    (issued + lifetime).try_into().ok().map(Time)
}

/// The files of a TLS directory.
pub fn tls_data(identity: &Identity) -> BTreeMap<String, ByteString> {
    BTreeMap::from([
        (CA_CERT.into(), bytes(&identity.ca_pem)),
        (TLS_CERT.into(), bytes(&identity.cert_pem)),
        (TLS_KEY.into(), bytes(&identity.key_pem)),
    ])
}

/// Converts text to a Secret value.
pub fn bytes(text: &str) -> ByteString {
    ByteString(text.as_bytes().to_vec())
}

pub fn text(secret: &Secret, key: &str) -> Option<String> {
    let value = secret.data.as_ref()?.get(key)?;
    String::from_utf8(value.0.clone()).ok().filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests;
