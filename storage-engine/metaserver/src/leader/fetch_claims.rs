//! Request coalescing for shared caches: of the sessions that miss a block, one fetches it and the
//! others wait. Only the leader knows the claims; losing them costs duplicate requests to S3.

use std::collections::{HashMap, VecDeque};

use curve_api::file::FILL_TIMEOUT;
use curve_api::proto::ClaimFetch;
use curve_types::{SessionId, VolumeId};
use tokio::time::Instant;

use crate::errno::Errno;

type Block = (VolumeId, u64);

/// A claim outlasts the fetch, because another session may have missed just before the end of it.
#[derive(Default)]
pub struct FetchClaims {
    /// `None` if the session has given up.
    owners: HashMap<Block, Option<SessionId>>,
    by_age: VecDeque<(Instant, Block)>,
}

impl FetchClaims {
    pub fn on_claim(
        &mut self,
        now: Instant,
        file_system: VolumeId,
        session: SessionId,
        claim: ClaimFetch,
    ) -> Result<(), Errno> {
        let expired = self.by_age.partition_point(|(since, _)| *since + FILL_TIMEOUT <= now);
        for (_, block) in self.by_age.drain(..expired) {
            self.owners.remove(&block);
        }
        let block = (file_system, claim.block);
        let owner = self.owners.entry(block).or_insert_with(|| {
            self.by_age.push_back((now, block));
            Some(session)
        });
        match *owner {
            Some(other) if other != session => return Err(Errno::EAGAIN),
            None => return Err(Errno::ENOSPC),
            Some(_) => owner.take_if(|_| claim.give_up),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_session_fetches_until_it_gives_up_or_times_out() {
        let (mut claims, start) = (FetchClaims::default(), Instant::now());
        let mut claim = |periods: u32, session, give_up| {
            let now = start + FILL_TIMEOUT * periods;
            claims.on_claim(
                now,
                VolumeId::default(),
                SessionId(session),
                ClaimFetch { block: 7, give_up },
            )
        };
        assert_eq!([claim(0, 1, false), claim(0, 2, false)], [Ok(()), Err(Errno::EAGAIN)]);
        assert_eq!([claim(1, 2, false), claim(1, 1, true)], [Ok(()), Err(Errno::EAGAIN)]);
        assert_eq!([claim(1, 2, true), claim(1, 1, false)], [Ok(()), Err(Errno::ENOSPC)]);
    }
}
