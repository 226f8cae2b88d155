//! Builds the claims and the CurveRestores of a CurveNamespaceRestore, and tells its progress. Pure.

use curve_backup::Member;
use curve_types::ANNOTATION_SELECTED_NODE;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, TypedObjectReference};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::{Resource, ResourceExt};
use serde_json::json;

use crate::crd::{CurveNamespaceRestore, CurveRestore, CurveRestoreSpec, CurveStandby, Phase};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::object::short_hash;
use crate::protection::backup::claim_manifest::{
    self, ANNOTATION_BACKUP, ANNOTATION_POINT, ANNOTATION_SOURCE, LABEL_RESTORE,
};
use crate::protection::backup::staging::source_of;
use crate::protection::backup::{BackupError, LABEL_OWNER};

pub fn is_own(restore: &CurveNamespaceRestore, claim: &PersistentVolumeClaim) -> bool {
    claim.labels().get(LABEL_RESTORE).is_some_and(|uid| Some(uid) == restore.metadata.uid.as_ref())
}

pub fn class_of(claim: &PersistentVolumeClaim) -> Option<&String> {
    claim.spec.as_ref()?.storage_class_name.as_ref()
}

/// Never empty.
pub fn build_claims(
    restore: &CurveNamespaceRestore,
    point: &str,
    members: &[Member],
) -> Result<Vec<PersistentVolumeClaim>, BackupError> {
    let wanted = &restore.spec.claims;
    let members =
        members.iter().filter(|member| wanted.is_empty() || wanted.contains(&member.name));
    let claims = Vec::from_iter(members.filter_map(|member| build_claim(restore, point, member)));
    let absent = wanted.iter().find(|name| claims.iter().all(|claim| claim.name_any() != **name));
    if absent.is_some() || claims.is_empty() {
        let name = absent.map_or_else(String::new, |name| format!(" {name:?}"));
        return Err(BackupError::NotInPoint { point: point.to_owned(), name });
    }
    Ok(claims)
}

fn build_claim(
    restore: &CurveNamespaceRestore,
    point: &str,
    member: &Member,
) -> Option<PersistentVolumeClaim> {
    let mut claim = claim_manifest::restored(member, &restore.spec.storage_classes)?;
    let group = restore.spec.backup.split('@').next()?.trim().trim_matches('/');
    let annotations = [
        (ANNOTATION_SOURCE, claim_manifest::path(&claim)),
        (ANNOTATION_POINT, point.to_owned()),
        (ANNOTATION_BACKUP, format!("{group}/{}@{}", member.name, member.backup)),
    ];
    claim.annotations_mut().extend(annotations.map(|(key, value)| (key.to_owned(), value)));
    claim.labels_mut().insert(LABEL_RESTORE.to_owned(), restore.uid()?);
    claim.metadata.namespace = restore.namespace();
    let (kind, name) = match &restore.spec.standby {
        Some(standby) => (CurveStandby::kind(&()), standby.rsplit('/').next()?.to_owned()),
        None => {
            let id = short_hash(&json!([restore.uid(), claim.name_any()]).to_string());
            (CurveRestore::kind(&()), format!("{}-{id}", restore.name_any()))
        }
    };
    let api_group = Some(CurveRestore::group(&()).into());
    let source = TypedObjectReference { api_group, kind: kind.into(), name, namespace: None };
    claim.spec.as_mut()?.data_source_ref = Some(source);
    Some(claim)
}

/// Restoring only the others could give a database data and a log of different times.
pub fn check_free(
    wanted: &[PersistentVolumeClaim],
    existing: &[PersistentVolumeClaim],
) -> Result<(), BackupError> {
    let is_wanted = |it: &&PersistentVolumeClaim| {
        wanted.iter().any(|own| own.metadata.name == it.metadata.name)
    };
    match Vec::from_iter(existing.iter().filter(is_wanted))[..] {
        [] => Ok(()),
        ref taken @ [first, ..] => {
            Err(BackupError::ClaimsExist { count: taken.len(), first: first.name_any() })
        }
    }
}

/// The pending claims whose class the user has corrected since. They must be created again.
pub fn misplaced<'a>(
    own: &'a [PersistentVolumeClaim],
    wanted: &[PersistentVolumeClaim],
) -> Vec<&'a PersistentVolumeClaim> {
    let has_other_class = |claim: &PersistentVolumeClaim| {
        wanted
            .iter()
            .any(|it| it.metadata.name == claim.metadata.name && class_of(it) != class_of(claim))
    };
    own.iter().filter(|claim| !is_bound(claim) && has_other_class(claim)).collect()
}

fn waits_for_pod(claim: &PersistentVolumeClaim, classes: &[StorageClass]) -> bool {
    let class = classes.iter().find(|class| class.metadata.name.as_ref() == class_of(claim));
    class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"))
        && !claim.annotations().contains_key(ANNOTATION_SELECTED_NODE)
}

fn child_of<'a>(
    claim: &PersistentVolumeClaim,
    children: &'a [CurveRestore],
) -> Option<&'a CurveRestore> {
    children.iter().find(|child| child.metadata.name.as_deref() == source_of::<CurveRestore>(claim))
}

fn has_failed(child: &CurveRestore) -> bool {
    child.status.as_ref().is_some_and(|status| status.phase == Phase::Failed)
}

/// The CurveRestores that may start now, and those whose settings have changed.
pub fn due_restores(
    restore: &CurveNamespaceRestore,
    claims: &[PersistentVolumeClaim],
    children: &[CurveRestore],
    classes: &[StorageClass],
) -> Vec<CurveRestore> {
    let pending = claims.iter().filter(|claim| !is_bound(claim) && !waits_for_pod(claim, classes));
    let pending = pending
        .filter_map(|claim| Some((build_restore(restore, claim)?, child_of(claim, children))));
    let (started, waiting): (Vec<_>, Vec<_>) = pending.partition(|(_, child)| child.is_some());
    let running = started.iter().filter(|(_, child)| !child.is_some_and(has_failed)).count();
    let free = (restore.spec.concurrency.unsigned_abs() as usize).saturating_sub(running);
    let changed = started
        .into_iter()
        .filter(|(wanted, child)| child.is_some_and(|it| it.spec != wanted.spec));
    changed.chain(waiting.into_iter().take(free)).map(|(wanted, _)| wanted).collect()
}

fn build_restore(
    restore: &CurveNamespaceRestore,
    claim: &PersistentVolumeClaim,
) -> Option<CurveRestore> {
    let backup = claim.annotations().get(ANNOTATION_BACKUP)?.clone();
    let spec =
        CurveRestoreSpec { backup, s3: restore.spec.s3.clone()?, decrypt: restore.spec.decrypt };
    let mut child = CurveRestore::new(source_of::<CurveRestore>(claim)?, spec);
    child.metadata.namespace = restore.namespace();
    child.labels_mut().insert(LABEL_OWNER.to_owned(), restore.uid()?);
    child.owner_references_mut().extend(restore.controller_owner_ref(&()));
    Some(child)
}

/// Why the restore of `count` claims has not ended.
pub fn obstacle(
    count: usize,
    claims: &[PersistentVolumeClaim],
    children: &[CurveRestore],
    classes: &[StorageClass],
) -> BackupError {
    if claims.len() < count {
        return BackupError::ClaimsDeleted { count: count - claims.len() };
    }
    let pending = Vec::from_iter(claims.iter().filter(|claim| !is_bound(claim)));
    let started = || pending.iter().filter_map(|claim| Some((claim, child_of(claim, children)?)));
    let message = |child: &CurveRestore| {
        let mut conditions = child.status.iter().flat_map(|status| &status.conditions);
        conditions.find(|it| it.type_ == "Ready").map(|ready| ready.message.clone())
    };
    if let Some((claim, child)) = started().find(|(_, child)| has_failed(child)) {
        return BackupError::ClaimFailed {
            claim: claim.name_any(),
            why: message(child).unwrap_or_default(),
        };
    }
    let detail = match (started().find_map(|(_, child)| message(child)), pending.first()) {
        (Some(message), _) => format!("; {message}"),
        (None, Some(first)) if waits_for_pod(first, classes) => {
            format!("; claim {} waits for its first pod", first.name_any())
        }
        (None, Some(first)) => format!("; see the events of claim {}", first.name_any()),
        (None, None) => String::new(),
    };
    BackupError::InProgress { restored: claims.len() - pending.len(), count, detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::resource;

    fn restore(claims: &[&str]) -> CurveNamespaceRestore {
        let s3 = json!({"bucket": "b", "credentialsSecret": "keys"});
        let spec = json!({"backup": "nightly/shop", "s3": s3, "concurrency": 2, "claims": claims});
        let mut restore: CurveNamespaceRestore = resource("all", spec);
        restore.metadata.uid = Some("1".into());
        restore
    }

    fn members() -> Vec<Member> {
        let member = |name: &str| {
            let spec = json!({"storageClassName": if name == "local" { "late" } else { "block" }});
            let claim = json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
            Member {
                name: name.into(),
                backup: "p".into(),
                claim: claim.to_string().into(),
                ..Member::default()
            }
        };
        ["local", "a", "b", "c", "d"].map(member).to_vec()
    }

    #[test]
    fn only_a_few_claims_are_restored_at_a_time_and_a_failed_one_makes_room() {
        let restore = restore(&[]);
        let mut claims = build_claims(&restore, "p", &members()).expect("claims");
        let late = json!({"metadata": {"name": "late"}, "provisioner": "", "volumeBindingMode": "WaitForFirstConsumer"});
        let classes = [serde_json::from_value(late).expect("a class")];
        let mut children = Vec::new();
        let start = |claims: &[_], children: &mut Vec<_>| {
            let due = due_restores(&restore, claims, children, &classes);
            children.extend(due.clone());
            Vec::from_iter(due.into_iter().map(|child| child.spec.backup))
        };
        assert_eq!(start(&claims, &mut children), ["nightly/shop/a@p", "nightly/shop/b@p"]);
        assert!(start(&claims, &mut children).is_empty());
        claims[1].spec.get_or_insert_default().volume_name = Some("pvc-1".into());
        assert_eq!(start(&claims, &mut children), ["nightly/shop/c@p"]);
        assert!(obstacle(5, &claims, &children, &classes).to_string().starts_with("1 of 5 claims"));
        children[1].status.get_or_insert_default().phase = Phase::Failed;
        assert_eq!(start(&claims, &mut children), ["nightly/shop/d@p"]);
        assert!(matches!(
            obstacle(5, &claims, &children, &classes),
            BackupError::ClaimFailed { .. }
        ));
    }

    #[test]
    fn an_existing_or_unknown_claim_stops_the_whole_restore() {
        let all = build_claims(&restore(&[]), "p", &members()).expect("claims");
        assert!(matches!(
            check_free(&all, &all[1..3]),
            Err(BackupError::ClaimsExist { count: 2, .. })
        ));
        let some = build_claims(&restore(&["c", "d"]), "p", &members()).expect("claims");
        assert!(some.len() == 2 && check_free(&some, &all[1..3]).is_ok());
        assert!(build_claims(&restore(&["c", "e"]), "p", &members()).is_err());
    }
}
