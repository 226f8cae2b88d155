//! Computes the MDS request and the status of a CurveImport. Pure.

use std::collections::BTreeMap;

use curve_api::policy::{IMPORT_OWNER_DEFAULT, parse_mode, parse_refresh};
use curve_api::proto::{Bucket, CredentialSource, FileSystem, Import, ImportOwner};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::json;

use crate::context::readiness::{Readiness, Reason};
use crate::crd::{ANNOTATION_REFRESH, CurveFileSystem, CurveImport, CurveImportStatus};
use crate::kubernetes::object::short_hash;
use crate::protection::backup::{BackupError, job};

/// Has the directories of all imports that do not choose their own.
const DEFAULT_PARENT: &str = "/imports";

pub fn path(import: &CurveImport) -> String {
    let default = || {
        format!("{DEFAULT_PARENT}/{}/{}", import.namespace().unwrap_or_default(), import.name_any())
    };
    import.spec.path.as_deref().map_or_else(default, Import::normal_path)
}

/// A name without a namespace is that of the import's own namespace, or else must be unique.
pub fn choose_file_system<'a>(
    import: &CurveImport,
    all: &'a [CurveFileSystem],
) -> Result<&'a CurveFileSystem, BackupError> {
    let wanted = &import.spec.file_system;
    let full =
        |it: &CurveFileSystem| format!("{}/{}", it.namespace().unwrap_or_default(), it.name_any());
    let found =
        Vec::from_iter(all.iter().filter(|it| full(it) == *wanted || it.name_any() == *wanted));
    match (found.iter().find(|it| it.namespace() == import.namespace()), &found[..]) {
        (Some(only), _) | (None, [only]) => Ok(only),
        (None, []) => Err(BackupError::NoFileSystem(wanted.clone())),
        (None, _) => Err(BackupError::InvalidSpec(format!(
            "spec.fileSystem is {wanted:?}, which several namespaces have: expected NAMESPACE/NAME"
        ))),
    }
}

/// Two resources must not control one import. `is_at_home`: it is in the file system's namespace.
pub fn check_path(
    import: &CurveImport,
    is_at_home: bool,
    siblings: &[CurveImport],
) -> Result<(), BackupError> {
    let Some(text) = &import.spec.path else { return Ok(()) };
    let refuse =
        |why: String| Err(BackupError::InvalidField { field: "path", text: text.clone(), why });
    if !is_at_home {
        return refuse(
            "only an import in the namespace of its CurveFileSystem may set it".to_owned(),
        );
    }
    if std::path::Path::new(&path(import)).starts_with(DEFAULT_PARENT) {
        return refuse(format!("expected a path outside of {DEFAULT_PARENT}"));
    }
    let name = |it: &CurveImport| it.spec.file_system.rsplit('/').next().map(str::to_owned);
    let age = |it: &CurveImport| {
        (
            it.status.as_ref().is_none_or(|status| status.path.is_empty()),
            it.creation_timestamp(),
            it.name_any(),
        )
    };
    let is_first = |it: &&CurveImport| {
        (name(it), path(it)) == (name(import), path(import))
            && it.uid() != import.uid()
            && age(it) < age(import)
    };
    siblings
        .iter()
        .find(is_first)
        .map_or(Ok(()), |first| refuse(format!("CurveImport {} has it", first.name_any())))
}

/// The import at the resource's path, unless that is of another bucket.
pub fn own_import<'a>(import: &CurveImport, file_system: &'a FileSystem) -> Option<&'a Import> {
    let location = job::bucket(&import.spec.s3.or_public(), &BTreeMap::new()).location();
    let found = file_system.policy.as_ref()?.import_at(&path(import))?;
    found.bucket.as_ref().is_some_and(|it| it.location() == location).then_some(found)
}

fn refresh_annotation(import: &CurveImport) -> String {
    import.annotations().get(ANNOTATION_REFRESH).cloned().unwrap_or_default()
}

/// Changes with all that needs a pass. New keys must not publish new data.
pub fn revision(import: &CurveImport) -> u64 {
    let spec = &import.spec;
    let all = json!([
        import.uid(),
        refresh_annotation(import),
        spec.uid,
        spec.gid,
        spec.file_mode,
        spec.dir_mode
    ]);
    u64::from_str_radix(&short_hash(&all.to_string()), 16).unwrap_or_default()
}

/// The error names the field.
pub fn request(import: &CurveImport, mut bucket: Bucket) -> Result<Import, String> {
    let spec = &import.spec;
    if spec.s3.credentials_secret.is_none() {
        bucket.options.get_or_insert_default().set_credentials(CredentialSource::Anonymous);
    }
    curve_bucket::trim_access(&mut bucket);
    let mode = |field, text: &Option<String>, default| {
        text.as_ref().map_or(Ok(default), |it| parse_mode(field, it))
    };
    let owner = ImportOwner {
        uid: spec.uid,
        gid: spec.gid,
        file_mode: mode("spec.fileMode", &spec.file_mode, IMPORT_OWNER_DEFAULT.file_mode)?,
        directory_mode: mode("spec.dirMode", &spec.dir_mode, IMPORT_OWNER_DEFAULT.directory_mode)?,
    };
    let wanted = Import {
        path: spec.path.clone().unwrap_or_else(|| path(import)),
        bucket: Some(bucket),
        owner: Some(owner),
        refresh_secs: spec
            .refresh
            .as_ref()
            .map_or(Ok(0), |it| parse_refresh("spec.refresh", it))?,
        keep: spec.keep,
        revision: revision(import),
        ..Import::default()
    };
    wanted.validate().map(|()| wanted)
}

/// New claims wait for a pass that was requested, unless it has failed.
pub fn snapshot_for_claims(own: &Import) -> Option<&str> {
    let is_settled = own.requested_pass().is_some() || own.error().is_some();
    Some(&*own.status.as_ref()?.snapshot).filter(|name| is_settled && !name.is_empty())
}

/// `own` has the resource's last request.
pub fn describe(import: &CurveImport, own: &Import, status: &mut CurveImportStatus) -> Readiness {
    let found = own.status.clone().unwrap_or_default();
    let ended =
        found.last.as_ref().map(|last| Timestamp::from_second(last.ended_unix_ms as i64 / 1000));
    status.last_pass_time = ended.and_then(Result::ok).map(Time);
    status.progress =
        found.running.as_ref().or(found.last.as_ref()).map(ToString::to_string).unwrap_or_default();
    status.skipped_keys = found.last.map(|last| last.first_skipped).unwrap_or_default();
    status.snapshot = found.snapshot;
    match (own.error(), own.requested_pass()) {
        (Some(error), _) if status.snapshot.is_empty() => {
            Readiness::not_ready(Reason::JobFailed, error.to_owned())
        }
        (Some(error), _) => Readiness::not_ready(Reason::RefreshFailed, error.to_owned()),
        (None, None) => Readiness::of_error(&BackupError::Importing),
        (None, Some(last)) => {
            status.last_refresh = refresh_annotation(import);
            let skipped = match last.skipped {
                0 => String::new(),
                count => format!("; {count} objects are skipped, see status.skippedKeys"),
            };
            Readiness::ready(
                "Imported",
                format!("snapshot {} has {} files{skipped}", status.snapshot, last.files),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use curve_api::proto::{ImportPass, ImportStatus};

    use super::*;
    use crate::crd::Phase;
    use crate::testing::fixtures::resource;

    fn import(namespace: &str, name: &str, path: Option<&str>) -> CurveImport {
        let spec = json!({"fileSystem": "data", "path": path, "s3": {"bucket": "raw"}});
        let mut import: CurveImport = resource(name, spec);
        (import.metadata.namespace, import.metadata.uid) =
            (Some(namespace.into()), Some(name.into()));
        import
    }

    #[test]
    fn only_the_owner_and_the_annotation_request_a_pass() {
        let mut import = import("vision", "images", None);
        let first = request(&import, Bucket::default()).expect("valid");
        assert_eq!(first.path, "/imports/vision/images");
        assert!(
            first
                .bucket
                .and_then(|it| it.options)
                .is_some_and(|it| it.credentials() == CredentialSource::Anonymous)
        );
        let revision = |import: &_| request(import, Bucket::default()).expect("valid").revision;
        (import.spec.keep, import.spec.s3.credentials_secret) = (9, Some("keys".into()));
        assert_eq!(revision(&import), first.revision);
        import.annotations_mut().insert(ANNOTATION_REFRESH.into(), "1".into());
        assert_ne!(revision(&import), first.revision);
    }

    #[test]
    fn only_an_administrator_chooses_a_path_and_only_one_that_no_other_import_has() {
        let [first, second] = ["a", "b"].map(|name| import("curve", name, Some("/images/")));
        let both = [first.clone(), second.clone()];
        assert!(check_path(&first, true, &both).is_ok());
        assert!(check_path(&second, true, &both).is_err());
        assert!(check_path(&first, false, &[]).is_err());
        assert!(
            check_path(&import("curve", "a", Some("/imports/vision/images")), true, &[]).is_err()
        );
    }

    #[test]
    fn a_file_system_in_another_namespace_needs_a_unique_name() {
        let all = ["one", "two"].map(|namespace| {
            let mut file_system: CurveFileSystem = resource("data", json!({"cluster": "demo"}));
            file_system.metadata.namespace = Some(namespace.into());
            file_system
        });
        let chosen = |namespace, all| {
            choose_file_system(&import(namespace, "a", None), all).ok()?.namespace()
        };
        assert_eq!(chosen("two", &all).as_deref(), Some("two"));
        assert_eq!(chosen("vision", &all[..1]).as_deref(), Some("one"));
        assert_eq!(chosen("vision", &all), None);
    }

    #[test]
    fn claims_wait_for_a_requested_pass_unless_it_has_failed() {
        for (request, snapshot, error, phase, for_claims) in [
            (1, "s", "", Phase::Ready, Some("s")),
            (2, "s", "", Phase::Pending, None),
            (2, "s", "denied", Phase::Degraded, Some("s")),
            (2, "", "denied", Phase::Failed, None),
        ] {
            let (last, snapshot, error) = (
                Some(ImportPass { request: 1, ..Default::default() }),
                snapshot.into(),
                error.into(),
            );
            let status = Some(ImportStatus {
                last,
                snapshot,
                error,
                failed_request: request,
                ..Default::default()
            });
            let own = Import { request, status, ..Import::default() };
            assert_eq!(
                describe(&import("a", "b", None), &own, &mut Default::default()).phase,
                phase
            );
            assert_eq!(snapshot_for_claims(&own), for_claims);
        }
    }
}
