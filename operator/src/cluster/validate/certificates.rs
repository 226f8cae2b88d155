//! Validates the lifetimes of certificates. Pure.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::{Invalid, validate_duration};
use crate::crd::CurveCluster;
use crate::pki::authority::{
    AUTHORITY_LIFETIME_DEFAULT, LIFETIME_DEFAULT, Lifetimes, ROTATION_LEAD,
};

/// Kubelet takes up to 90 s to update a mounted Secret, which must fit into two thirds of a
/// lifetime. Four of the longest fit into that of the default CA.
const LIFETIME_SECS: RangeInclusive<u64> = 180..=900 * 86_400;

pub(super) fn validate_lifetimes(cluster: &CurveCluster) -> Result<Lifetimes, Invalid> {
    let wanted = cluster.spec.certificates.clone().unwrap_or_default();
    let certificate = match &wanted.lifetime {
        Some(text) => validate_duration("spec.certificates.lifetime", text, LIFETIME_SECS)?,
        None => LIFETIME_DEFAULT,
    };
    let authority = wanted.authority_lifetime.map(|text| validate_authority(&text, certificate));
    let authority = authority.transpose()?;
    Ok(Lifetimes { certificate, authority })
}

fn validate_authority(text: &str, certificate: Duration) -> Result<Duration, Invalid> {
    let min = certificate * (ROTATION_LEAD + 1);
    let accepted = min.as_secs()..=AUTHORITY_LIFETIME_DEFAULT.as_secs();
    validate_duration("spec.certificates.authorityLifetime", text, accepted).map_err(|mut error| {
        error.problem += "; the minimum is four times spec.certificates.lifetime";
        error
    })
}

/// For a cluster whose spec may be invalid.
pub fn lifetimes_or_default(cluster: &CurveCluster) -> Lifetimes {
    validate_lifetimes(cluster).unwrap_or(Lifetimes::DEFAULT)
}
