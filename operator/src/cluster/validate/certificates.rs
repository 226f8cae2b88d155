//! Validates the lifetimes of certificates. Pure.

use std::ops::RangeInclusive;
use std::time::Duration;

use curve_types::parse_duration;
use curve_wire::feature_level::Feature;

use super::{Invalid, invalid};
use crate::cluster::authority::{
    AUTHORITY_LIFETIME_DEFAULT, LIFETIME_DEFAULT, Lifetimes, ROTATION_LEAD,
};
use crate::crd::CurveCluster;

/// Kubelet takes up to 90 s to update a mounted Secret, which must fit into two thirds of a
/// lifetime. Four of the longest fit into that of the default CA.
const LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(180)..=Duration::from_secs(900 * 86_400);

pub(super) fn validate_lifetimes(cluster: &CurveCluster) -> Result<Lifetimes, Invalid> {
    let wanted = cluster.spec.certificates.clone().unwrap_or_default();
    let certificate = parse("lifetime", wanted.lifetime, LIFETIMES, "3m to 900d")?;
    let certificate = certificate.unwrap_or(LIFETIME_DEFAULT);
    let accepted = certificate * (ROTATION_LEAD + 1)..=AUTHORITY_LIFETIME_DEFAULT;
    let expected = "from four times spec.certificates.lifetime (365d by default) to 3650d";
    let authority = parse("authorityLifetime", wanted.authority_lifetime, accepted, expected)?;
    Ok(lifetimes(cluster, certificate, authority))
}

/// For a cluster whose spec may be invalid.
pub fn lifetimes_or_default(cluster: &CurveCluster) -> Lifetimes {
    validate_lifetimes(cluster).unwrap_or_else(|_| lifetimes(cluster, LIFETIME_DEFAULT, None))
}

fn lifetimes(
    cluster: &CurveCluster,
    certificate: Duration,
    authority: Option<Duration>,
) -> Lifetimes {
    let level = match cluster.status.as_ref().filter(|status| !status.cluster_id.is_empty()) {
        Some(status) => status.feature_level.or(Some(0)),
        None => cluster.spec.feature_level,
    };
    let can_reload = level.is_none_or(|level| Feature::CertificateRotation.is_enabled_at(level));
    Lifetimes { certificate: can_reload.then_some(certificate), authority }
}

fn parse(
    field: &str,
    text: Option<String>,
    accepted: RangeInclusive<Duration>,
    expected: &str,
) -> Result<Option<Duration>, Invalid> {
    let Some(text) = text else { return Ok(None) };
    match parse_duration(&text, 1.., "smhd").filter(|time| accepted.contains(time)) {
        None => invalid(
            &format!("spec.certificates.{field}"),
            format!("is {text:?}: expected {expected}"),
        ),
        time => Ok(time),
    }
}
