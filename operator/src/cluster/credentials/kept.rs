//! The copy of a cluster's keys in the operator's namespace. It follows the cluster's Secrets, but
//! never forgets a key, because a Secret may have been overwritten by mistake. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_wire::pki::{CERT_FILE, KEY_FILE, MASTER_KEY_FILE};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::{CLUSTER_KEY, Credentials, OWNER_UID};
use crate::cluster::observe::dereference::Observed;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::authority::Authorities;

/// The contents of the copy, for the CurveCluster with this UID. An entry `replaced.NAME` has the
/// earlier values of `NAME` that no rotation has superseded, the latest first.
pub fn kept_keys_data(
    credentials: &Credentials,
    observed: &Observed,
    uid: &str,
) -> BTreeMap<String, ByteString> {
    let mut data = credentials.authority_data.clone();
    data.insert(CLUSTER_KEY.into(), bytes(&credentials.cluster_key));
    data.extend(master_keys(observed).map(|keys| (MASTER_KEY_FILE.into(), bytes(&keys))));
    data.insert(OWNER_UID.into(), bytes(uid));
    let Some(kept) = &observed.kept_keys else { return data };
    let is_other_ca = !has_authority(kept, &credentials.authority);
    let is_other_key =
        text(kept, CLUSTER_KEY).is_some_and(|old| !credentials.cluster_key.contains(old.trim()));
    for (name, is_replaced) in
        [(CERT_FILE, is_other_ca), (KEY_FILE, is_other_ca), (CLUSTER_KEY, is_other_key)]
    {
        let entry = format!("replaced.{name}");
        let mut all = text(kept, &entry).unwrap_or_default();
        if let Some(old) = text(kept, name).filter(|old| is_replaced && !all.contains(old.trim())) {
            all = format!("{}\n{all}", old.trim());
        }
        data.extend((!all.is_empty()).then(|| (entry, bytes(&all))));
    }
    data
}

/// Whether the copy has this CA, or another step of its rotation.
pub fn has_authority(kept: &Secret, origin: &str) -> bool {
    Authorities::read(kept).is_ok_and(|authority| authority.origin == origin)
}

/// A key file with the keys of the user's Secret, followed by the others in the copy. Other lines
/// are left out, because one would make the MDS refuse the whole file.
pub fn master_keys(observed: &Observed) -> Option<String> {
    // The MDS refuses UTF-16, but a key in such a file may be the only copy.
    let own = observed.master_key.as_ref().map(|file| encoding_rs::UTF_8.decode(&file.0).0);
    let kept = observed.kept_keys.as_ref().and_then(|secret| text(secret, MASTER_KEY_FILE));
    let files = [own.as_deref(), kept.as_deref()].into_iter().flatten();
    let lines = files.flat_map(str::lines);
    let mut seen = BTreeSet::new();
    let keys = lines.filter_map(key_in).filter(|key| seen.insert(*key));
    Some(String::from_iter(keys.flat_map(|key| [key, "\n"]))).filter(|keys| !keys.is_empty())
}

/// The 32 bytes in hexadecimal or base64 that a line has before its comment.
fn key_in(line: &str) -> Option<&str> {
    let key = line.split('#').next()?.trim();
    let base64 = key.trim_end_matches('=');
    let is_base64 = |digit: u8| digit.is_ascii_alphanumeric() || b"+/-_".contains(&digit);
    let is_key = key.len() == 64 && key.bytes().all(|digit| digit.is_ascii_hexdigit())
        || base64.len() == 43 && base64.bytes().all(is_base64);
    is_key.then_some(key)
}
