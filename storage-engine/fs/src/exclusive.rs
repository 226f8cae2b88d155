//! Tracks the directory entries that the kernel caches for exclusive mounts.
//!
//! Such an entry cannot be invalidated safely. It gets a short timeout instead, and a *recall* waits
//! until that has passed: the attachment delays its acknowledgement of another client's change, and
//! another mount of the same attachment delays its request.

use std::collections::HashMap;
use std::time::Duration;

use curve_client::clock::now;
use curve_types::Ino;
use curve_types::planted::{self, Bug};
use parking_lot::Mutex;

/// The timeout of an entry in the kernel. Renewing it costs a thousandth of this time.
pub const ENTRY_TTL: Duration = Duration::from_millis(50);
/// A granted entry stays true for at least this long, even if the lease is not renewed.
pub const GRANT_TERM: Duration = Duration::from_millis(250);
/// A recall ends this long after the last grant. The time beyond the term is a margin for a
/// successor that cannot see the callers, because it runs in another PID namespace.
const RECALLED_AFTER: Duration = Duration::from_millis(500);
/// After a recall, a mount gets no grants for this long. That bounds the share of time in which
/// other mounts wait.
const SHARED_FOR: Duration = Duration::from_secs(10);
/// With fewer grants than this, old ones are not swept.
const SWEEP_MIN: usize = 10_000;

/// Covers all mounts of an attachment. Times are from [`now`].
#[derive(Default)]
pub struct ExclusiveGrants(Mutex<State>);

#[derive(Default)]
struct State {
    grants: HashMap<Ino, Grant>,
    /// The size of `grants` at which old ones are swept next.
    sweep_at: usize,
    /// The inodes that requests are changing, each with the request's mount.
    changing: Vec<(Ino, u16)>,
    /// By mount: the time until which it gets no grants.
    shared_until: HashMap<u16, Duration>,
    partitions: HashMap<u16, Partition>,
    /// When the grants of a previous process have ended.
    predecessor_ends_at: Duration,
}

/// What the kernel caches of an inode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cached {
    Attributes,
    /// The entries of a directory, and perhaps its attributes.
    Names,
}

#[derive(Clone, Copy)]
struct Grant {
    mount: u16,
    cached: Cached,
    ends_at: Duration,
}

#[derive(Default)]
struct Partition {
    last_grant_ends_at: Duration,
    recall_ends_at: Duration,
}

/// While this exists, other mounts of the attachment get no grants for its inodes.
pub struct ChangeGuard<'a> {
    grants: &'a ExclusiveGrants,
    mount: u16,
    inos: &'a [Ino],
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        let changing = &mut self.grants.0.lock().changing;
        for ino in self.inos {
            let at = changing.iter().position(|change| *change == (*ino, self.mount));
            changing.swap_remove(at.expect("the guard has added it"));
        }
    }
}

impl State {
    fn live(&self, ino: Ino) -> Option<Grant> {
        self.grants.get(&ino).copied().filter(|grant| now() < grant.ends_at)
    }

    /// Stops further grants to a mount. Returns when the given one ends.
    fn recall(&mut self, grant: Grant) -> Duration {
        let now = now();
        self.shared_until.retain(|_, until| now < *until);
        self.shared_until.insert(grant.mount, now + SHARED_FOR);
        if planted::has(Bug::SkipKernelRecall) { now } else { grant.ends_at }
    }
}

impl ExclusiveGrants {
    /// Whether a mount's kernel may cache an inode for `ENTRY_TTL`. The caller must hold the lock of
    /// the cache that has the inode, so that no invalidation is processed in between.
    pub fn grant(&self, mount: u16, ino: Ino, cached: Cached) -> bool {
        let now = now();
        let mut state = self.0.lock();
        let is_shared = state.shared_until.get(&mount).is_some_and(|until| now < *until)
            || state.live(ino).is_some_and(|grant| grant.mount != mount)
            || state.changing.iter().any(|(changed, by)| *changed == ino && *by != mount);
        if is_shared {
            return false;
        }
        if state.grants.len() >= state.sweep_at.max(SWEEP_MIN) {
            state.grants.retain(|_, grant| now < grant.ends_at);
            state.sweep_at = 2 * state.grants.len();
        }
        let ends_at = now + RECALLED_AFTER;
        let cached = state.live(ino).map_or(cached, |earlier| earlier.cached.max(cached));
        state.grants.insert(ino, Grant { mount, cached, ends_at });
        state.partitions.entry(ino.partition()).or_default().last_grant_ends_at = ends_at;
        true
    }

    /// When the kernel stops using what it has been granted of an inode so far.
    pub fn grant_ends_at(&self, ino: Ino) -> Option<Duration> {
        self.0.lock().live(ino).map(|grant| grant.ends_at)
    }

    /// Starts the recall of an inode that another client is changing. Attributes need none if a
    /// mount's kernel has confirmed their invalidation.
    pub fn recall(&self, ino: Ino, has_confirmed: impl FnOnce(u16) -> bool) {
        let mut state = self.0.lock();
        let Some(grant) = state.live(ino) else { return };
        if grant.cached == Cached::Attributes && has_confirmed(grant.mount) {
            return;
        }
        let ends_at = state.recall(grant);
        let partition = state.partitions.entry(ino.partition()).or_default();
        partition.recall_ends_at = partition.recall_ends_at.max(ends_at);
    }

    /// Starts the recall of all grants in a partition, whose lease is being given up.
    pub fn recall_all(&self, partition: u16) {
        if let Some(partition) = self.0.lock().partitions.get_mut(&partition) {
            partition.recall_ends_at = partition.last_grant_ends_at;
        }
    }

    /// Starts the recall of all that a previous process may have granted under its leases.
    pub fn recall_from_predecessor(&self) {
        self.0.lock().predecessor_ends_at = now() + RECALLED_AFTER;
    }

    /// Waits for the recalls that have been started in a partition.
    pub async fn wait_for_recalls(&self, partition: u16) {
        let ends_at = {
            let state = self.0.lock();
            let own = state.partitions.get(&partition).map(|it| it.recall_ends_at);
            own.unwrap_or_default().max(state.predecessor_ends_at)
        };
        sleep_until(ends_at).await;
    }

    /// Recalls inodes from the other mounts of the attachment, before this one changes them.
    pub async fn begin_change<'a>(&'a self, mount: u16, inos: &'a [Ino]) -> ChangeGuard<'a> {
        let mut ends_at = Duration::ZERO;
        let guard = {
            let mut state = self.0.lock();
            for ino in inos {
                state.changing.push((*ino, mount));
                if let Some(grant) = state.live(*ino).filter(|grant| grant.mount != mount) {
                    ends_at = ends_at.max(state.recall(grant));
                }
            }
            ChangeGuard { grants: self, mount, inos }
        };
        sleep_until(ends_at).await;
        guard
    }
}

/// Does not yield if the time has passed.
async fn sleep_until(time: Duration) {
    let left = time.saturating_sub(now());
    if !left.is_zero() {
        tokio::time::sleep(left).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const DIRECTORY: Ino = Ino(5);
    const OTHER: Ino = Ino(6);

    #[tokio::test]
    async fn a_recall_outlasts_the_grant_and_stops_further_ones() {
        let grants = ExclusiveGrants::default();
        let began = now();
        assert!(grants.grant(1, DIRECTORY, Cached::Names));
        assert!(grants.grant(1, OTHER, Cached::Attributes));
        grants.recall(OTHER, |_| true);
        assert!(grants.wait_for_recalls(0).now_or_never().is_some());
        assert!(grants.grant(1, DIRECTORY, Cached::Names));
        grants.recall(DIRECTORY, |_| true);
        assert!(!grants.grant(1, OTHER, Cached::Names));
        assert!(grants.grant(2, Ino(7), Cached::Names), "other mounts keep their grants");
        assert!(grants.wait_for_recalls(1).now_or_never().is_some());
        grants.wait_for_recalls(0).await;
        assert!(now() >= began + RECALLED_AFTER);
    }

    #[tokio::test]
    async fn a_lease_is_given_up_only_after_its_grants() {
        let grants = ExclusiveGrants::default();
        assert!(grants.grant(1, DIRECTORY, Cached::Names));
        grants.recall_all(0);
        assert!(grants.wait_for_recalls(0).now_or_never().is_none());
    }

    #[tokio::test]
    async fn the_mounts_of_an_attachment_recall_from_each_other() {
        let grants = ExclusiveGrants::default();
        let changing = grants.begin_change(2, &[OTHER]).await;
        assert!(!grants.grant(1, OTHER, Cached::Names));
        drop(changing);
        assert!(grants.grant(1, OTHER, Cached::Names));
        assert!(!grants.grant(2, OTHER, Cached::Names));
        assert!(grants.begin_change(1, &[OTHER]).now_or_never().is_some());
        assert!(grants.begin_change(2, &[OTHER]).now_or_never().is_none());
        assert!(!grants.grant(1, DIRECTORY, Cached::Names));
    }
}
