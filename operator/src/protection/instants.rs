//! Which block claims a run of a schedule snapshots at one instant: all of a namespace, or beyond the
//! MDS's limit at least those of each pod.

use std::collections::{BTreeMap, BTreeSet};

use curve_backup::INSTANT_LEN_MAX;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client};

use super::claim_selection::Volume;
use crate::kubernetes::pod::{claims_of, has_ended};
use crate::kubernetes::request::{RequestError, at};

#[derive(Default)]
pub struct Instants {
    /// By `NAMESPACE/CLAIM`: the number of its instant within the namespace, and how many claims have it.
    pub of: BTreeMap<String, (usize, usize)>,
    /// The namespaces that have several.
    divided: Vec<String>,
}

impl Instants {
    pub async fn find(
        client: &Client,
        volumes: &BTreeMap<String, Volume>,
    ) -> Result<Self, RequestError> {
        let mut namespaces = BTreeMap::<&str, BTreeSet<String>>::new();
        for name in volumes.iter().filter(|it| matches!(it.1, Volume::Block(_))).map(|it| it.0) {
            let (namespace, claim) = name.split_once('/').unwrap_or_default();
            namespaces.entry(namespace).or_default().insert(claim.to_owned());
        }
        let mut instants = Self::default();
        for (namespace, claims) in namespaces {
            let mut pods = Vec::new();
            if claims.len() > INSTANT_LEN_MAX {
                let api = Api::<Pod>::namespaced(client.clone(), namespace);
                let all = api.list(&ListParams::default()).await.map_err(at("list pods"))?;
                pods.extend(all.iter().filter(|pod| !has_ended(pod)).map(claims_of));
                instants.divided.push(namespace.to_owned());
            }
            for (number, instant) in divide(claims, &pods).iter().enumerate() {
                let place = (number, instant.len());
                instants
                    .of
                    .extend(instant.iter().map(|claim| (format!("{namespace}/{claim}"), place)));
            }
        }
        Ok(instants)
    }

    /// A clause for the message of the Ready condition; empty if there is nothing to say.
    pub fn describe(&self) -> String {
        self.divided.first().map_or_else(String::new, |first| {
            format!(
                "; {} namespaces, such as {first}, have over {INSTANT_LEN_MAX} block claims, so only \
                 those of each pod are snapshotted together",
                self.divided.len()
            )
        })
    }
}

/// `pods` are the names of each pod's claims. Pods that share a claim stay together too, if they fit.
fn divide(claims: BTreeSet<String>, pods: &[Vec<String>]) -> Vec<Vec<String>> {
    let mut sets = Vec::from_iter(claims.into_iter().map(|claim| vec![claim]));
    for pod in pods {
        let is_used = |set: &Vec<String>| set.iter().any(|claim| pod.contains(claim));
        if sets.iter().filter(|set| is_used(set)).map(Vec::len).sum::<usize>() <= INSTANT_LEN_MAX {
            let joined = Vec::from_iter(sets.extract_if(.., |set| is_used(set)).flatten());
            sets.extend((!joined.is_empty()).then_some(joined));
        }
    }
    // Sorted, so that the order of the pods changes nothing.
    sets.iter_mut().for_each(|set| set.sort());
    sets.sort();
    let mut instants = Vec::<Vec<String>>::new();
    for set in sets {
        match instants.iter_mut().find(|instant| instant.len() + set.len() <= INSTANT_LEN_MAX) {
            Some(instant) => instant.extend(set),
            None => instants.push(set),
        }
    }
    instants
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_limit_the_claims_of_each_pod_stay_together() {
        let pod = |n: usize| ["data", "logs", "wal"].map(|kind| format!("{kind}-{n}")).to_vec();
        let pods = Vec::from_iter((0..50).map(pod));
        let instants = divide(pods.iter().flatten().cloned().collect(), &pods);
        assert_eq!(Vec::from_iter(instants.iter().map(Vec::len)), [63, 63, 24]);
        let is_together = |pod: &Vec<String>| {
            instants.iter().any(|it| pod.iter().all(|claim| it.contains(claim)))
        };
        assert!(pods.iter().all(is_together));
        let few = pods[..21].iter().flatten().cloned().collect();
        assert_eq!(divide(few, &[]).len(), 1);
    }
}
