//! Computes the MDS requests and the status of a CurveFileSystem. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::file::host_of;
use curve_api::proto::{Bucket, BucketOptions, CredentialSource, FileSystem, MountDefaults};
use curve_client::FileStore;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;

use crate::crd::{CurveFileSystem, CurveFileSystemStatus, Phase, S3Data};
use crate::crd::{Quantity, quantity};
use crate::kubernetes::condition::{ConditionState, set_condition, set_ready};
use crate::storage::stalls;

/// Result of talking to the metadata service.
#[derive(Debug)]
pub enum Outcome {
    NoCluster,
    Unreachable(String),
    Refused(String),
    Created {
        found: Box<FileSystem>,
        /// Why the MDS rejected the new quota.
        refused_quota: Option<String>,
        /// Why the shared cache, the lifecycle rules or the trash could not be set.
        refused_policy: Option<String>,
    },
    /// It exists, but cannot be used until its restore is complete.
    Restoring(Box<FileSystem>),
    Deleted,
}

/// Builds the bucket configuration for the MDS from the spec and the Secrets that it names. Fails
/// if a Secret or one of its keys is missing.
///
/// Credentials and options are trimmed as the MDS trims them, so that unchanged ones compare equal.
pub fn bucket(s3: &S3Data, secrets: &BTreeMap<String, Secret>) -> Result<Bucket, String> {
    let key = |name: &str, key: &str| {
        let secret = secrets.get(name);
        let secret = secret.ok_or_else(|| format!("Secret {name} not found in this namespace"))?;
        let found = secret.data.as_ref().and_then(|data| data.get(key));
        let text = found.and_then(|value| std::str::from_utf8(&value.0).ok());
        let text = text.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
        text.ok_or_else(|| format!("Secret {name} has no {key}"))
    };
    let S3Data { bucket: name, endpoint, region, prefix, .. } = s3.clone();
    let mut bucket = Bucket { name, endpoint, region, prefix, ..Bucket::default() };
    let mut options = BucketOptions {
        virtual_hosted: s3.virtual_hosted == Some(true),
        proxy: s3.proxy.trim().to_owned(),
        ..BucketOptions::default()
    };
    if let Some(name) = &s3.ca_secret {
        options.ca_certificates = key(name, "ca.crt")?;
    }
    match (&s3.credentials_secret, &s3.web_identity, s3.instance_metadata == Some(true)) {
        (Some(name), None, false) => {
            bucket.access_key = key(name, "AWS_ACCESS_KEY_ID")?;
            bucket.secret_key = key(name, "AWS_SECRET_ACCESS_KEY")?;
            options.session_token = key(name, "AWS_SESSION_TOKEN").unwrap_or_default();
        }
        (None, Some(identity), false) => {
            options.set_credentials(CredentialSource::WebIdentity);
            options.role_arn = identity.role_arn.trim().to_owned();
            options.sts_endpoint = identity.sts_endpoint.trim().to_owned();
        }
        (None, None, true) => options.set_credentials(CredentialSource::InstanceMetadata),
        _ => {
            let sources = "credentialsSecret, webIdentity and instanceMetadata";
            return Err(format!("s3 needs exactly one of {sources}"));
        }
    }
    Ok(Bucket { options: Some(options), ..bucket })
}

/// The file system ID as shown in the status.
pub fn id(found: &FileSystem) -> String {
    uuid::Uuid::from_slice(&found.id).map(|id| id.to_string()).unwrap_or_default()
}

/// The quota as shown in the status.
pub fn quota(file_system: &CurveFileSystem) -> String {
    file_system.spec.quota.as_ref().map_or_else(|| "unlimited".to_owned(), ToString::to_string)
}

/// Builds the mount defaults for the MDS. Fails if `cache.memory` is invalid.
pub fn mount_defaults(file_system: &CurveFileSystem) -> Result<MountDefaults, String> {
    let spec = &file_system.spec;
    let memory = Quantity::of_field(
        "cache.memory",
        spec.cache.as_ref().and_then(|cache| cache.memory.as_ref()),
    )?;
    Ok(MountDefaults { memory: memory.unwrap_or(0), options: spec.mount_options.clone() })
}

/// The status after one reconciliation.
pub fn summarize(
    file_system: &CurveFileSystem,
    old: &CurveFileSystemStatus,
    outcome: &Outcome,
    now: Timestamp,
) -> CurveFileSystemStatus {
    let generation = file_system.metadata.generation;
    let mut status = CurveFileSystemStatus { observed_generation: generation, ..old.clone() };
    let (phase, state) = match outcome {
        Outcome::NoCluster => {
            let message =
                format!("CurveCluster {} not found in this namespace", file_system.spec.cluster);
            (Phase::Pending, ConditionState::no("NoCluster", message))
        }
        Outcome::Unreachable(reason) => {
            let message = format!("the MDS is unreachable: {reason}");
            (Phase::Pending, ConditionState::no("MdsUnreachable", message))
        }
        // Still retried: a missing pool or missing metaservers may appear later.
        Outcome::Refused(reason) => (Phase::Failed, ConditionState::no("Refused", reason.clone())),
        Outcome::Deleted => {
            (Phase::Deleting, ConditionState::no("Deleted", "the file system is deleted"))
        }
        Outcome::Restoring(found) => {
            (status.id, status.data) = (id(found), FileStore::of(found).to_string());
            super::copies::restore_state(found)
        }
        Outcome::Created { found, refused_quota, refused_policy } => {
            let nodes: BTreeSet<&str> =
                found.mounts.iter().map(|mount| host_of(&mount.node)).collect();
            let free = match found.bucket {
                Some(_) if found.data_pool.is_empty() => String::new(),
                _ => quantity(found.capacity.saturating_sub(found.used)),
            };
            let message = format!("mounted on {} nodes", nodes.len());
            (status.free, status.mounts) = (free, Some(nodes.len() as u32));
            (status.id, status.data) = (id(found), FileStore::of(found).to_string());
            let quota_set = match refused_quota {
                Some(reason) => ConditionState::no("Refused", reason.clone()),
                None => {
                    let quota = quota(file_system);
                    status.quota = Some(quota.clone());
                    ConditionState::yes("Set", quota)
                }
            };
            set_condition(&mut status.conditions, "QuotaSet", quota_set, generation, now);
            super::policy::summarize(
                file_system,
                found,
                refused_policy.as_deref(),
                &mut status,
                now,
            );
            super::copies::summarize(found, generation, &mut status, now);
            match shortcoming(found, &status) {
                Some(state) => (Phase::Degraded, state),
                None => (Phase::Ready, ConditionState::yes("Serving", message)),
            }
        }
    };
    let deleting = file_system.metadata.deletion_timestamp.is_some();
    status.phase = if deleting { Phase::Deleting } else { phase };
    set_ready(&mut status.conditions, state, generation, now);
    status.conditions.sort_by_key(|condition| condition.type_ != "Ready");
    status
}

/// The worst way in which an existing file system falls short of its spec.
fn shortcoming(found: &FileSystem, status: &CurveFileSystemStatus) -> Option<ConditionState> {
    let stalled = found.mounts.iter().find_map(|mount| {
        let why = stalls::describe_file_system(found, mount.rates?.stall())?;
        Some(ConditionState::no("IoStalled", format!("on node {}, {why}", host_of(&mount.node))))
    });
    let unmet = |kind: &str, reason, what: &str| {
        let found = status.conditions.iter().find(|it| it.type_ == kind && it.status == "False")?;
        Some(ConditionState::no(reason, format!("{what}: {}", found.message)))
    };
    let problems = Some(found.problems.join("; ")).filter(|text| !text.is_empty());
    stalled
        .or(unmet("MetadataCopied", "MetadataNotCopied", "its metadata is not copied"))
        .or(problems.map(|text| ConditionState::no("Unhealthy", text)))
        .or(unmet("QuotaSet", "QuotaRefused", "the quota is not set"))
        .or(unmet("PolicySet", "PolicyRefused", "a setting is refused"))
}

#[cfg(test)]
mod tests {
    use curve_api::proto::{CopySchedule, CopyStatus, DataPolicy, IoRates, Session, Stall};
    use kube::CustomResourceExt;
    use serde_json::json;

    use super::*;
    use crate::crd::DeletionPolicy;
    use crate::testing::fixtures::at;

    fn status_after(outcome: Outcome) -> CurveFileSystemStatus {
        let file_system: CurveFileSystem = serde_json::from_value(json!({
            "apiVersion": "curve.io/v1alpha1", "kind": "CurveFileSystem",
            "metadata": {"name": "shared", "namespace": "curve"}, "spec": {"cluster": "demo"},
        }))
        .expect("the short form");
        assert_eq!(file_system.spec.deletion_policy, DeletionPolicy::Retain);
        summarize(&file_system, &CurveFileSystemStatus::default(), &outcome, at(0))
    }

    fn created(found: FileSystem) -> Outcome {
        Outcome::Created { found: found.into(), refused_quota: None, refused_policy: None }
    }

    #[test]
    fn a_file_system_serves_with_its_old_quota_if_the_new_one_is_refused() {
        let set = status_after(created(FileSystem::default()));
        assert_eq!((set.phase.as_str(), set.quota.as_deref()), ("Ready", Some("unlimited")));
        let why = "quota 8 MiB is below current usage".to_owned();
        let refused = Outcome::Created {
            found: Box::default(),
            refused_quota: Some(why.clone()),
            refused_policy: None,
        };
        let refused = status_after(refused);
        assert_eq!((refused.phase.as_str(), refused.quota), ("Degraded", None));
        let [ready, quota] = &refused.conditions[..] else { panic!("two") };
        assert_eq!((&*ready.status, &*ready.reason), ("False", "QuotaRefused"));
        assert_eq!((&*quota.type_, &*quota.status, &quota.message), ("QuotaSet", "False", &why));
    }

    #[test]
    fn a_file_system_that_does_only_part_of_its_work_is_degraded() {
        let copies = Some(CopySchedule::default_for(false));
        let copy_status = Some(CopyStatus { error: "no route".into(), ..Default::default() });
        let problems = vec!["file system shared has an overdue metadata copy".to_owned()];
        let with = |policy| FileSystem { policy: Some(policy), ..FileSystem::default() };
        let rates = Some(IoRates { stall: Stall::FileData.into(), ..IoRates::default() });
        let mounts = vec![Session { rates, ..Session::default() }];
        let none = DataPolicy::default;
        for (found, reason) in [
            (with(DataPolicy { copies, copy_status, ..none() }), "MetadataNotCopied"),
            (FileSystem { problems, ..FileSystem::default() }, "Unhealthy"),
            (with(DataPolicy { copies, ..none() }), "Serving"),
            (FileSystem { mounts, ..FileSystem::default() }, "IoStalled"),
        ] {
            let status = status_after(created(found));
            assert_eq!(status.conditions[0].reason, reason);
            assert_eq!(status.phase == Phase::Degraded, reason != "Serving");
        }
    }

    #[test]
    fn a_node_with_several_mounts_counts_once() {
        let mount = |node: &str| Session { node: node.into(), ..Session::default() };
        let mounts = vec![mount("node1"), mount("node1_snapshot.4e2b"), mount("node2")];
        let (capacity, used) = (10 << 30, 4 << 30);
        let found = FileSystem { mounts, capacity, used, ..Default::default() };
        let status = status_after(created(found));
        assert_eq!((status.phase.as_str(), status.free.as_str()), ("Ready", "6Gi"));
        assert_eq!(status.mounts, Some(2));
    }

    /// One Secret, named `keys`.
    fn secret(data: serde_json::Value) -> BTreeMap<String, Secret> {
        [("keys".into(), serde_json::from_value(json!({"data": data})).expect("a Secret"))].into()
    }

    #[test]
    fn a_bucket_has_one_source_of_credentials_and_trimmed_options() {
        // Each is "a" and a line feed.
        let secrets = secret(json!({
            "AWS_ACCESS_KEY_ID": "YQo=", "AWS_SECRET_ACCESS_KEY": "YQo=",
            "AWS_SESSION_TOKEN": "YQo=", "ca.crt": "YQo=",
        }));
        let options = |mut s3: serde_json::Value| {
            s3["bucket"] = "files".into();
            let s3 = serde_json::from_value(s3).expect("S3Data");
            bucket(&s3, &secrets).map(|bucket| bucket.options.unwrap_or_default())
        };
        let keys = options(json!({"credentialsSecret": "keys"}));
        assert_eq!(keys, Ok(BucketOptions { session_token: "a".into(), ..Default::default() }));
        let identity = options(json!({
            "virtualHosted": true, "caSecret": "keys", "proxy": "http://proxy ",
            "webIdentity": {"roleArn": " arn:a", "stsEndpoint": "https://sts\n"},
        }));
        let expected = BucketOptions {
            virtual_hosted: true,
            ca_certificates: "a".into(),
            proxy: "http://proxy".into(),
            credentials: CredentialSource::WebIdentity.into(),
            session_token: String::new(),
            role_arn: "arn:a".into(),
            sts_endpoint: "https://sts".into(),
        };
        assert_eq!(identity, Ok(expected));
        let metadata = options(json!({"instanceMetadata": true})).expect("chosen");
        assert_eq!(metadata.credentials(), CredentialSource::InstanceMetadata);
        assert!(options(json!({"instanceMetadata": false})).is_err());
        let missing = options(json!({"webIdentity": {}, "caSecret": "ca"}));
        assert_eq!(missing, Err("Secret ca not found in this namespace".into()));
    }

    #[test]
    fn a_bucket_can_change_its_credentials_but_not_its_location() {
        let crd = serde_json::to_value(CurveFileSystem::crd()).expect("JSON");
        let spec = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        // Without the size fields and their rules, which kube-cel cannot evaluate.
        let rules = spec["x-kubernetes-validations"].as_array().expect("rules").iter();
        let rules: Vec<_> = rules.filter(|rule| rule.to_string().contains("oldSelf")).collect();
        let properties = json!({"data": spec["properties"]["data"]});
        let schema =
            &json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules});
        let object = |s3: &serde_json::Value| json!({"cluster": "demo", "data": {"s3": s3}});
        let old = json!({"bucket": "files", "credentialsSecret": "keys"});
        let cases = [
            (json!({"webIdentity": {}, "credentialsSecret": null, "proxy": "http://a"}), ""),
            (json!({"instanceMetadata": false, "virtualHosted": true, "caSecret": "ca"}), ""),
            (json!({"instanceMetadata": true}), "exactly one"),
            (json!({"credentialsSecret": null}), "exactly one"),
            (json!({"bucket": "other"}), "immutable"),
            (json!({"endpoint": "https://a"}), "immutable"),
            (json!({"region": "a"}), "immutable"),
            (json!({"prefix": "a"}), "immutable"),
        ];
        for (patch, words) in cases {
            let mut new = old.as_object().expect("an object").clone();
            new.extend(patch.as_object().expect("an object").clone());
            new.retain(|_, value| !value.is_null());
            let (new, old) = (object(&new.into()), object(&old));
            let errors = kube_cel::Validator::new().validate(schema, &new, Some(&old));
            let errors = errors.err().map(|errors| format!("{errors:?}")).unwrap_or_default();
            assert!(errors.contains(words) && errors.is_empty() == words.is_empty(), "{errors}");
        }
    }

    #[test]
    fn a_bucket_needs_both_keys() {
        let s3: S3Data = serde_json::from_value(json!({
            "bucket": "files", "endpoint": "https://s3.example", "credentialsSecret": "keys",
        }))
        .expect("the short form");
        // "id", "key" and a line feed.
        let both = json!({"AWS_ACCESS_KEY_ID": "aWQ=", "AWS_SECRET_ACCESS_KEY": "a2V5Cg=="});
        let made = bucket(&s3, &secret(both)).expect("both are there");
        assert_eq!((made.access_key.as_str(), made.secret_key.as_str()), ("id", "key"));
        let refused = bucket(&s3, &secret(json!({"AWS_ACCESS_KEY_ID": "aWQ="})));
        assert_eq!(refused, Err("Secret keys has no AWS_SECRET_ACCESS_KEY".to_owned()));
        let found = FileSystem { bucket: Some(made), capacity: 1 << 50, ..Default::default() };
        let status = status_after(created(found));
        assert_eq!(
            (status.data.as_str(), status.free.as_str()),
            ("s3://files/ at https://s3.example", "")
        );
    }

    #[test]
    fn the_reason_for_a_failed_creation_is_reported() {
        let refused = status_after(Outcome::Refused("the cluster has no metaservers".into()));
        assert_eq!(refused.phase.as_str(), "Failed");
        assert_eq!(refused.conditions[0].message, "the cluster has no metaservers");
        assert_eq!(status_after(Outcome::NoCluster).conditions[0].reason, "NoCluster");
        assert_eq!(status_after(Outcome::Unreachable("timeout".into())).phase.as_str(), "Pending");
    }
}
