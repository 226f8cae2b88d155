//! An MDS that may not raise its state to the floor exits before it writes.

use curve_wire::proto::mds_peer_server::MdsPeer;
use curve_wire::proto::{DescribeRequest, JoinRequest, JoinResponse, PeerDescription};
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

/// Starts an MDS that has no device yet, and returns its error.
async fn refusal(options: MdsOptions) -> String {
    let device = options.data_dir.join(DEVICE_FILE);
    std::fs::create_dir_all(&options.data_dir).expect("a directory");
    let error = run(options, tokio::time::sleep(TIMEOUT)).await.expect_err("it must not start");
    assert!(!device.exists());
    error.to_string()
}

#[tokio::test]
async fn a_hold_below_the_floor_stops_an_mds() {
    let cluster = Cluster::prepare(1).await;
    let error = refusal(MdsOptions { feature_level: Some(1), ..cluster.options(0) }).await;
    assert!(error.contains("is held at 1"), "{error}");
    std::fs::write(cluster.data_dir(0).join(feature_level_hold::FILE), "0\n").expect("write");
    let error = refusal(cluster.options(0)).await;
    assert!(error.contains("is held at 0") && error.contains("feature-level-hold"), "{error}");
}

#[tokio::test]
async fn an_mds_does_not_start_beside_an_old_one() {
    let cluster = Cluster::prepare(3).await;
    let old = cluster.options(1);
    let identity = Certificates::load(&old.tls_dir).expect("certificates");
    let listener = net::bind(old.listen_grpc).await.expect("listen");
    let routes = Routes::new(MdsPeerServer::new(OldPeer));
    let error = tokio::select! {
        served = serve_grpc(routes, listener, &identity, "", || ()) => panic!("{served:?}"),
        error = refusal(cluster.options(0)) => error,
    };
    assert!(error.contains("mds mds-1 runs a version before 0.3.0: upgrade to"), "{error}");
}
