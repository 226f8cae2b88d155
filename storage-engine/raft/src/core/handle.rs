//! Cancellation-safe wrapper around openraft's handle.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::type_config::alias::WatchReceiverOf;
use tokio::runtime;

use crate::core::MetricsReceiver;
use crate::state_machine::replica::Machine;
use crate::types::Types;

pub(crate) type OpenRaft = openraft::Raft<Types, Machine>;

/// In openraft 0.10.0-alpha.37, a call that finds the core stopped waits for the core's task to
/// report the cause. If that call is dropped while waiting, every later call panics. All calls
/// therefore go through `call`.
#[derive(Clone)]
pub(crate) struct Raft(OpenRaft);

impl Raft {
    pub fn new(raft: OpenRaft) -> Self {
        Self(raft)
    }

    pub fn metrics(&self) -> MetricsReceiver {
        self.0.metrics()
    }

    pub fn server_metrics(&self) -> WatchReceiverOf<Types, RaftServerMetrics<Types>> {
        self.0.server_metrics()
    }

    pub fn data_metrics(&self) -> WatchReceiverOf<Types, RaftDataMetrics<Types>> {
        self.0.data_metrics()
    }

    /// Starts an election; with `pre_vote`, only if a quorum would vote for this replica.
    pub fn elect(&self, pre_vote: bool) -> Call<Result<(), Fatal<Types>>> {
        self.call(move |raft| async move { raft.trigger().elect(pre_vote).await })
    }

    pub fn call<T, F>(&self, call: impl FnOnce(OpenRaft) -> F) -> Call<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        Call { metrics: self.metrics(), future: Some(call(self.0.clone()).boxed()) }
    }
}

/// A call into openraft. If it is dropped after the core has stopped, it finishes in a spawned
/// task. Boxed, because openraft's futures are 2 to 3 KiB, which every caller would have to copy.
pub(crate) struct Call<T: Send + 'static> {
    metrics: MetricsReceiver,
    future: Option<BoxFuture<'static, T>>,
}

impl<T: Send + 'static> Future for Call<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let future = self.future.as_mut().expect("not polled again once it is done");
        let done = future.poll_unpin(context);
        if done.is_ready() {
            self.future = None;
        }
        done
    }
}

impl<T: Send + 'static> Drop for Call<T> {
    fn drop(&mut self) {
        let Some(future) = self.future.take() else { return };
        let has_stopped = self.metrics.borrow_watched().running_state.is_err();
        if has_stopped && let Ok(runtime) = runtime::Handle::try_current() {
            runtime.spawn(future);
        }
    }
}
