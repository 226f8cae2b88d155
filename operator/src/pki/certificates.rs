//! Keeps a CA and the certificates that it issues in Secrets. `authority` decides when they change.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use curve_wire::pki::{Identity, PkiError, Role};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use thiserror::Error;

use crate::kubernetes::cluster_key::Foreign;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::authority::{Authorities, Lifetimes};

/// Keys of the Secrets.
const CA_CERT: &str = "ca.crt";
const TLS_CERT: &str = "tls.crt";
const TLS_KEY: &str = "tls.key";

/// Keys could not be read, generated or stored.
#[derive(Debug, Error)]
pub enum CredentialsError {
    #[error("issue a certificate for {0}")]
    Issue(String, #[source] PkiError),
    #[error("store the CA in Secret {name}")]
    StoreAuthority { name: String, source: kube::Error },
    #[error("restore the master key's Secret")]
    RestoreMasterKey(#[source] kube::Error),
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

/// Parses the CA in `secret`.
pub fn read_authority(name: &str, secret: &Secret) -> Result<Authorities, CredentialsError> {
    Authorities::read(secret).map_err(|key| CredentialsError::Damaged { name: name.into(), key })
}

/// The identity in `secret` if it is still fresh, else a new one.
pub fn keep_or_issue(
    authority: &Authorities,
    secret: Option<&Secret>,
    (role, name): (Role, &str),
    lifetime: Duration,
) -> Result<Identity, CredentialsError> {
    let kept = secret.and_then(identity_in);
    authority
        .keep_or_issue(kept, (role, name), lifetime, SystemTime::now())
        .map_err(|source| CredentialsError::Issue(format!("{} {name}", role.as_str()), source))
}

pub fn identity_in(secret: &Secret) -> Option<Identity> {
    Some(Identity {
        ca_pem: text(secret, CA_CERT)?,
        cert_pem: text(secret, TLS_CERT)?,
        key_pem: text(secret, TLS_KEY)?,
    })
}

/// The files of a TLS directory.
pub fn tls_data(identity: &Identity) -> BTreeMap<String, ByteString> {
    BTreeMap::from([
        (CA_CERT.into(), bytes(&identity.ca_pem)),
        (TLS_CERT.into(), bytes(&identity.cert_pem)),
        (TLS_KEY.into(), bytes(&identity.key_pem)),
    ])
}
