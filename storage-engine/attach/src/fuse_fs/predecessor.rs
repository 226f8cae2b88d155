//! Waits for the callers of a dead server, which may still be about to store its directory entries.
//!
//! The successor does not know them, so it watches every thread that could be one.

use std::time::Duration;

use curve_client::clock::now;
use futures::future::join_all;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::entry_grants::CHECK_PERIOD;
use super::late_callers::LIFETIME;
use super::thread_state::{BLOCKED_MAX, Progress, ThreadState, busy_threads};

const WARN_AFTER: Duration = Duration::from_secs(1);

/// All resumed mounts of a process have the same predecessor, and share one scan of `/proc`.
static EXPIRED: OnceCell<()> = OnceCell::const_new();

/// Whether the kernel uses none of the predecessor's entries any more.
pub(super) fn entries_have_expired() -> bool {
    EXPIRED.initialized()
}

/// Call only after the predecessor has stopped replying.
pub(super) async fn wait_for_entries_to_expire() {
    let wait = || async {
        let threads = spawn_blocking(busy_threads).await.unwrap_or_default();
        join_all(threads.into_iter().map(wait_for_thread)).await;
        sleep(LIFETIME).await;
    };
    EXPIRED.get_or_init(wait).await;
}

async fn wait_for_thread(thread: u32) {
    let mut progress = Progress::default();
    let mut warn_at = Some(now() + WARN_AFTER);
    // The state of a thread that hangs in `execve` cannot be read, and it handles no entries.
    let read_state = || timeout(BLOCKED_MAX, spawn_blocking(move || ThreadState::of(thread)));
    while let Ok(Ok(state)) = read_state().await
        && !progress.has_handled_reply(now(), state)
    {
        if warn_at.take_if(|at| *at <= now()).is_some() {
            tracing::warn!(thread, "exclusive mounts wait for a stalled thread to finish a lookup");
        }
        sleep(CHECK_PERIOD).await;
    }
}
