//! How a mount outlasts an outage: it retries until its attachment ends, as a hard NFS mount does.
//! Commands and background jobs do not use this, and fail after a minute or a few.

use std::time::Duration;

use curve_client::{BlockError, MdsErrorKind};
use curve_types::Backoff;
use tokio::time::{Instant, sleep};

use crate::error::FsError;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// Whether the pool, the bucket or the MDS is unavailable.
pub fn is_outage(error: &FsError) -> bool {
    match error {
        FsError::Block(error) => matches!(error, BlockError::Unavailable { .. }),
        FsError::Bucket(error) => error.is_outage(),
        FsError::Mds(error) => error.kind == MdsErrorKind::Unavailable,
        _ => false,
    }
}

/// Whether the pool or the metaservers have no space.
pub fn is_full(error: &FsError) -> bool {
    error.errno() == libc::ENOSPC
}

/// The pauses between the attempts of one operation.
pub struct Retry {
    step: &'static str,
    backoff: Backoff,
    logged_at: Option<Instant>,
}

impl Retry {
    pub fn new(step: &'static str) -> Self {
        Self { step, backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX), logged_at: None }
    }

    pub async fn pause(&mut self, error: &FsError) {
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_PERIOD) {
            self.logged_at = Some(Instant::now());
            tracing::warn!(step = self.step, %error, "storage is unavailable or full; retrying");
        }
        sleep(self.backoff.next_delay()).await;
    }

    /// Repeats `attempt` while it fails because of an outage.
    pub async fn run<T, F: Future<Output = Result<T, FsError>>>(
        mut self,
        attempt: impl Fn() -> F,
    ) -> Result<T, FsError> {
        loop {
            match attempt().await {
                Err(error) if is_outage(&error) => self.pause(&error).await,
                done => return done,
            }
        }
    }
}

/// Cancels `work` once the attachment has `ended`.
pub async fn unless_ended<T>(
    ended: impl Future<Output = BlockError>,
    work: impl Future<Output = Result<T, FsError>>,
) -> Result<T, FsError> {
    tokio::select! {
        biased;
        done = work => done,
        error = ended => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    async fn down_for_a_day(start: Instant) -> Result<(), FsError> {
        match start.elapsed() < DAY {
            true => Err(BlockError::Unavailable { last: String::new() }.into()),
            false => Ok(()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_operation_succeeds_seconds_after_an_outage_of_a_day() {
        let start = Instant::now();
        Retry::new("test").run(|| down_for_a_day(start)).await.expect("it is retried");
        assert!(start.elapsed() <= DAY + PAUSE_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_fence_or_a_final_error_ends_the_retries() {
        let start = Instant::now();
        let fence = async {
            sleep(DAY / 2).await;
            BlockError::Fenced
        };
        let fenced = unless_ended(fence, Retry::new("test").run(|| down_for_a_day(start))).await;
        assert!(matches!(fenced, Err(FsError::Block(BlockError::Fenced))));
        let damaged = || async { Err::<(), _>(BlockError::Damaged.into()) };
        assert!(Retry::new("test").run(damaged).await.is_err());
        assert_eq!(start.elapsed(), DAY / 2);
    }
}
