//! Detects a leader that renews its Lease but gets no work done, so that another replica takes over.

use std::pin::pin;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;

const PROBE_PAUSE: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Long enough for the client to replace its connections to a dead or frozen API server.
const UNANSWERED_MAX: Duration = Duration::from_secs(45);
/// The longest reconciliation is a cluster's first, with eight requests for each node.
const RECONCILIATION_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum Stuck {
    #[error("the controllers have not reached the API server for {UNANSWERED_MAX:?}")]
    Unanswered,
    #[error("a reconciliation has run for {RECONCILIATION_MAX:?}")]
    Overdue,
}

/// Completes once this replica should give up the Lease.
pub(super) async fn wait_until_stuck(context: &Context) -> Stuck {
    tokio::select! {
        () = wait_until_unanswered(context) => Stuck::Unanswered,
        () = context.overdue.notified() => Stuck::Overdue,
    }
}

/// Runs a reconciliation, and tells `wait_until_stuck` if it takes too long.
pub(super) async fn supervise<T>(work: impl Future<Output = T>, context: &Context) -> T {
    let mut work = pin!(work);
    if let Ok(result) = timeout(RECONCILIATION_MAX, &mut work).await {
        return result;
    }
    tracing::error!("reconciliation is stuck");
    context.overdue.notify_one();
    work.await
}

/// The election has connections of its own, which may lead to another API server.
async fn wait_until_unanswered(context: &Context) {
    let (api, mut answered) = (Api::<Namespace>::all(context.client.clone()), Instant::now());
    while answered.elapsed() < UNANSWERED_MAX {
        sleep(PROBE_PAUSE).await;
        match timeout(PROBE_TIMEOUT, api.get(&context.settings.namespace)).await {
            Ok(Ok(_)) => answered = Instant::now(),
            // Another replica would be refused too.
            Ok(Err(kube::Error::Api(status))) if status.code < 500 => answered = Instant::now(),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use kube::Client;
    use kube::client::Body;

    use super::*;
    use crate::metrics::Metrics;
    use crate::run::mds::MdsConnections;
    use crate::testing::fixtures::settings;
    use crate::testing::scenario::ApiServer;

    fn context(client: Client) -> Context {
        Context::new(client, settings(), Arc::new(MdsConnections::default()), Metrics::register().0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_whose_requests_hang_is_stuck_within_a_minute() {
        let hanging = tower::service_fn(|_| pending::<kube::Result<http::Response<Body>>>());
        let context = context(Client::new(hanging, "default"));
        let stuck = timeout(Duration::from_secs(60), wait_until_stuck(&context)).await;
        assert_eq!(stuck, Ok(Stuck::Unanswered));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_gets_answers_is_stuck_only_if_a_reconciliation_never_ends() {
        let context = context(ApiServer::default().client());
        let work = async {
            supervise(sleep(RECONCILIATION_MAX / 2), &context).await;
            supervise(pending::<()>(), &context).await;
        };
        let began = Instant::now();
        tokio::select! {
            () = work => unreachable!(),
            stuck = wait_until_stuck(&context) => assert_eq!(stuck, Stuck::Overdue),
        }
        assert!(began.elapsed() >= RECONCILIATION_MAX * 3 / 2);
    }
}
