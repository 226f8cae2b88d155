//! The members of the MDS group itself.

use std::collections::BTreeMap;

use curve_types::DeviceId;

use super::refusal::{Applied, Reason, Refusal, device_id, done};
use crate::log;

/// The Raft node id of each MDS, by process name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members(BTreeMap<String, DeviceId>);

read_access!(Members, 0: BTreeMap<String, DeviceId>);

impl Members {
    /// Records a member's node id. An unknown name is refused unless the group may grow.
    pub(super) fn set(&mut self, member: log::MdsMember, may_grow: bool) -> Applied {
        let device = device_id(&member.device_id)?;
        if !may_grow && !self.0.contains_key(&member.name) {
            let name = &member.name;
            let known = Vec::from_iter(self.0.keys().map(String::as_str)).join(", ");
            let message = format!("name is {name:?}: expected an MDS of this cluster: {known}");
            return Err(Refusal::new(Reason::NotFound, message));
        }
        self.0.insert(member.name, device);
        done()
    }
}
