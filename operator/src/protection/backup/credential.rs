//! The certificate for the Job of a restore or an export. It acts for the tenant of the claim's
//! namespace, so it gets no other tenant's keys, and it lists the one volume or file system that it may use.

use std::time::SystemTime;

use curve_api::feature_level::Feature;
use curve_api::policy::DEFAULT_TENANT;
use curve_client::connection::CLIENT_TOML;
use curve_types::VolumeHandle;
use curve_wire::pki::Role;
use curve_wire::with_causes;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::cluster::validate::validate;
use crate::cluster::{client_toml, find_authority, find_target};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::object::typed;
use crate::kubernetes::request::at;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::certificates::{identity_in, tls_data};
use crate::protection::backup::{BackupError, apply};
use crate::protection::claim_selection::FileVolume;

/// The key with the certificate's name and volume. A revocation changes the name.
const SUBJECT: &str = "subject";

pub fn secret_name(job: &str) -> String {
    format!("{job}-tls")
}

/// Issues or renews it, in a Secret with the Job's `metadata`. Returns the Secret's name, or `None` if
/// the namespace has no tenant and an MDS of version 0.3.0 would refuse the certificate.
pub async fn ensure(
    namespace: &str,
    cluster: &CurveCluster,
    volume: &PersistentVolume,
    mut metadata: Value,
    context: &Context,
) -> Result<Option<String>, BackupError> {
    let target = find_target(cluster, context).await?;
    let mut tenants = context.api.tenants(&target).await?.into_iter().filter_map(|it| it.tenant);
    let tenant = tenants.find(|tenant| tenant.namespaces.iter().any(|own| own == namespace));
    if tenant.is_none() {
        let members = context.api.status(&target).await?.features.unwrap_or_default().members;
        let mut builds = members.iter().filter(|it| it.role == "mds").flat_map(|it| &it.build);
        if builds.any(|build| !Feature::RecordedRestores.is_enabled_at(build.feature_level)) {
            return Ok(None);
        }
    }
    let subject = tenant.map_or(DEFAULT_TENANT.to_owned(), |tenant| tenant.subject());
    let source = volume.spec.as_ref().and_then(|spec| spec.csi.clone()).unwrap_or_default();
    let block = source.volume_handle.parse::<VolumeHandle>().ok().map(|handle| handle.volume);
    let id = FileVolume::of(&source).map(|files| files.file_system).or(block);
    let failed = BackupError::Credential;
    let id = id.ok_or_else(|| failed(format!("{} is no volume of Curve", volume.name_any())))?;

    let invalid = |problem| BackupError::InvalidCluster { name: cluster.name_any(), problem };
    let cluster = validate(cluster, &context.settings.image).map_err(invalid)?;
    let name = secret_name(metadata["name"].as_str().unwrap_or_default());
    let api = Api::<Secret>::namespaced(context.client.clone(), &cluster.namespace);
    let old = api.get_opt(&name).await.map_err(at("read the Job's certificate"))?;
    let holder = format!("{subject} {id}");
    let kept = old.as_ref().filter(|old| text(old, SUBJECT).as_ref() == Some(&holder));
    let authority = find_authority(&cluster.key(), context).await?;
    let identity = authority.keep_or_issue_with_volumes(
        kept.and_then(identity_in),
        (Role::Tenant, &subject),
        &[id],
        cluster.lifetimes.certificate,
        SystemTime::now(),
    );
    let mut data = tls_data(&identity.map_err(|error| failed(with_causes(&error)))?);
    data.insert(SUBJECT.into(), bytes(&holder));
    data.insert(CLIENT_TOML.into(), bytes(&client_toml(&cluster)));
    metadata["name"] = json!(name);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data});
    apply::<Secret>(&context.client, typed(secret)).await.map(|_| Some(name))
}
