//! The Secret with the certificate of a CurveIscsiTarget's gateways, which lists their volumes.

use std::time::SystemTime;

use curve_client::connection::CLIENT_TOML;
use curve_wire::pki::Role;
use curve_wire::with_causes;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use super::IscsiError;
use super::dereference::Found;
use crate::cluster::{client_toml, find_authority};
use crate::context::Context;
use crate::crd::CurveIscsiTarget;
use crate::kubernetes::object::typed;
use crate::kubernetes::patch::FIELD_MANAGER;
use crate::kubernetes::request::at;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::certificates::{identity_in, tls_data};

/// The key with the IDs that the certificate lists.
const VOLUMES: &str = "volumes";

/// Issues or renews the certificate. Returns the name of the Secret that the gateways mount.
pub async fn ensure(
    target: &CurveIscsiTarget,
    found: &Found,
    context: &Context,
) -> Result<String, IscsiError> {
    let cluster = &found.cluster;
    let name = format!("{}-iscsi-tls", target.name_any());
    let api = Api::<Secret>::namespaced(context.client.clone(), &cluster.namespace);
    let old = api.get_opt(&name).await.map_err(at("read the gateways' Secret"))?;
    if old.as_ref().is_some_and(|old| text(old, VOLUMES).is_none()) {
        return Err(IscsiError::NameTaken { kind: "Secret".into(), name });
    }
    let mut volumes: Vec<_> = found.volumes.iter().map(|volume| volume.id).collect();
    volumes.sort_unstable();
    let listed = json!(Vec::from_iter(volumes.iter().map(ToString::to_string))).to_string();
    let kept = old.as_ref().filter(|old| text(old, VOLUMES).as_ref() == Some(&listed));

    let not_ready = |cause| IscsiError::ClusterNotReady { name: cluster.name.clone(), cause };
    let authority = find_authority(&cluster.key(), context).await;
    let authority = authority.map_err(|error| not_ready(with_causes(&error)))?;
    let identity = authority.keep_or_issue_with_volumes(
        kept.and_then(identity_in),
        (Role::Gateway, &target.name_any()),
        &volumes,
        cluster.lifetimes.certificate,
        SystemTime::now(),
    );
    let mut data = tls_data(&identity.map_err(|error| not_ready(with_causes(&error)))?);
    data.insert(VOLUMES.into(), bytes(&listed));
    data.insert(CLIENT_TOML.into(), bytes(&client_toml(cluster)));
    if old.and_then(|old| old.data).as_ref() != Some(&data) {
        let metadata = json!({"name": name, "ownerReferences": target.owner_ref(&()).as_slice()});
        let secret: Secret = typed(
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}),
        );
        let manager = PatchParams::apply(FIELD_MANAGER).force();
        let written = api.patch(&name, &manager, &Patch::Apply(secret)).await;
        written.map_err(at("write the gateways' Secret"))?;
    }
    Ok(name)
}
