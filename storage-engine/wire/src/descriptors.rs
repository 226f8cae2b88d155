//! The limit on open file descriptors: raising it, and surviving its exhaustion.

use std::io;
use std::time::Duration;

use futures::{Stream, StreamExt};
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Pause after a failed `accept`. The connection stays in the backlog, so an immediate retry would
/// fail again and spin.
const ACCEPT_RETRY: Duration = Duration::from_millis(250);

/// Raises the soft limit to the hard one. containerd 2 and systemd start processes with 1,024,
/// while a client needs a connection per volume and chunkserver.
pub fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the limit on open files");
    }
}

/// The limit and the remedy, if `error` means that the process has run out of descriptors.
pub(crate) fn advice(error: &io::Error) -> Option<String> {
    if error.raw_os_error() != Some(Errno::EMFILE as i32) {
        return None;
    }
    let (soft, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    Some(format!(
        "the process has used all of its {soft} file descriptors; raise the hard limit \
         (`ulimit -Hn`, or LimitNOFILE of the container runtime)"
    ))
}

/// Logs a failed `accept`, and waits until it is worth trying again.
pub(crate) async fn back_off(error: &io::Error) {
    tracing::warn!(%error, advice = advice(error), "failed to accept a connection");
    tokio::time::sleep(ACCEPT_RETRY).await;
}

/// Logs the errors of a stream of incoming connections, and pauses after each. tonic alone retries
/// at once and silently.
pub fn paced<T>(incoming: impl Stream<Item = io::Result<T>>) -> impl Stream<Item = io::Result<T>> {
    incoming.filter_map(|accepted| async {
        match accepted {
            Ok(connection) => Some(Ok(connection)),
            Err(error) => {
                back_off(&error).await;
                None
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exhausted() -> io::Error {
        Errno::EMFILE.into()
    }

    #[test]
    fn start_up_raises_the_soft_limit_to_the_hard_one() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("read the limit");
        setrlimit(Resource::RLIMIT_NOFILE, hard - 1, hard).expect("lower the limit");
        crate::telemetry::init_logging();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE), Ok((hard, hard)));
    }

    #[test]
    fn running_out_names_the_remedy() {
        #[derive(Debug, thiserror::Error)]
        #[error("connect")]
        struct Connect(#[source] io::Error);
        assert!(crate::with_causes(&Connect(exhausted())).contains("raise the hard limit"));
        assert!(!crate::with_causes(&Connect(Errno::EIO.into())).contains("limit"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_accept_is_retried_after_a_pause() {
        let began = tokio::time::Instant::now();
        let incoming = paced(futures::stream::iter([Err(exhausted()), Ok(7)]));
        let accepted: Vec<_> = incoming.map(Result::ok).collect().await;
        assert_eq!(accepted, [Some(7)]);
        assert_eq!(began.elapsed(), ACCEPT_RETRY);
    }
}
