//! openraft's async runtime: tokio, except that tasks take their turn, that sub-millisecond
//! deadlines do not sleep, and that `watch` is cheaper. `blocking` keeps disk IO off its threads.

pub(crate) mod blocking;
mod watch;

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures::future::{Either, Ready, ready};
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioInstant, TokioRuntime};
use tokio::time::{Sleep, sleep};

/// Resolution of tokio's timers. openraft batches the log thread's completions for one microsecond;
/// a timer would round that up to a millisecond whenever two completions arrive close together.
const TIMER_MIN: Duration = Duration::from_millis(1);

/// Runs a woken task after those that are already queued. tokio would run it next, and a Raft core
/// would make one pass for each request, instead of one for all that have arrived together.
async fn in_turn<T>(task: impl Future<Output = T>) -> T {
    let mut task = pin!(task);
    let mut has_queued = false;
    poll_fn(|context| {
        has_queued = !has_queued;
        if has_queued {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        task.as_mut().poll(context)
    })
    .await
}

#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Either<Ready<()>, Sleep>;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = watch::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(in_turn(future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Either::Right(sleep(duration))
    }

    fn sleep_until(deadline: TokioInstant) -> Self::Sleep {
        let left = deadline - <TokioInstant as openraft::Instant>::now();
        match left < TIMER_MIN {
            true => Either::Left(ready(())),
            false => Either::Right(sleep(left)),
        }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: TokioInstant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use curve_testbed::script;
    use openraft::AsyncRuntime;
    use tokio::sync::mpsc;

    use super::Runtime;

    type Suite = openraft::testing::runtime::Suite<Runtime>;

    /// `Suite::test_all` would bound real time. Its other tests are of openraft's own types.
    #[test]
    fn tasks_and_timers_pass_the_suite_of_openraft() {
        script::run(async || {
            Suite::test_spawn_join_handle().await;
            Suite::test_sleep().await;
            Suite::test_sleep_until().await;
            Suite::test_timeout().await;
            Suite::test_timeout_at().await;
        });
    }

    #[test]
    fn watch_channels_pass_the_suite_of_openraft() {
        script::run(async || {
            Suite::test_watch_init_value().await;
            Suite::test_watch_overwrite_init_value().await;
            Suite::test_watch_send_error_no_receiver().await;
            Suite::test_watch_send_if_modified().await;
            Suite::test_watch_wait_until_ge().await;
            Suite::test_watch_wait_until().await;
            Suite::test_watch_changed_marks_as_seen().await;
            Suite::test_watch_borrow_and_update_marks_seen().await;
            Suite::test_watch_changed_returns_immediately_when_unseen().await;
            Suite::test_watch_changed_reports_final_value_before_close().await;
            Suite::test_watch_multiple_borrow_then_changed().await;
            Suite::test_watch_wait_loop_pattern().await;
            Suite::test_watch_multiple_receivers().await;
            Suite::test_watch_subscribe().await;
            Suite::test_watch_send_if_different().await;
            Suite::test_watch_send_if_greater().await;
        });
    }

    /// Only this flavor of tokio runs a woken task next.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_woken_task_runs_after_those_that_are_already_queued() {
        const REQUESTS: usize = 16;
        let (sender, mut receiver) = mpsc::channel(REQUESTS);
        let core = Runtime::spawn(async move {
            for _ in 0..REQUESTS {
                let sender = sender.clone();
                tokio::spawn(async move { sender.send(()).await });
            }
            receiver.recv_many(&mut Vec::new(), REQUESTS).await
        });
        assert_eq!(core.await.expect("no panic"), REQUESTS);
    }
}
