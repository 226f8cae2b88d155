//! Expires snapshot freezes. A snapshot freezes its volume briefly; if the MDS fails meanwhile, the
//! volume must not stay frozen.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_raft::RaftHost;
use curve_types::{CopysetId, VolumeId};
use curve_wire::chunk::Command;
use curve_wire::with_causes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument;

use crate::service::Replicas;

/// A freeze never expires sooner than this, even across leader changes. The MDS counts on a freeze
/// to last for half of this time.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A thaw that has not committed by then is retried.
const THAW_TIMEOUT: Duration = Duration::from_secs(3);

/// Copyset, frozen volume and snapshot.
type Freeze = (CopysetId, VolumeId, VolumeId);

/// When this process first saw each freeze during its current, uninterrupted leadership.
#[derive(Default)]
struct Freezes {
    since: BTreeMap<Freeze, Instant>,
}

impl Freezes {
    /// Records the freezes in the copysets that this process leads, and returns the expired ones.
    fn on_poll(&mut self, now: Instant, led: Vec<Freeze>) -> Vec<Freeze> {
        let since = |freeze: Freeze| (freeze, self.since.get(&freeze).copied().unwrap_or(now));
        self.since = led.into_iter().map(since).collect();
        let expired = self.since.iter().filter(|(_, since)| now - **since >= FREEZE_TIMEOUT);
        expired.map(|(freeze, _)| *freeze).collect()
    }
}

/// Thaws expired freezes until dropped.
pub(crate) async fn expire(host: RaftHost, replicas: Replicas) {
    let mut freezes = Freezes::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let led = led(&host, &replicas);
        // Thaw concurrently: a copyset that cannot commit must not delay the others.
        let mut thaws = JoinSet::new();
        for (copyset, volume, snapshot) in freezes.on_poll(Instant::now(), led) {
            let span = tracing::warn_span!("thaw", %copyset, %volume, %snapshot);
            tracing::warn!(parent: &span, "snapshot freeze expired; thawing the volume");
            let Some(group) = host.group(copyset) else { continue };
            let (header, payload) = Command::Thaw { volume, snapshot }.encode();
            let thaw = async move {
                if let Err(error) = group.propose(header, payload).await {
                    tracing::warn!(error = with_causes(&error), "failed to thaw the volume");
                }
            };
            thaws.spawn(thaw.instrument(span));
        }
        let all = async { while thaws.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(THAW_TIMEOUT, all).await;
    }
}

fn led(host: &RaftHost, replicas: &Replicas) -> Vec<Freeze> {
    let mut led = Vec::new();
    for copyset in replicas.ids() {
        let leads = host.group(copyset).is_some_and(|group| group.is_leader());
        let Some(replica) = replicas.get(copyset).filter(|_| leads) else { continue };
        let state = replica.state.read();
        led.extend(state.frozen().map(|(volume, snapshot)| (copyset, volume, snapshot)));
    }
    led
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_expires_after_the_timeout_under_one_leader() {
        let freeze = |n: u8| (CopysetId(1), VolumeId::from_bytes([n; 16]), VolumeId::default());
        let (mut freezes, start) = (Freezes::default(), Instant::now());
        let mut at = |secs: u64, led: &[Freeze]| {
            freezes.on_poll(start + Duration::from_secs(secs), led.to_vec())
        };
        assert!(at(0, &[freeze(1)]).is_empty());
        assert!(at(9, &[freeze(1), freeze(2)]).is_empty());
        assert_eq!(at(10, &[freeze(1), freeze(2)]), [freeze(1)]);
        // Losing leadership, even briefly, restarts the timer.
        assert!(at(18, &[]).is_empty());
        assert!(at(20, &[freeze(2)]).is_empty());
        assert_eq!(at(30, &[freeze(2)]), [freeze(2)]);
    }
}
