//! Commands for the forced recovery of copysets that have permanently lost their quorum.

use std::collections::BTreeSet;

use curve_types::{DeviceId, Epoch};

use super::apply::{Applied, device_id, done, malformed};
use super::{Reason, Refusal, State};
use crate::log::{self, ids_from_wire};

impl State {
    /// Discards every replica except the survivor's.
    ///
    /// The survivor may lack committed fences and revocations. So every volume of the pool is
    /// fenced again, and a volume with revoked sessions gets a new epoch, which ends all of its
    /// sessions.
    pub(super) fn recover_copyset(&mut self, recover: log::RecoverCopyset) -> Applied {
        let survivor = device_id(&recover.survivor)?;
        let copyset = self.copyset_mut(recover.copyset)?;
        if !copyset.active || copyset.void.contains(&survivor) {
            let id = recover.copyset;
            let message =
                format!("copyset {id} is not formed, or its replica on {survivor} was discarded");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let joining = copyset.joining.take().map(|joining| joining.add);
        let members = copyset.voters.drain(..).chain(joining);
        copyset.void.extend(members.filter(|member| *member != survivor));
        copyset.voters = vec![survivor];
        copyset.recovering = Some(recover.config_index);
        // The survivor may not have seen later configurations.
        copyset.config_index = recover.config_index;
        copyset.first_members = false;
        let pool = copyset.pool;
        for volume in self.volumes.values_mut().filter(|volume| volume.pool == pool) {
            if volume.revoked > 0 {
                volume.raise_epoch();
            }
            volume.fenced_epoch = Epoch(0);
        }
        done()
    }

    /// Sets the replicas that are to join the survivor.
    pub(super) fn refill_copyset(&mut self, refill: log::RecreateCopyset) -> Applied {
        let voters: Vec<DeviceId> =
            ids_from_wire(&refill.voters).ok_or_else(|| malformed("voters"))?;
        let id = refill.copyset;
        let copyset = self.copyset_mut(id)?.clone();
        let pool = &self.pools[&copyset.pool];
        let known = voters.iter().filter_map(|voter| self.devices.get(voter));
        let domains: BTreeSet<_> = known.map(|device| device.domain(pool.failure_domain)).collect();
        let fits = copyset.recovering.is_some()
            && copyset.splitting.is_none()
            && voters.first() == copyset.voters.first()
            && domains.len() == voters.len()
            && voters.len() <= pool.replicas as usize
            && !voters.iter().any(|voter| copyset.void.contains(voter));
        if !fits {
            let message = format!("copyset {id} cannot be rebuilt on these devices");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.copyset_mut(id)?.voters = voters;
        done()
    }

    /// Records that these devices have dropped their discarded replica or left the cluster.
    pub(super) fn settle_void(&mut self, settle: log::SettleVoid) -> Applied {
        let devices: Vec<DeviceId> =
            ids_from_wire(&settle.devices).ok_or_else(|| malformed("devices"))?;
        let copyset = self.copyset_mut(settle.copyset)?;
        copyset.void.retain(|device| !devices.contains(device));
        done()
    }
}
