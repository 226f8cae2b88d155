//! Detects a leader that renews its Lease but cannot reach the API server, so that another replica
//! takes over, and cancels reconciliations that do not end.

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
#[error("the controllers have not reached the API server for {UNANSWERED_MAX:?}")]
pub(super) struct Stuck;

#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum RoundError<E> {
    #[error(transparent)]
    Failed(E),
    #[error("cancelled after {RECONCILIATION_MAX:?}")]
    Cancelled,
}

/// Runs a reconciliation, and cancels it if it takes too long. The next one continues its work, as
/// after a restart.
pub(super) async fn supervise<T, E>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, RoundError<E>> {
    match timeout(RECONCILIATION_MAX, work).await {
        Ok(result) => result.map_err(RoundError::Failed),
        Err(_) => Err(RoundError::Cancelled),
    }
}

/// Completes once this replica should give up the Lease. The election has connections of its own,
/// which may lead to another API server.
pub(super) async fn wait_until_stuck(context: &Context) -> Stuck {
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
    Stuck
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
        assert_eq!(stuck, Ok(Stuck));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reconciliation_that_never_ends_is_cancelled_and_the_leader_stays() {
        let context = context(ApiServer::default().client());
        let began = Instant::now();
        tokio::select! {
            result = supervise(pending::<Result<(), ()>>()) => {
                assert_eq!(result, Err(RoundError::Cancelled));
            }
            stuck = wait_until_stuck(&context) => panic!("{stuck}"),
        }
        assert!(began.elapsed() >= RECONCILIATION_MAX);
    }
}
