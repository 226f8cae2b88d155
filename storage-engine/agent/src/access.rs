//! Asks the MDS whether a pod's namespace may use a volume. While the MDS is down, its last answer
//! stands, so that pods can still start on a staged volume.

use std::collections::VecDeque;
use std::time::Duration;

use curve_api::proto::CheckAccessRequest;
use curve_client::{MdsClient, MdsError, MdsErrorKind};
use parking_lot::Mutex;

const REMEMBERED_MAX: usize = 4096;
const RECHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The granted requests, newest first.
#[derive(Default)]
pub struct AccessChecks(Mutex<VecDeque<CheckAccessRequest>>);

impl AccessChecks {
    pub async fn check(
        &self,
        mds: &MdsClient,
        request: CheckAccessRequest,
    ) -> Result<(), MdsError> {
        let was_granted = self.0.lock().contains(&request);
        let mds = if was_granted { mds.with_deadline(RECHECK_TIMEOUT) } else { mds.clone() };
        let answer = match mds.check_namespace(request.check.clone().unwrap_or_default()).await {
            Err(error) if was_granted && error.kind == MdsErrorKind::Unavailable => return Ok(()),
            answer => answer,
        };
        let mut granted = self.0.lock();
        granted.retain(|other| *other != request);
        granted.truncate(REMEMBERED_MAX - 1);
        answer.map(|()| granted.push_front(request))
    }
}
