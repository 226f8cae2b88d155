//! An MDS that may not raise its state to the floor exits before it writes.

use curve_api::proto::mds_peer_server::MdsPeer;
use curve_api::proto::{DescribeRequest, JoinRequest, JoinResponse, PeerDescription};
use tonic::Response;

use super::*;

/// A member of version 0.1.0.
struct OldPeer;

#[tonic::async_trait]
impl MdsPeer for OldPeer {
    async fn describe(
        &self,
        _: tonic::Request<DescribeRequest>,
    ) -> Result<Response<PeerDescription>, Status> {
        let name = "mds-1".to_owned();
        Ok(Response::new(PeerDescription { name, member: true, ..Default::default() }))
    }

    async fn join(&self, _: tonic::Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(Status::unavailable("not the leader"))
    }
}

/// Starts the first MDS, which has no device yet, and returns its error.
async fn refusal(options: MdsOptions) -> String {
    let error = run(options, sleep(Duration::from_secs(60))).await.expect_err("it must not start");
    assert!(script::devices().disk(&device_path(0)).is_none());
    error.to_string()
}

#[test]
fn a_hold_below_the_floor_stops_an_mds() {
    script::run(async || {
        let cluster = Cluster::prepare(1);
        let error = refusal(MdsOptions { feature_level: Some(1), ..cluster.options(0) }).await;
        assert!(error.contains("is held at 1"), "{error}");
        std::fs::write(data_dir(0).join(feature_level_hold::FILE), "0\n").expect("write");
        let error = refusal(cluster.options(0)).await;
        assert!(error.contains("is held at 0") && error.contains("feature-level-hold"), "{error}");
    });
}

#[test]
fn an_mds_does_not_start_beside_an_old_one() {
    script::run(async || {
        let cluster = Cluster::prepare(3);
        let identity = Certificates::load(&data_dir(1)).expect("certificates");
        script::start(HOSTS[1], async move {
            let listener = net::bind(any_address(GRPC_PORT)).await.expect("listen");
            let routes = Routes::new(MdsPeerServer::new(OldPeer));
            serve_grpc(routes, listener, &identity, "", || ()).await.expect("serve");
        })
        .await;
        let error = refusal(cluster.options(0)).await;
        assert!(error.contains("mds mds-1 runs a version before 0.3.0: upgrade to"), "{error}");
    });
}
