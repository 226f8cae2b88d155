//! `curve cluster manifests` and `unpublish`, which bring volumes back to a Kubernetes cluster that
//! has lost its objects.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_api::proto::Manifest;
use curve_client::{MdsClient, MdsErrorKind, VolumeBy};
use curve_report::inventory;
use serde_json::{Value, json};

use crate::output::{self, Format};

/// Three periods of a session's renewals.
const SILENCE_MIN: Duration = Duration::from_secs(30);

/// Prints a `List` for `kubectl apply`, in JSON whatever the format.
pub async fn print(mds: &MdsClient) -> Result<()> {
    let (mut saved, mut failures) = (Vec::new(), Vec::new());
    let replies = mds.manifests().await;
    let asked = replies.len();
    for reply in replies {
        match reply {
            Ok(manifests) => saved.extend(manifests),
            Err(error) => failures.push(error.to_string()),
        }
    }
    if failures.len() == asked {
        bail!("no MDS has answered: {}", failures.join("; "));
    }
    for failure in failures {
        eprintln!("warning: the list may be incomplete: {failure}");
    }
    if saved.is_empty() {
        bail!("no MDS has a copy of a PersistentVolume; the operator saves them");
    }
    let (items, displaced) = objects(saved)?;
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    output::print(Format::Json, || list, String::new)?;
    ensure!(
        displaced.is_empty(),
        "these PersistentVolumes are listed as released, because their claims have newer volumes, \
         which may be empty: {}",
        displaced.join(", ")
    );
    Ok(())
}

/// The newest copy of each PersistentVolume, followed by its claim if it was bound. Also returns
/// the names of those whose claim has another volume by now.
fn objects(mut saved: Vec<Manifest>) -> Result<(Vec<Value>, Vec<String>)> {
    let mut displaced = Vec::new();
    saved.sort_by_key(|manifest| (Reverse(manifest.saved_unix_ms), manifest.name.clone()));
    let (mut objects, mut volumes, mut claims) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for Manifest { name, json, .. } in saved {
        if !volumes.insert(name.clone()) {
            continue;
        }
        let mut volume: Value = serde_json::from_str(&json)
            .with_context(|| format!("parse the copy of PersistentVolume {name}"))?;
        let mut claim = claim_of(&volume);
        if claim.as_ref().is_some_and(|claim| !claims.insert(claim["metadata"].to_string())) {
            volume["spec"]["claimRef"]["uid"] = json!(uuid::Uuid::nil().to_string());
            volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
            displaced.push(name);
            claim = None;
        }
        objects.push(volume);
        objects.extend(claim);
    }
    Ok((objects, displaced))
}

/// The copy of a released volume keeps the UID of its deleted claim.
fn claim_of(volume: &Value) -> Option<Value> {
    let spec = &volume["spec"];
    let reference = spec.get("claimRef").filter(|reference| reference["uid"].is_null())?;
    let mut claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": reference["name"], "namespace": reference["namespace"]},
        "spec": {
            "volumeName": volume["metadata"]["name"],
            "storageClassName": spec["storageClassName"].as_str().unwrap_or_default(),
            "resources": {"requests": spec["capacity"]},
        },
    });
    for field in ["accessModes", "volumeMode", "volumeAttributesClassName"] {
        if let Some(value) = spec.get(field) {
            claim["spec"][field] = value.clone();
        }
    }
    Some(claim)
}

/// Revokes the publications of all nodes that use no volume any more.
pub async fn unpublish(mds: &MdsClient, format: Format) -> Result<()> {
    let volumes = inventory::volumes(mds).await?;
    let nodes: BTreeSet<&String> = volumes.iter().flat_map(|it| &it.published_nodes).collect();
    let (mut revoked, mut active) = (0, Vec::new());
    for node in nodes {
        match mds.fence_node(node, Some(SILENCE_MIN)).await {
            Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {
                active.push(node.as_str());
                continue;
            }
            fenced => drop(fenced?),
        }
        for volume in volumes.iter().filter(|volume| volume.published_nodes.contains(node)) {
            mds.unpublish_volume(VolumeBy::Name(volume.name.clone()), node).await?;
            revoked += 1;
        }
    }
    let text = || format!("revoked {revoked} publications\n");
    output::print(format, || json!({"revoked": revoked, "active_nodes": active}), text)?;
    if !active.is_empty() {
        let (nodes, seconds) = (active.join(", "), SILENCE_MIN.as_secs());
        bail!(
            "these nodes keep their volumes, because they have used one or the MDS leader has \
             changed in the last {seconds} s: {nodes}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(name: &str, claim: Value, saved_unix_ms: u64) -> Manifest {
        let spec = json!({
            "claimRef": claim,
            "capacity": {"storage": format!("{saved_unix_ms}Gi")},
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": "Block",
        });
        let json = json!({"kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec});
        Manifest { name: name.into(), json: json.to_string(), saved_unix_ms, ..Default::default() }
    }

    #[test]
    fn each_claim_gets_the_newest_copy_of_its_newest_volume() {
        let claim = || json!({"namespace": "app", "name": "data"});
        let all = objects(vec![
            saved("replaced", claim(), 1),
            saved("current", claim(), 2),
            saved("current", claim(), 4),
            saved("released", json!({"namespace": "app", "name": "data", "uid": "gone"}), 3),
        ]);
        let (all, displaced) = all.expect("valid");
        let names = Vec::from_iter(all.iter().map(|object| &object["metadata"]["name"]));
        assert_eq!(names, ["current", "data", "released", "replaced"]);
        assert_eq!(displaced, ["replaced"]);
        assert_eq!(all[3]["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(claim_of(&all[3]), None);
        let spec = json!({
            "volumeName": "current",
            "storageClassName": "",
            "resources": {"requests": {"storage": "4Gi"}},
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": "Block",
        });
        assert_eq!(all[1]["spec"], spec);
    }
}
