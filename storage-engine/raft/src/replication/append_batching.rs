//! Batches appends to a follower when no commit is waiting for them. Each message costs system
//! calls at both ends, and one with entries also costs a sync of the follower's disk.
//!
//! Whenever entries commit, openraft creates an empty append to announce the commit index. That
//! index is piggybacked on the next entries instead. If the follower rejects them because its WAL
//! is nearly full, it learns the index from the next heartbeat.
//!
//! A follower that replies after others have formed the quorum is a *non-quorum follower* for a
//! while, and receives small entries in batches ("thrifty" in Moraru et al., Egalitarian Paxos,
//! 2013). The cost is that it replaces a stalled quorum member only after two of its round trips.
//!
//! A request's creation time must therefore never be used as its send time: see `quorum_ack`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use crate::types::{AppendRequest, Entry, LogId};

/// Maximum time for which a request is delayed.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// After this time a non-quorum follower gets entries immediately again, in case it has become the
/// faster one. Four times as long gained nothing.
const NON_QUORUM_FOR: Duration = Duration::from_millis(250);
/// Caps the wait for a commit: a longer round trip hit a stall and does not predict the next.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(10);
/// Maximum entries per batch, far below the lag at which a follower no longer counts as caught up.
const BATCH_ENTRIES: usize = 64;
/// Entries larger than a 16 KiB database page justify their own message, and batching would copy
/// them.
const SMALL_BYTES_MAX: usize = 17 << 10;

/// Batching state of one follower, for the lifetime of one replication stream.
#[derive(Clone, Default)]
pub(crate) struct AppendBatcher(Arc<Mutex<FollowerState>>);

#[derive(Default)]
struct FollowerState {
    /// Commit position in the latest request.
    committed: Option<LogId>,
    non_quorum: Option<NonQuorum>,
}

#[derive(Clone, Copy)]
struct NonQuorum {
    until: Instant,
    /// How long an entry may wait for the others to commit it before this follower is sent it.
    commit_wait: Duration,
}

/// The last entry of a request, if it is not committed yet.
pub(crate) fn awaited(request: &AppendRequest) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).filter(|id| Some(*id) > request.leader_commit)
}

impl AppendBatcher {
    fn state(&self) -> MutexGuard<'_, FollowerState> {
        self.0.lock()
    }

    /// Records the follower's acknowledgement of `awaited`, which was uncommitted when it was
    /// `sent`.
    pub fn on_answer(&self, awaited: LogId, sent: Instant) {
        let (mut state, now) = (self.state(), Instant::now());
        if state.committed < Some(awaited) {
            state.non_quorum = None;
        } else if state.non_quorum.is_none_or(|non_quorum| non_quorum.until <= sent) {
            let commit_wait = COMMIT_WAIT_MAX.min((now - sent) * 2);
            state.non_quorum = Some(NonQuorum { until: now + NON_QUORUM_FOR, commit_wait });
        }
    }

    /// Returns how long `request` may wait for the others to commit it; `None` to send it
    /// immediately.
    fn on_request(&self, request: &AppendRequest) -> Option<Duration> {
        let mut state = self.state();
        state.committed = request.leader_commit;
        if request.entries.is_empty() {
            return Some(DELAY_MAX);
        }
        let non_quorum = state.non_quorum.filter(|non_quorum| Instant::now() < non_quorum.until)?;
        request.entries.iter().all(is_small).then_some(non_quorum.commit_wait)
    }

    /// Merges consecutive requests into batches. Each must start where the previous one ends.
    pub fn gather<S>(self, requests: S) -> impl Stream<Item = AppendRequest>
    where
        S: Stream<Item = AppendRequest> + Unpin,
    {
        // Fused, because an end of stream seen while batching is polled again after the batch is
        // sent.
        stream::unfold((self, requests.fuse()), |(this, mut requests)| async move {
            let batch = this.next_batch(&mut requests).await?;
            Some((batch, (this, requests)))
        })
    }

    async fn next_batch<S>(&self, requests: &mut S) -> Option<AppendRequest>
    where
        S: Stream<Item = AppendRequest> + Unpin,
    {
        let mut batch = requests.next().await?;
        let deadline = Instant::now() + DELAY_MAX;
        let mut commit_wait = self.on_request(&batch);
        // Uncommitted entries, each with the deadline for sending it to this follower.
        let mut due = VecDeque::new();
        while let Some(wait) = commit_wait.filter(|_| batch.entries.len() < BATCH_ENTRIES) {
            due.extend(awaited(&batch).map(|id| (id, Instant::now() + wait)));
            due.retain(|(id, _)| Some(*id) > batch.leader_commit);
            let until = due.front().map_or(deadline, |(_, due)| deadline.min(*due));
            // On a timeout or at the end of a probing stream, send the batch as it is.
            let Ok(Some(mut next)) = timeout_at(until, requests.next()).await else { break };
            commit_wait = self.on_request(&next);
            batch.leader_commit = next.leader_commit;
            batch.entries.append(&mut next.entries);
        }
        Some(batch)
    }
}

/// Only small commands are batched. Membership and leader changes are rare, and may depend on
/// replies from more than a quorum.
fn is_small(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(command)
        if command.len() <= SMALL_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use curve_store::LogPosition;
    use tokio::sync::mpsc;

    use super::*;
    use crate::types::{NodeId, Proposal, Vote, log_id};

    /// A request whose commit index is `index`, optionally with the entry after it.
    fn request(index: u64, with_entry: bool) -> AppendRequest {
        let at = |index| log_id(LogPosition { term: 1, node: NodeId::from(1).0, index });
        let payload = EntryPayload::Normal(Proposal::default());
        let entry = Entry { log_id: at(index + 1), payload, nonce: None };
        AppendRequest {
            vote: Vote { leader_id: at(index).leader_id, committed: true },
            prev_log_id: Some(at(index)),
            leader_commit: Some(at(index)),
            entries: Vec::from_iter(with_entry.then_some(entry)),
        }
    }

    fn seen(request: Option<AppendRequest>) -> Option<(u64, usize)> {
        request.map(|r| (r.leader_commit.expect("given").index, r.entries.len()))
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_index_is_sent_with_the_next_entries_or_after_a_delay() {
        let (sender, mut receiver) = mpsc::channel(4);
        let requests = Box::pin(stream::poll_fn(move |context| receiver.poll_recv(context)));
        let mut sent = Box::pin(AppendBatcher::default().gather(requests));
        let send = |index, with_entry| {
            assert!(sender.try_send(request(index, with_entry)).is_ok());
        };

        let began = Instant::now();
        send(1, true);
        send(2, false);
        send(2, true);
        assert_eq!(seen(sent.next().await), Some((1, 1)));
        assert_eq!(seen(sent.next().await), Some((2, 1)), "the empty one before it is gone");
        assert_eq!(began.elapsed(), Duration::ZERO);

        send(3, false);
        send(4, false);
        assert_eq!(seen(sent.next().await), Some((4, 0)), "the last of them, alone");
        let held = began.elapsed();
        assert!((DELAY_MAX..DELAY_MAX * 2).contains(&held), "{held:?}");

        let began = Instant::now();
        send(5, false);
        let late = async {
            tokio::time::sleep(DELAY_MAX / 2).await;
            send(5, true);
        };
        assert_eq!(seen(tokio::join!(sent.next(), late).0), Some((5, 1)), "as soon as it comes");
        assert!(began.elapsed() < DELAY_MAX);

        send(6, true);
        assert_eq!(seen(sent.next().await), Some((6, 1)), "nothing is lost after a delay");
    }

    const ROUND_TRIP: Duration = Duration::from_millis(2);

    /// A follower that acknowledged entry 1 when the commit index was `committed`.
    async fn answered(committed: u64) -> AppendBatcher {
        let (batcher, sent) = (AppendBatcher::default(), Instant::now());
        batcher.on_request(&request(committed, false));
        tokio::time::advance(ROUND_TRIP).await;
        batcher.on_answer(awaited(&request(0, true)).expect("not committed"), sent);
        batcher
    }

    /// Returns the size and delay of the first batch when all `requests` are ready at once.
    async fn first(batcher: AppendBatcher, requests: Vec<AppendRequest>) -> (usize, Duration) {
        let (mut requests, began) =
            (stream::iter(requests).chain(stream::pending()), Instant::now());
        let batch = batcher.next_batch(&mut requests).await.expect("a batch");
        (batch.entries.len(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_non_quorum_follower_gets_batches_and_only_temporarily() {
        let requests = || vec![request(1, true), request(2, true), request(3, false)];
        assert_eq!(first(answered(0).await, requests()).await, (1, Duration::ZERO));
        let non_quorum = answered(1).await;
        assert_eq!(first(non_quorum.clone(), requests()).await, (2, DELAY_MAX));
        tokio::time::advance(NON_QUORUM_FOR).await;
        assert_eq!(first(non_quorum, requests()).await, (1, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_non_quorum_follower_takes_over_when_the_others_stall() {
        let non_quorum = answered(1).await;
        let stalled = vec![request(1, true), request(2, true)];
        assert_eq!(first(non_quorum.clone(), stalled).await, (2, ROUND_TRIP * 2));
        non_quorum.on_answer(awaited(&request(2, true)).expect("not committed"), Instant::now());
        assert_eq!(first(non_quorum, vec![request(3, true)]).await, (1, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_ends_when_it_is_full_and_with_a_long_entry() {
        let mut requests: Vec<_> = (1..200).map(|index| request(index, true)).collect();
        let full = first(answered(1).await, requests.clone()).await;
        assert_eq!(full, (BATCH_ENTRIES, Duration::ZERO));
        let long = Proposal { header: vec![0; SMALL_BYTES_MAX + 1].into(), ..Proposal::default() };
        requests[2].entries[0].payload = EntryPayload::Normal(long);
        assert_eq!(first(answered(1).await, requests).await, (3, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_does_not_wait() {
        // Like openraft's streams, this one panics if it is polled after its end.
        let once =
            stream::unfold(true, |first| async move { first.then(|| (request(1, false), false)) });
        let mut sent = Box::pin(AppendBatcher::default().gather(Box::pin(once)));
        let began = Instant::now();
        assert_eq!(seen(sent.next().await), Some((1, 0)));
        assert_eq!(seen(sent.next().await), None);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
