//! The `MdsTopology` service, which streams copyset locations to watchers.

use std::pin::Pin;

use curve_api::proto::mds_topology_server::MdsTopology;
use curve_api::proto::{Topology, WatchRequest};
use curve_wire::pki::Role;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::Service;

const WATCHERS: [Role; 6] =
    [Role::Agent, Role::Admin, Role::Csi, Role::Operator, Role::Chunkserver, Role::Gateway];

#[tonic::async_trait]
impl MdsTopology for Service {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<Topology, Status>> + Send>>;

    /// Ends with UNAVAILABLE when this process loses leadership; the watcher then tries another
    /// MDS.
    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.admit(&request, &WATCHERS).await?;
        let mut over = false;
        let stream = WatchStream::new(self.0.topology.subscribe())
            .map(|topology| match topology {
                Some(topology) => Ok(topology.as_ref().clone()),
                None => Err(Status::unavailable("not the leader")),
            })
            .take_while(move |item| !std::mem::replace(&mut over, item.is_err()));
        Ok(Response::new(Box::pin(stream)))
    }
}
