//! Looks up and checks what a CurveIscsiTarget names: cluster, Secret, claims and volumes.

use curve_client::VolumeBy;
use curve_types::{ChapSecrets, ISCSI_TARGET_PREFIX, IscsiName, VolumeHandle, VolumeId};
use curve_wire::with_causes;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use kube::{Api, Client, ResourceExt};

use super::IscsiError;
use crate::cluster::find_target;
use crate::cluster::validate::{ValidatedCluster, validate};
use crate::context::Context;
use crate::crd::{CurveIscsiTarget, IscsiVolume};
use crate::kubernetes::dependents::BLOCK_DRIVER;
use crate::kubernetes::request::{at, read_cluster};

pub struct Found {
    pub cluster: ValidatedCluster,
    pub initiators: Vec<IscsiName>,
    /// Start of the target names.
    pub prefix: String,
    pub volumes: Vec<Served>,
    /// Why entries of `spec.volumes` are left out. They do not keep the others from being served.
    pub skipped: Vec<IscsiError>,
}

pub struct Served {
    pub id: VolumeId,
    /// The end of `target`.
    pub name: String,
    pub target: IscsiName,
}

pub async fn dereference(
    target: &CurveIscsiTarget,
    context: &Context,
) -> Result<Found, IscsiError> {
    let (client, spec) = (&context.client, &target.spec);
    let namespace = target.namespace().unwrap_or_default();
    let initiators: Result<_, _> =
        spec.initiators.iter().map(|name| name.parse::<IscsiName>()).collect();
    let initiators = initiators.map_err(|error| IscsiError::InvalidInitiator(error.to_string()))?;
    if !spec.no_auth {
        check_secret(client, &namespace, spec.chap_secret.as_deref().unwrap_or_default()).await?;
    }
    let not_ready =
        |cause: String| IscsiError::ClusterNotReady { name: spec.cluster.clone(), cause };
    let cluster = read_cluster(client, &namespace, &spec.cluster).await?;
    let cluster = cluster.ok_or_else(|| not_ready("not found in this namespace".into()))?;
    let mds =
        find_target(&cluster, context).await.map_err(|error| not_ready(with_causes(&error)))?;
    let cluster = validate(&cluster, &context.settings.image)
        .map_err(|error| not_ready(error.to_string()))?;

    let prefix = format!("{ISCSI_TARGET_PREFIX}:{namespace}.{}", target.name_any());
    let mut found = Found { cluster, initiators, prefix, volumes: Vec::new(), skipped: Vec::new() };
    for entry in &spec.volumes {
        let added = match identify(client, &namespace, entry).await {
            // A failed lookup must not take a volume away from its initiators.
            Err(error @ IscsiError::Request(_)) => return Err(error),
            Err(error) => Err(error),
            Ok((name, volume)) => {
                let id = context.api.find_volume(&mds, volume).await;
                found.add(name, id.map_err(|error| not_ready(error.to_string()))?)
            }
        };
        found.skipped.extend(added.err());
    }
    Ok(found)
}

impl Found {
    fn add(&mut self, name: String, id: Option<VolumeId>) -> Result<(), IscsiError> {
        let cluster = &self.cluster.name;
        let id = id
            .ok_or_else(|| IscsiError::NoVolume { name: name.clone(), cluster: cluster.clone() })?;
        let target = IscsiName::target(&self.prefix, &name)
            .map_err(|error| IscsiError::InvalidTargetName(error.to_string()))?;
        if let Some(other) =
            self.volumes.iter().find(|other| other.id == id || other.target == target)
        {
            return Err(IscsiError::Duplicate { name, other: other.name.clone() });
        }
        self.volumes.push(Served { id, name, target });
        Ok(())
    }
}

async fn check_secret(client: &Client, namespace: &str, name: &str) -> Result<(), IscsiError> {
    let secret = Api::<Secret>::namespaced(client.clone(), namespace).get_opt(name).await;
    let secret = secret.map_err(at("read the CHAP Secret"))?;
    let secret = secret.ok_or_else(|| IscsiError::NoSecret { name: name.into() })?;
    let data = secret.data.unwrap_or_default();
    let checked = ChapSecrets::read(|key| Ok(data.get(key).map(|value| value.0.clone())));
    checked.map(drop).map_err(|error| IscsiError::InvalidSecret {
        name: name.into(),
        problem: error.to_string(),
    })
}

/// Returns the end of the entry's target name, and its volume.
async fn identify(
    client: &Client,
    namespace: &str,
    entry: &IscsiVolume,
) -> Result<(String, VolumeBy), IscsiError> {
    let Some(reference) = &entry.claim else {
        let name = entry.volume.clone().unwrap_or_default();
        return Ok((name.clone(), VolumeBy::Name(name)));
    };
    let (namespace, name) = reference.split_once('/').unwrap_or((namespace, reference));
    let path = || format!("{namespace}/{name}");
    let claim =
        Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace).get_opt(name).await;
    let claim =
        claim.map_err(at("read a claim"))?.ok_or_else(|| IscsiError::NoClaim { claim: path() })?;
    // Until the claim is bound, `volumeName` is only its author's request.
    let is_bound = claim.status.is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let volume = claim.spec.and_then(|spec| spec.volume_name).filter(|_| is_bound);
    let volume = volume.ok_or_else(|| IscsiError::UnboundClaim { claim: path() })?;
    let volume = Api::<PersistentVolume>::all(client.clone()).get(&volume).await;
    let source = volume.map_err(at("read a PersistentVolume"))?.spec.and_then(|spec| spec.csi);
    let source = source.filter(|source| source.driver == BLOCK_DRIVER);
    let handle = source.and_then(|source| source.volume_handle.parse::<VolumeHandle>().ok());
    let handle = handle.ok_or_else(|| IscsiError::ForeignClaim { claim: path() })?;
    Ok((format!("{namespace}.{name}"), handle.volume.into()))
}
