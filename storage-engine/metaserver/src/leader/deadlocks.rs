//! Deadlock detection for `fcntl` locks. Waiting mounts keep reporting which owner blocks them to
//! the leader of the root's partition, which holds the wait-for graph in memory.

use std::collections::HashMap;
use std::time::Duration;

use curve_api::proto::LockWait;
use tokio::time::Instant;

/// A cycle counts only if all its waits are reported again this long after it closed. An edge
/// outlives its wait, so the waits might otherwise never have overlapped.
const CONFIRMED_AFTER: Duration = Duration::from_millis(500);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(1);

/// By the waiter's session and lock owner.
#[derive(Default)]
pub struct WaitGraph(HashMap<(u64, u64), Edge>);

struct Edge {
    wait: LockWait,
    since: Instant,
    reported_at: Instant,
}

impl WaitGraph {
    /// Returns whether this wait must fail, because it was the last to join a cycle.
    pub fn on_wait(&mut self, now: Instant, session: u64, wait: LockWait) -> bool {
        self.0.retain(|_, edge| now < edge.reported_at + FORGOTTEN_AFTER);
        let waiter = (session, wait.owner);
        let since =
            self.0.get(&waiter).filter(|edge| edge.wait == wait).map_or(now, |edge| edge.since);
        self.0.insert(waiter, Edge { wait, since, reported_at: now });
        let is_confirmed =
            |edge: &&Edge| edge.since <= since && since + CONFIRMED_AFTER <= edge.reported_at;
        let mut next = waiter;
        for _ in 0..self.0.len() {
            let Some(edge) = self.0.get(&next).filter(is_confirmed) else { break };
            next = (edge.wait.holder_session, edge.wait.holder_owner);
            if next == waiter {
                self.0.remove(&waiter);
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each wait is a session, the session that it waits for, and its span in tenths of a second.
    fn victims(waits: &[(u64, u64, std::ops::Range<u64>)]) -> Vec<u64> {
        let (start, mut graph, mut victims) = (Instant::now(), WaitGraph::default(), Vec::new());
        for tick in 0..50 {
            for (session, holder, span) in waits {
                let (now, wait) = (
                    start + Duration::from_millis(tick * 100),
                    LockWait { holder_session: *holder, ..LockWait::default() },
                );
                if span.contains(&tick)
                    && !victims.contains(session)
                    && graph.on_wait(now, *session, wait)
                {
                    victims.push(*session);
                }
            }
        }
        victims
    }

    #[test]
    fn only_the_wait_that_closes_a_cycle_fails() {
        assert_eq!(victims(&[(1, 2, 0..50), (2, 3, 4..50), (3, 1, 2..50), (4, 1, 5..50)]), [2]);
        assert!(victims(&[(1, 2, 0..50), (2, 3, 1..50)]).is_empty());
        assert!(victims(&[(1, 2, 0..10), (2, 1, 10..50)]).is_empty(), "they never overlapped");
    }
}
