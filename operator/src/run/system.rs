//! Certificates for the metrics ports of the operator, the CSI driver and the agents. These belong
//! to no cluster, so they have their own CA.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use curve_wire::pki::{Identity, Role};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Client};

use crate::kubernetes::patch::FIELD_MANAGER;
use crate::pki::authority::Lifetimes;
use crate::pki::certificates::{ensure_authority, keep_or_issue, tls_data};

const AUTHORITY: &str = "curve-system-ca";
/// Mounted by the pods of the chart; a scraper may use it as its client certificate.
const METRICS: &str = "curve-system-metrics-tls";

/// Returns the identity shared by these metrics ports, issuing or renewing it if necessary.
pub async fn ensure_metrics_identity(client: &Client, namespace: &str) -> Result<Identity> {
    let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let there = api.get_opt(AUTHORITY).await.with_context(|| format!("read {AUTHORITY}"))?;
    let labels = BTreeMap::from([
        ("app.kubernetes.io/name".into(), "curve".into()),
        ("app.kubernetes.io/managed-by".into(), "curve-operator".into()),
    ]);
    let lifetimes = Lifetimes::DEFAULT;
    let authority =
        ensure_authority(&api, AUTHORITY, there.as_ref(), None, labels.clone(), lifetimes).await?;
    let there = api.get_opt(METRICS).await.with_context(|| format!("read {METRICS}"))?;
    let identity = keep_or_issue(
        &authority,
        there.as_ref(),
        (Role::Metrics, "curve-system"),
        lifetimes.certificate,
    )?;
    let wanted = Secret {
        metadata: ObjectMeta {
            name: Some(METRICS.into()),
            labels: Some(labels),
            ..ObjectMeta::default()
        },
        type_: Some("Opaque".into()),
        data: Some(tls_data(&identity)),
        ..Secret::default()
    };
    if there.is_some_and(|there| there.data == wanted.data) {
        return Ok(identity);
    }
    let manager = PatchParams::apply(FIELD_MANAGER).force();
    let patch = Patch::Apply(&wanted);
    api.patch(METRICS, &manager, &patch).await.with_context(|| format!("write {METRICS}"))?;
    Ok(identity)
}
