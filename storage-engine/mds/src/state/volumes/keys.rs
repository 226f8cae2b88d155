//! Replaces the wrapping of data keys and S3 keys after a rotation. The keys themselves stay.

use std::collections::BTreeMap;

use super::{Volume, Volumes};
use crate::log;
use crate::state::refusal::{Applied, done, volume_id};

impl Volumes {
    pub(in crate::state) fn rewrap_keys(&mut self, rewrap: log::RewrapKeys) -> Applied {
        let by_id = BTreeMap::from_iter(rewrap.keys.iter().map(|key| (&key.id, key)));
        for volume in self.by_id.values_mut() {
            let Some(key) = &mut volume.key else { continue };
            let Some(new) = by_id.get(&key.id) else { continue };
            (**key).clone_from(new);
            // The header of the next metadata copy takes the new wrapping to the bucket.
            let policy = volume.file_system_mut().and_then(|it| it.policy.as_mut());
            if let Some(policy) = policy.filter(|it| it.active_copies().is_some()) {
                policy.copy_request += 1;
            }
        }
        done()
    }

    /// Also for a deleted file system, whose objects are still being removed.
    pub(in crate::state) fn reseal_bucket(&mut self, reseal: log::ResealBucket) -> Applied {
        let volume = self.by_id.get_mut(&volume_id(&reseal.volume_id)?);
        let stored = volume.and_then(Volume::file_system_mut).and_then(|it| it.bucket.as_mut());
        if let Some((stored, new)) = stored.zip(reseal.bucket)
            && stored.sha256() == reseal.old_sha256
        {
            *stored = new;
        }
        done()
    }
}
