//! The claims of each namespace, with their sums.

use std::collections::HashMap;

use anyhow::Result;
use bytes::Bytes;
use curve_api::proto::{ClaimDetails, IoRates, VolumeClaim};
use curve_client::MdsClient;

/// The figures of one claim, or the sums of several.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Figures {
    pub size: u64,
    /// Unknown while a copyset is unreachable, and for a directory without a quota.
    pub used: Option<u64>,
    pub snapshots: Option<u64>,
    pub rates: IoRates,
    /// Of several claims: the oldest. `None` if one has no backup.
    pub backed_up_unix_ms: Option<u64>,
}

pub struct Claim {
    pub claim: VolumeClaim,
    pub details: ClaimDetails,
    pub figures: Figures,
}

pub struct Namespace {
    pub name: String,
    /// The largest usage first.
    pub claims: Vec<Claim>,
    pub total: Figures,
}

/// The namespaces with wanted claims, the largest usage first. `usage` is that of `inventory`.
pub async fn by_namespace(
    mds: &MdsClient,
    is_wanted: impl Fn(&VolumeClaim) -> bool,
    usage: &HashMap<Bytes, u64>,
) -> Result<Vec<Namespace>> {
    let claims = mds.describe_claims().await?.claims.into_iter().filter_map(|mut details| {
        let claim = details.claim.take().filter(&is_wanted)?;
        let figures = Figures {
            size: claim.size,
            used: if claim.is_of_files() {
                details.used
            } else {
                usage.get(&claim.volume_id).copied()
            },
            snapshots: details.snapshots,
            rates: details.rates.unwrap_or_default(),
            backed_up_unix_ms: Some(details.backed_up_unix_ms).filter(|time| *time != 0),
        };
        Some(Claim { claim, details, figures })
    });
    Ok(group(claims))
}

/// `claims` are sorted by namespace.
fn group(claims: impl Iterator<Item = Claim>) -> Vec<Namespace> {
    let mut all = Vec::<Namespace>::new();
    for claim in claims {
        match all.last_mut().filter(|last| last.name == claim.claim.namespace) {
            Some(last) => {
                last.total = sum(last.total, claim.figures);
                last.claims.push(claim);
            }
            None => {
                let (name, total) = (claim.claim.namespace.clone(), claim.figures);
                all.push(Namespace { name, claims: vec![claim], total });
            }
        }
    }
    for namespace in &mut all {
        namespace.claims.sort_by_key(|claim| std::cmp::Reverse(claim.figures.used));
    }
    all.sort_by_key(|namespace| std::cmp::Reverse(namespace.total.used));
    all
}

/// An unknown figure adds nothing.
fn sum(a: Figures, b: Figures) -> Figures {
    let add = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).reduce(u64::saturating_add);
    Figures {
        size: a.size.saturating_add(b.size),
        used: add(a.used, b.used),
        snapshots: add(a.snapshots, b.snapshots),
        rates: [a.rates, b.rates].into_iter().sum(),
        backed_up_unix_ms: a.backed_up_unix_ms.min(b.backed_up_unix_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_has_the_sums_of_its_claims_and_their_oldest_backup() {
        let claim = |namespace: &str, used, backed_up_unix_ms| Claim {
            claim: VolumeClaim { namespace: namespace.into(), ..VolumeClaim::default() },
            details: ClaimDetails::default(),
            figures: Figures { size: 10, used, backed_up_unix_ms, ..Figures::default() },
        };
        let claims = [
            claim("a", None, Some(5)),
            claim("a", Some(1), None),
            claim("b", Some(2), Some(7)),
            claim("b", Some(3), Some(6)),
        ];
        let all = group(claims.into_iter());
        let totals = all
            .iter()
            .map(|it| (&*it.name, it.total.size, it.total.used, it.total.backed_up_unix_ms));
        assert_eq!(Vec::from_iter(totals), [("b", 20, Some(5), Some(6)), ("a", 20, Some(1), None)]);
        assert_eq!(all[0].claims[0].figures.used, Some(3));
    }
}
