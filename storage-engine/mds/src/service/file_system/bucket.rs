//! Decides what is stored about a file system's bucket. Pure.

use curve_api::proto::{Bucket, BucketOptions, ChangeKeysRequest};
use curve_bucket::{Layout, trim_access, trim_location};

/// A new file system gets the newest layout that both the MDS and its creator support.
pub fn plan_new(mut bucket: Bucket) -> Bucket {
    bucket.origin.clear();
    trim_location(&mut bucket);
    trim_access(&mut bucket);
    bucket.layout = bucket.layout.min(Layout::Spread as u32);
    bucket
}

pub fn plan_change(old: Bucket, change: ChangeKeysRequest) -> Bucket {
    let ChangeKeysRequest { access_key, secret_key, options, .. } = change;
    let BucketOptions { virtual_hosted, ca_certificates, proxy, .. } =
        old.options.clone().unwrap_or_default();
    let kept = BucketOptions { virtual_hosted, ca_certificates, proxy, ..Default::default() };
    let mut bucket = Bucket { access_key, secret_key, options: options.or(Some(kept)), ..old };
    trim_access(&mut bucket);
    bucket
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
    fn a_new_file_system_is_spread_if_its_creator_supports_that() {
        for (supported, layout) in [(0, 0), (1, 1), (2, 1)] {
            let planned = plan_new(requested(supported, BucketOptions::default()));
            let (name, secret_key) = ("files".into(), "secret".into());
            let expected = Bucket { name, secret_key, layout, ..Bucket::default() };
            assert_eq!(planned, expected);
        }
    }

    #[test]
    fn new_keys_drop_the_session_token_and_keep_the_location() {
        let change = ChangeKeysRequest { secret_key: "new\n".into(), ..Default::default() };
        let changed = plan_change(requested(1, temporary()), change);
        let options = BucketOptions { virtual_hosted: true, ..Default::default() };
        assert_eq!(changed, Bucket { secret_key: "new".into(), ..requested(1, options) });
    }
}
