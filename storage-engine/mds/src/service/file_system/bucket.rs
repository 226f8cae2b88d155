//! Decides what is stored about a file system's bucket, and which clients may use it. Pure.

use curve_bucket::{Layout, trim_access, trim_location};
use curve_wire::feature_level::Feature;
use curve_wire::proto::{Bucket, BucketOptions, Build, ChangeKeysRequest};
use tonic::Status;

pub fn level_needed(bucket: &Bucket) -> u32 {
    if !bucket.origin.is_empty() {
        return Feature::MetadataCopies.level();
    }
    let is_original = bucket.layout == Layout::Flat as u32 && bucket.options.is_none();
    if is_original { 0 } else { Feature::BucketOptions.level() }
}

/// A new file system gets the newest layout that both the cluster and its creator support.
pub fn plan_new(mut bucket: Bucket, level: u32) -> Result<Bucket, Status> {
    bucket.origin.clear();
    trim_location(&mut bucket);
    trim_access(&mut bucket);
    let newest =
        if Feature::BucketOptions.is_enabled_at(level) { Layout::Spread } else { Layout::Flat };
    bucket.layout = bucket.layout.min(newest as u32);
    require_level(bucket, level)
}

pub fn plan_change(old: Bucket, change: ChangeKeysRequest, level: u32) -> Result<Bucket, Status> {
    let ChangeKeysRequest { access_key, secret_key, options, .. } = change;
    let BucketOptions { virtual_hosted, ca_certificates, proxy, .. } =
        old.options.clone().unwrap_or_default();
    let kept = BucketOptions { virtual_hosted, ca_certificates, proxy, ..Default::default() };
    let mut bucket = Bucket { access_key, secret_key, options: options.or(Some(kept)), ..old };
    trim_access(&mut bucket);
    require_level(bucket, level)
}

fn require_level(bucket: Bucket, level: u32) -> Result<Bucket, Status> {
    let needed = level_needed(&bucket);
    if needed <= level {
        return Ok(bucket);
    }
    Err(Status::failed_precondition(format!(
        "these bucket options need feature level {needed}, but the cluster is at level {level}: \
         see `curve feature-level show`"
    )))
}

/// Refuses a client that would misuse the bucket. `client` names it in the message.
pub fn admit(bucket: &Bucket, client: &str, build: &Build) -> Result<(), Status> {
    let needed = level_needed(bucket);
    if needed <= build.feature_level {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the file system's bucket needs feature level {needed}, but {client} runs version {}: \
         upgrade Curve there",
        build.version
    )))
}

/// Removes the secrets, and the certificates, which would make a page of a listing too large.
pub fn redact(bucket: &mut Bucket) {
    (bucket.access_key, bucket.secret_key) = Default::default();
    if let Some(options) = &mut bucket.options {
        (options.session_token, options.proxy, options.ca_certificates) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(layout: u32, options: BucketOptions) -> Bucket {
        let (name, secret_key) = ("files ".into(), "secret\n".into());
        Bucket { name, secret_key, layout, options: Some(options), ..Bucket::default() }
    }

    fn temporary() -> BucketOptions {
        BucketOptions { virtual_hosted: true, session_token: "token".into(), ..Default::default() }
    }

    #[test]
    fn a_new_file_system_is_spread_if_the_cluster_and_its_creator_support_that() {
        for (level, supported, layout) in [(0, 0, 0), (0, 1, 0), (1, 0, 0), (1, 1, 1), (1, 2, 1)] {
            let planned = plan_new(requested(supported, BucketOptions::default()), level);
            let (name, secret_key) = ("files".into(), "secret".into());
            let expected = Bucket { name, secret_key, layout, ..Bucket::default() };
            assert_eq!(planned.expect("planned"), expected);
        }
    }

    #[test]
    fn options_are_refused_at_level_0() {
        let change = ChangeKeysRequest { options: Some(temporary()), ..Default::default() };
        for level in [0, 1] {
            let changed = plan_change(Bucket::default(), change.clone(), level);
            assert_eq!(changed.is_ok(), level == 1);
            assert_eq!(plan_new(requested(0, temporary()), level).is_ok(), level == 1);
        }
        let keys_only = plan_change(Bucket::default(), ChangeKeysRequest::default(), 0);
        assert_eq!(keys_only.expect("as in the first release").options, None);
    }

    #[test]
    fn new_keys_drop_the_session_token_and_keep_the_location() {
        let change = ChangeKeysRequest { secret_key: "new\n".into(), ..Default::default() };
        let changed = plan_change(requested(1, temporary()), change, 1).expect("changed");
        let options = BucketOptions { virtual_hosted: true, ..Default::default() };
        assert_eq!(changed, Bucket { secret_key: "new".into(), ..requested(1, options) });
    }
}
