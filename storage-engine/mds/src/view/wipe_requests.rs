//! The servers that cannot start until their corrupt or reverted disk is wiped. Pure.

use std::time::Duration;

use super::{ClusterView, Moment};

/// How long a refusal is reported. Servers retry about every 10 s.
const REFUSAL_TTL: Duration = Duration::from_secs(30);

/// A device's last request to be wiped, which was refused.
#[derive(Clone, Debug)]
pub struct RefusedWipe {
    pub at: Moment,
    pub is_reverted: bool,
    pub reason: String,
}

/// One health message for each server that is still waiting.
pub fn messages(view: ClusterView<'_>) -> impl Iterator<Item = String> {
    view.soft_state.refused_wipes.iter().filter_map(move |(id, refused)| {
        let device = view.state.devices.get(id).filter(|device| !device.superseded)?;
        let is_waiting = view.now.saturating_sub(refused.at) <= REFUSAL_TTL && !view.is_up(*id);
        let damage = match refused.is_reverted {
            true => "was reverted to an older copy",
            false => "is corrupt",
        };
        let (component, name, reason) = (device.component(), &device.name, &refused.reason);
        is_waiting.then(|| {
            format!("the disk of {component} {name} {damage}, and cannot be wiped yet: {reason}")
        })
    })
}
