//! Replies to recent mutations by request id, which make retries idempotent.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::log::Answer;

/// Cache size. A client retries for minutes at most; this covers 80 s at a hundred mutations per
/// second, and hours at the rate of a Kubernetes cluster. An entry takes about 100 bytes.
const REPLIES_MAX: usize = 8192;

/// Only successful replies are cached, so a refused request can be retried.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ReplyCache {
    order: VecDeque<Bytes>,
    by_request: BTreeMap<Bytes, (u32, Answer)>,
}

impl Eq for ReplyCache {}

impl ReplyCache {
    /// The command kind and the reply of an earlier request with this id.
    pub fn get(&self, request_id: &Bytes) -> Option<&(u32, Answer)> {
        self.by_request.get(request_id)
    }

    /// Caches a reply, evicting the oldest one if the cache is full.
    pub fn insert(&mut self, request_id: Bytes, kind: u32, answer: Answer) {
        // A decoded id is a slice of the whole log entry; copy it to release that buffer.
        let request_id = Bytes::copy_from_slice(&request_id);
        if self.by_request.insert(request_id.clone(), (kind, answer)).is_none() {
            self.order.push_back(request_id);
        }
        if self.order.len() > REPLIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_request.remove(&oldest);
        }
    }

    /// Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, u32, &Answer)> {
        self.order.iter().filter_map(|id| {
            let (kind, answer) = self.by_request.get(id)?;
            Some((id, *kind, answer))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_reply_is_evicted_first() {
        let id = |n: usize| Bytes::copy_from_slice(&(n as u128).to_le_bytes());
        let mut replies = ReplyCache::default();
        for n in 0..=REPLIES_MAX {
            replies.insert(id(n), 1, Answer { kind: None });
        }
        assert!(replies.get(&id(0)).is_none());
        assert!(replies.get(&id(1)).is_some());
        assert_eq!(replies.iter().count(), REPLIES_MAX);
    }
}
