//! Waits for the callers of a dead server, which may still be about to store its directory entries.

use std::time::Duration;

use futures::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::entry_grants::CHECK_PERIOD;
use super::late_callers::LIFETIME;
use super::thread_state::{Progress, ThreadState};

const WARN_AFTER: Duration = Duration::from_secs(1);
/// The state of a thread that hangs in `execve` cannot be read, and it handles no entries.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Call only after the predecessor has stopped replying.
pub(super) async fn wait_for_entries_to_expire(callers: Vec<u32>) {
    join_all(callers.into_iter().map(wait_for_thread)).await;
    sleep(LIFETIME).await;
}

async fn wait_for_thread(thread: u32) {
    let mut progress = Progress::default();
    let mut warn_at = Some(Instant::now() + WARN_AFTER);
    let read_state = || timeout(READ_TIMEOUT, spawn_blocking(move || ThreadState::of(thread)));
    while let Ok(Ok(state)) = read_state().await
        && !progress.has_handled_reply(state)
    {
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!(thread, "a mount waits for a stalled thread to finish a lookup");
        }
        sleep(CHECK_PERIOD).await;
    }
}
