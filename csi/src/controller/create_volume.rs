//! CreateVolume: creates a volume, either empty or from a snapshot or another volume.

mod source;

use std::sync::Arc;

use csi_proto::csi::v1::{CreateVolumeRequest, CreateVolumeResponse, TopologyRequirement};
use curve_types::{ByteSize, LimitsChange, MOVE_ON_DRAIN, VolumeId, VolumeLimits};

use self::source::Source;
use super::claims::{not_yet, staging_claim};
use super::modify_volume::move_to_pool;
use super::{Context, get_capacity, to_csi, topology};
use crate::capability::{Access, FsType};
use crate::clusters::Cluster;
use crate::error::CsiError;
use crate::handle::VolumeHandle;
use crate::names;
use crate::parameters::{
    Attributes, CLAIM_NAME, CLAIM_NAMESPACE, CLUSTER, IO_DEADLINE, Parameters, WRITE_CACHE,
};
use crate::size::SizeRange;
use crate::volumes::{NewVolume, VolumeError, VolumeInfo};

struct Plan {
    name: String,
    parameters: Parameters,
    /// Limits from the VolumeAttributesClass, which override those of the StorageClass.
    mutable: LimitsChange,
    range: SizeRange,
    fs_type: Option<FsType>,
    source: Option<Source>,
    namespace: Option<String>,
    /// The operator gives the volume its tenant, and checks its source.
    is_staging: bool,
    /// See `NewVolume::node`.
    node: Option<String>,
}

impl Plan {
    /// Applies the requested limits on top of `before`.
    fn limits(&self, before: VolumeLimits) -> VolumeLimits {
        self.mutable.apply_to(self.parameters.limits.apply_to(before))
    }
}

pub async fn create_volume(
    context: Arc<Context>,
    mut request: CreateVolumeRequest,
) -> Result<CreateVolumeResponse, CsiError> {
    let clone_of = match &context.claims {
        Some(claims) => claims.add_clone_source(&mut request).await?,
        None => None,
    };
    let mut plan = plan(&request)?;
    let cluster = context.clusters.by_name(&plan.parameters.cluster).await?;
    plan.node = selected_node(&context, &cluster, &plan, &request).await?;
    let info = match plan.source {
        None => {
            let size = plan.range.plan_create(plan.fs_type.map(FsType::as_str))?;
            create_or_find(&context, &cluster, &plan, size, None).await?
        }
        Some(source) => {
            let clone = source::create_from(&context, &cluster, &plan, source).await?;
            in_its_pool(&context, &cluster, &plan, &request, clone).await?
        }
    };
    let clone_of = clone_of.filter(|_| info.source.is_some());
    let handle = VolumeHandle { cluster: cluster.id, volume: info.id };
    let for_node = [IO_DEADLINE, WRITE_CACHE]
        .into_iter()
        .filter_map(|key| request.parameters.get(key).map(|text| (key.to_owned(), text.clone())));
    let cluster = (CLUSTER.to_owned(), plan.parameters.cluster.to_string());
    let for_operator =
        plan.parameters.moves_on_drain.then(|| (MOVE_ON_DRAIN.to_owned(), true.to_string()));
    let remembered =
        std::iter::once(cluster).chain(for_node).chain(for_operator).chain(clone_of).collect();
    let mut volume = to_csi(handle, &info, remembered);
    volume.content_source = request.volume_content_source;
    Ok(CreateVolumeResponse { volume: Some(volume) })
}

/// A clone starts in the pool of its source, which may have fewer replicas than its class promises. So it
/// is not handed out before it has moved. This also restarts a move that was cancelled.
async fn in_its_pool(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    request: &CreateVolumeRequest,
    clone: VolumeInfo,
) -> Result<VolumeInfo, CsiError> {
    if clone.pool == plan.parameters.pool {
        return Ok(clone);
    }
    let (id, what) = (clone.id, format!("volume {}", plan.name));
    let error = match move_to_pool(context, cluster, id, &plan.parameters.pool).await {
        Ok(moved) => return Ok(moved),
        Err(error) => error,
    };
    let claim = plan.namespace.as_ref().zip(request.parameters.get(CLAIM_NAME));
    if let Some((claims, (namespace, name))) = context.claims.as_ref().zip(claim)
        && matches!(claims.named(namespace, name).await, Ok(None))
        && context
            .clusters
            .call(cluster, "delete the volume", |service| async move { service.delete(id).await })
            .await
            .is_ok()
    {
        return Err(CsiError::Missing { what: format!("the claim of {what}") });
    }
    // After a final error, the provisioner would forget the volume.
    Err(CsiError::Pending { what, reason: curve_wire::with_causes(&error) })
}

/// The node for a new local volume. The claim of a replicated volume is not read.
async fn selected_node(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    request: &CreateVolumeRequest,
) -> Result<Option<String>, CsiError> {
    let claim = plan.namespace.as_ref().zip(request.parameters.get(CLAIM_NAME));
    let Some((claims, (namespace, name))) = context.claims.as_ref().zip(claim) else {
        return Ok(None);
    };
    // A pool that is missing now may be local by the time the volume is created.
    let pools = get_capacity::pools(context, cluster).await?;
    if pools.iter().any(|pool| pool.name == plan.parameters.pool && !pool.is_local) {
        return Ok(None);
    }
    claims.selected_node(namespace, name).await
}

fn plan(request: &CreateVolumeRequest) -> Result<Plan, CsiError> {
    names::check(&request.name)?;
    let accesses = Access::parse_all(&request.volume_capabilities)?;
    let source = request.volume_content_source.as_ref().map(Source::parse).transpose()?;
    let Attributes { pool, limits: mutable } = Attributes::parse(&request.mutable_parameters)?;
    check_topology(request.accessibility_requirements.as_ref())?;
    let mut parameters = Parameters::require(&request.parameters)?;
    parameters.pool = pool.unwrap_or(parameters.pool);
    let range = SizeRange::parse(request.capacity_range)?;
    let fs_type = accesses.iter().find_map(Access::fs_type);
    let namespace = request.parameters.get(CLAIM_NAMESPACE).cloned();
    Ok(Plan {
        name: names::volume(&request.name),
        parameters,
        mutable,
        range,
        fs_type,
        source,
        namespace,
        is_staging: staging_claim(request).is_some(),
        node: None,
    })
}

/// There is only one topology segment, so it is either allowed or the request fails.
fn check_topology(requirement: Option<&TopologyRequirement>) -> Result<(), CsiError> {
    let requisite = requirement.map_or(&[][..], |requirement| &requirement.requisite);
    let ours = topology();
    if requisite.is_empty() || requisite.contains(&ours) {
        return Ok(());
    }
    Err(CsiError::Exhausted {
        what: "accessibility_requirements".to_owned(),
        reason: "none of the requested topologies runs the node plugin".to_owned(),
    })
}

/// `source` is the snapshot to create the volume from.
async fn create_or_find(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    size: u64,
    source: Option<VolumeId>,
) -> Result<VolumeInfo, CsiError> {
    let created = context
        .clusters
        .call(cluster, "create the volume", |service| async move {
            let (name, pool) = (plan.name.as_str(), plan.parameters.pool.as_str());
            let limits = plan.limits(VolumeLimits::default());
            let Parameters { stripe_unit, encrypted, .. } = plan.parameters;
            let namespace = plan.namespace.as_deref().filter(|_| !plan.is_staging);
            service
                .create(NewVolume {
                    name,
                    pool,
                    size,
                    limits,
                    stripe_unit,
                    encrypted,
                    source,
                    namespace,
                    node: plan.node.as_deref(),
                })
                .await
        })
        .await;
    let found = match created {
        Err(CsiError::Volume { source: VolumeError::Exists(_), .. }) => {
            let step = "look up the existing volume";
            let found = context.clusters.call(cluster, step, |service| async move {
                service.get_by_name(&plan.name).await
            });
            found.await?
        }
        // Without a source, "not found" refers to the pool, which may be created later.
        Err(error) if source.is_none() => {
            let resource = ("CurvePool", &*plan.parameters.pool);
            return Err(not_yet(context.claims.as_ref(), cluster, resource, error).await);
        }
        other => other?,
    };
    check_existing(plan, size, &found)?;
    match (source, found.source) {
        (wanted, made_from) if wanted == made_from || plan.is_staging => Ok(found),
        (None, _) => Err(exists(plan, "created from a snapshot instead of empty")),
        (_, None) => Err(exists(plan, "it was created empty")),
        _ => Err(exists(plan, "created from a different source")),
    }
}

/// Checks that an existing volume with this name matches the request.
fn check_existing(plan: &Plan, size: u64, found: &VolumeInfo) -> Result<(), CsiError> {
    let pool = &found.pool;
    let difference = if found.deleting {
        "it is being deleted".to_owned()
    } else if *pool != plan.parameters.pool && found.source.is_none() {
        format!("in pool {pool} instead of {}", plan.parameters.pool)
    } else if !plan.range.contains(found.size) {
        format!("with {} instead of {}", ByteSize(found.size), ByteSize(size))
    } else if found.source.is_none() && found.stripe_unit != plan.parameters.stripe_unit {
        format!("with stripe unit {} instead of {}", found.stripe_unit, plan.parameters.stripe_unit)
    } else if plan.parameters.encrypted && !found.encrypted {
        "without encryption".to_owned()
    } else if plan.limits(found.limits) != found.limits {
        format!("with limits {} instead of {}", found.limits, plan.limits(found.limits))
    } else {
        return Ok(());
    };
    Err(exists(plan, difference))
}

fn exists(plan: &Plan, difference: impl Into<String>) -> CsiError {
    CsiError::Exists { what: format!("volume {}", plan.name), difference: difference.into() }
}
