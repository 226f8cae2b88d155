//! Gathers what a follower is sent while nobody waits for it: each message costs both ends system
//! calls, and one with entries a sync of the follower's disk.
//!
//! As soon as entries are committed, openraft makes a request without entries that says so. It goes
//! with the next entries. Should those be refused, because the follower's log is nearly full, the next
//! heartbeat tells it.
//!
//! A follower that answers when others have made the quorum is a *spare* for a while, and gets small
//! entries in batches ("thrifty" in Moraru et al., Egalitarian Paxos, 2013). The price is that it stands
//! in for a replica that stalls only after two of its own round trips.
//!
//! Nothing may take the time at which a request was made for that of a message: see `heard`.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use tokio::time::{Instant, timeout_at};

use crate::types::{AppendRequest, Entry, LogId};

/// How far a follower is kept behind the leader at most.
const HOLD: Duration = Duration::from_millis(50);
/// Then it races the others again, in case it has become the faster one. Four times as long gained nothing.
const SPARE_FOR: Duration = Duration::from_millis(250);
/// A round trip that took longer met a stall, and says nothing of the next.
const PATIENCE_MAX: Duration = Duration::from_millis(10);
/// Entries of a batch: far below the lag at which a follower no longer counts as caught up.
const BATCH_ENTRIES: usize = 64;
/// Entries longer than a database's page of 16 KiB are worth a message, and would be copied into a batch.
const SMALL_BYTES_MAX: usize = 17 << 10;

/// What is known of one follower, for as long as one stream of requests to it lasts.
#[derive(Clone, Default)]
pub(crate) struct Thrift(Arc<Mutex<Standing>>);

#[derive(Default)]
struct Standing {
    /// As the last request that was made says.
    committed: Option<LogId>,
    spare: Option<Spare>,
}

#[derive(Clone, Copy)]
struct Spare {
    until: Instant,
    /// For how long an entry may wait to be committed without this follower.
    patience: Duration,
}

/// The last entry of a request, if it is not committed yet.
pub(crate) fn awaited(request: &AppendRequest) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).filter(|id| Some(*id) > request.leader_commit)
}

impl Thrift {
    fn standing(&self) -> MutexGuard<'_, Standing> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The follower has an entry that was `awaited` when it was `sent`.
    pub fn on_answer(&self, awaited: LogId, sent: Instant) {
        let (mut standing, now) = (self.standing(), Instant::now());
        if standing.committed < Some(awaited) {
            standing.spare = None;
        } else if standing.spare.is_none_or(|spare| spare.until <= sent) {
            let patience = PATIENCE_MAX.min((now - sent) * 2);
            standing.spare = Some(Spare { until: now + SPARE_FOR, patience });
        }
    }

    /// For how long a request may wait to be committed by others; None if it is to go at once.
    fn on_request(&self, request: &AppendRequest) -> Option<Duration> {
        let mut standing = self.standing();
        standing.committed = request.leader_commit;
        if request.entries.is_empty() {
            return Some(HOLD);
        }
        let spare = standing.spare.filter(|spare| Instant::now() < spare.until)?;
        request.entries.iter().all(is_small).then_some(spare.patience)
    }

    /// Joins requests, each of which goes on where the one before ends.
    pub fn gather<S>(self, requests: S) -> impl Stream<Item = AppendRequest>
    where
        S: Stream<Item = AppendRequest> + Unpin,
    {
        // An end seen while holding is met again after the held request.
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
        let held_until = Instant::now() + HOLD;
        let mut patience = self.on_request(&batch);
        // Entries that somebody waits for, and when this follower is needed for them.
        let mut due = VecDeque::new();
        while let Some(wait) = patience.filter(|_| batch.entries.len() < BATCH_ENTRIES) {
            due.extend(awaited(&batch).map(|id| (id, Instant::now() + wait)));
            due.retain(|(id, _)| Some(*id) > batch.leader_commit);
            let until = due.front().map_or(held_until, |(_, due)| held_until.min(*due));
            // The end of a stream that probes, or the time is over: as it is.
            let Ok(Some(mut next)) = timeout_at(until, requests.next()).await else { break };
            patience = self.on_request(&next);
            batch.leader_commit = next.leader_commit;
            batch.entries.append(&mut next.entries);
        }
        Some(batch)
    }
}

/// Changes of members and of leaders are rare, and more than a quorum's answers may hang on them.
fn is_small(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(command)
        if command.header.len() + command.payload.len() <= SMALL_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use curve_store::LogPosition;
    use tokio::sync::mpsc;

    use super::*;
    use crate::types::{NodeId, Proposal, Vote, log_id};

    /// A request as of `index` committed, with an entry after it or without.
    fn request(index: u64, with_entry: bool) -> AppendRequest {
        let at = |index| log_id(LogPosition { term: 1, node: NodeId::from(1).0, index });
        let entry =
            Entry { log_id: at(index + 1), payload: EntryPayload::Normal(Proposal::default()) };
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
    async fn a_commit_goes_with_the_next_entries_or_after_a_while() {
        let (sender, mut receiver) = mpsc::channel(4);
        let requests = Box::pin(stream::poll_fn(move |context| receiver.poll_recv(context)));
        let mut sent = Box::pin(Thrift::default().gather(requests));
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
        assert!((HOLD..HOLD * 2).contains(&held), "{held:?}");

        let began = Instant::now();
        send(5, false);
        let late = async {
            tokio::time::sleep(HOLD / 2).await;
            send(5, true);
        };
        assert_eq!(seen(tokio::join!(sent.next(), late).0), Some((5, 1)), "as soon as it comes");
        assert!(began.elapsed() < HOLD);

        send(6, true);
        assert_eq!(seen(sent.next().await), Some((6, 1)), "nothing is lost after a hold");
    }

    const ROUND_TRIP: Duration = Duration::from_millis(2);

    /// A follower whose answer for entry 1 came when `committed` was.
    async fn answered(committed: u64) -> Thrift {
        let (thrift, sent) = (Thrift::default(), Instant::now());
        thrift.on_request(&request(committed, false));
        tokio::time::advance(ROUND_TRIP).await;
        thrift.on_answer(awaited(&request(0, true)).expect("not committed"), sent);
        thrift
    }

    /// Entries in the first batch of requests that are all there, and when it goes.
    async fn first(thrift: Thrift, requests: Vec<AppendRequest>) -> (usize, Duration) {
        let (mut requests, began) =
            (stream::iter(requests).chain(stream::pending()), Instant::now());
        let batch = thrift.next_batch(&mut requests).await.expect("a batch");
        (batch.entries.len(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_follower_that_was_not_needed_gets_batches_and_only_for_a_while() {
        let requests = || vec![request(1, true), request(2, true), request(3, false)];
        assert_eq!(first(answered(0).await, requests()).await, (1, Duration::ZERO));
        let spare = answered(1).await;
        assert_eq!(first(spare.clone(), requests()).await, (2, HOLD));
        tokio::time::advance(SPARE_FOR).await;
        assert_eq!(first(spare, requests()).await, (1, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_stands_in_when_the_others_stall() {
        let spare = answered(1).await;
        let stalled = vec![request(1, true), request(2, true)];
        assert_eq!(first(spare.clone(), stalled).await, (2, ROUND_TRIP * 2));
        spare.on_answer(awaited(&request(2, true)).expect("not committed"), Instant::now());
        assert_eq!(first(spare, vec![request(3, true)]).await, (1, Duration::ZERO));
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
        // As openraft's streams, this one panics if it is polled after its end.
        let once =
            stream::unfold(true, |first| async move { first.then(|| (request(1, false), false)) });
        let mut sent = Box::pin(Thrift::default().gather(Box::pin(once)));
        let began = Instant::now();
        assert_eq!(seen(sent.next().await), Some((1, 0)));
        assert_eq!(seen(sent.next().await), None);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
