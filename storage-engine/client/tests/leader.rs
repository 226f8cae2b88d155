//! The MDS client against scripted followers, leaders, errors and unreachable servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::mds_admin_server::{MdsAdmin, MdsAdminServer};
use curve_api::proto::*;
use curve_client::{CreatePool, MdsClient, MdsErrorKind};
use curve_testbed::script::{HOST, run};
use curve_wire::pki::{Authority, Role};
use curve_wire::{net, tls};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Answers each pool creation with the next status, then with success.
#[derive(Clone, Default)]
struct Script {
    statuses: Arc<Mutex<Vec<Status>>>,
    request_ids: Arc<Mutex<Vec<Bytes>>>,
}

#[tonic::async_trait]
impl MdsAdmin for Script {
    async fn fence_node(
        &self,
        _: Request<curve_api::proto::FenceNodeRequest>,
    ) -> Result<Response<curve_api::proto::FenceNodeResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn set_encryption(
        &self,
        _: Request<curve_api::proto::SetEncryptionRequest>,
    ) -> Result<Response<curve_api::proto::SetEncryptionResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn set_nodes(
        &self,
        _: Request<curve_api::proto::Nodes>,
    ) -> Result<Response<curve_api::proto::SetNodesResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn put_standby_record(
        &self,
        _: Request<curve_api::proto::PutStandbyRecordRequest>,
    ) -> Result<Response<curve_api::proto::PutStandbyRecordResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn list_standby_records(
        &self,
        _: Request<curve_api::proto::ListStandbyRecordsRequest>,
    ) -> Result<Response<curve_api::proto::ListStandbyRecordsResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn create_pool(
        &self,
        request: Request<CreatePoolRequest>,
    ) -> Result<Response<Pool>, Status> {
        let request = request.into_inner();
        self.request_ids.lock().push(request.request_id);
        match self.statuses.lock().pop() {
            Some(status) => Err(status),
            None => Ok(Response::new(Pool { name: request.name, ..Pool::default() })),
        }
    }

    async fn get_status(
        &self,
        _: Request<GetStatusRequest>,
    ) -> Result<Response<ClusterStatus>, Status> {
        std::future::pending().await
    }

    async fn list_pools(
        &self,
        _: Request<ListPoolsRequest>,
    ) -> Result<Response<ListPoolsResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn pause_schedulers(
        &self,
        _: Request<PauseSchedulersRequest>,
    ) -> Result<Response<PauseSchedulersResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn hold_feature_level(
        &self,
        _: Request<HoldFeatureLevelRequest>,
    ) -> Result<Response<HoldFeatureLevelResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn start_scrub(
        &self,
        _: Request<StartScrubRequest>,
    ) -> Result<Response<StartScrubResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn get_scrubs(&self, _: Request<GetScrubsRequest>) -> Result<Response<Scrubs>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn list_copysets(
        &self,
        _: Request<ListCopysetsRequest>,
    ) -> Result<Response<ListCopysetsResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn recover_copysets(
        &self,
        _: Request<RecoverCopysetsRequest>,
    ) -> Result<Response<RecoverCopysetsResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn restore_cluster(
        &self,
        _: Request<RestoreClusterRequest>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn restore_cluster_from_file(
        &self,
        _: Request<RestoreClusterFromFileRequest>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn save_cluster(
        &self,
        _: Request<SaveClusterRequest>,
    ) -> Result<Response<SaveClusterResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn set_duty(
        &self,
        _: Request<SetDutyRequest>,
    ) -> Result<Response<SetDutyResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn set_scrub_schedule(
        &self,
        _: Request<SetScrubScheduleRequest>,
    ) -> Result<Response<SetScrubScheduleResponse>, Status> {
        Err(Status::unimplemented("not part of the script"))
    }

    async fn delete_pool(
        &self,
        _: Request<DeletePoolRequest>,
    ) -> Result<Response<DeletePoolResponse>, Status> {
        Err(Status::not_found("no pool \"x\""))
    }
}

fn unused_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(1000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

async fn serve(authority: &Authority, script: Script) -> String {
    tls::install_crypto_provider();
    let port = unused_port();
    let listener = net::bind(([0, 0, 0, 0], port).into()).await.expect("bind");
    let identity = authority.issue(Role::Mds, "mds").expect("a certificate");
    let served = tonic::transport::Server::builder()
        .add_service(MdsAdminServer::new(script))
        .serve_with_incoming(tls::Certificates::from(&identity).incoming(listener));
    tokio::spawn(served);
    format!("{HOST}:{port}")
}

/// An address that refuses connections.
fn closed_port() -> String {
    format!("{HOST}:{}", unused_port())
}

fn client(authority: &Authority, endpoints: &[String]) -> MdsClient {
    let identity = authority.issue(Role::Admin, "test").expect("a certificate");
    MdsClient::connect(endpoints, &identity).expect("valid endpoints")
}

fn pool() -> CreatePool {
    CreatePool {
        name: "p".into(),
        replicas: 3,
        failure_domain: FailureDomain::Host,
        device_class: String::new(),
        overcommit_percent: None,
        allows_single_replica: false,
    }
}

#[test]
fn the_leader_is_found_and_remembered_and_a_retry_repeats_the_request_id() {
    run(async || {
        let authority = Authority::generate("test").expect("an authority");
        let (follower, leader) = (Script::default(), Script::default());
        let not_leader = || Status::unavailable("not the leader");
        *follower.statuses.lock() = vec![not_leader(), not_leader(), not_leader()];
        *leader.statuses.lock() = vec![not_leader()];
        let endpoints = [
            closed_port(),
            serve(&authority, follower.clone()).await,
            serve(&authority, leader.clone()).await,
        ];
        let client = client(&authority, &endpoints);
        assert_eq!(client.create_pool(pool()).await.expect("found").name, "p");
        let ids = [follower.request_ids.clone(), leader.request_ids.clone()];
        let ids: Vec<Bytes> = ids.iter().flat_map(|ids| ids.lock().clone()).collect();
        assert_eq!(ids.len(), 4, "two rounds");
        assert!(ids.iter().all(|id| id.len() == 16 && *id == ids[0]), "{ids:?}");

        client.create_pool(pool()).await.expect("remembered");
        assert_eq!(follower.request_ids.lock().len(), 2);
        assert_ne!(leader.request_ids.lock()[2], ids[0], "another call");
    });
}

#[test]
fn a_server_error_is_returned_to_the_caller() {
    run(async || {
        let authority = Authority::generate("test").expect("an authority");
        let script = Script::default();
        let status = Status::resource_exhausted("pool \"p\" is full: 3 of 3 GiB");
        *script.statuses.lock() = vec![status];
        let client = client(&authority, &[serve(&authority, script.clone()).await]);
        let error = client.create_pool(pool()).await.expect_err("full");
        assert_eq!(error.kind, MdsErrorKind::Exhausted);
        assert_eq!(error.to_string(), "create pool: pool \"p\" is full: 3 of 3 GiB");
        let error = client.delete_pool("x").await.expect_err("none");
        assert_eq!(error.kind, MdsErrorKind::NotFound);
    });
}

/// For example an attach that a newer attachment fenced before the response arrived. A retry with
/// the same request id could only get the same error.
#[test]
fn an_aborted_request_is_not_retried() {
    run(async || {
        let authority = Authority::generate("test").expect("an authority");
        let script = Script::default();
        let overtaken = Status::aborted("fenced by a newer attachment: attach again");
        *script.statuses.lock() = vec![overtaken];
        let client = client(&authority, &[serve(&authority, script.clone()).await]);
        let error = client.create_pool(pool()).await.expect_err("overtaken");
        assert_eq!(error.kind, MdsErrorKind::Unavailable);
        assert_eq!(script.request_ids.lock().len(), 1);
    });
}

#[test]
fn without_a_leader_a_call_ends_at_its_deadline_and_says_why() {
    run(async || {
        let authority = Authority::generate("test").expect("an authority");
        let endpoints = [closed_port(), closed_port()];
        let client = client(&authority, &endpoints).with_deadline(Duration::from_millis(300));
        let began = Instant::now();
        let error = client.list_pools().await.expect_err("no server listens");
        assert!(began.elapsed() < Duration::from_millis(310), "took {:?}", began.elapsed());
        assert_eq!(error.kind, MdsErrorKind::Unavailable);
        assert!(error.message.contains("0.3 s") && error.message.contains("refused"), "{error}");
        assert!(endpoints.iter().all(|member| error.message.contains(member)), "{error}");
        let silent = [serve(&authority, Script::default()).await];
        let client = self::client(&authority, &silent).with_deadline(Duration::from_millis(300));
        let error = client.status().await.expect_err("no answer");
        assert!(error.message.contains("no answer"), "{error}");
    });
}

#[test]
fn a_leader_that_cannot_serve_a_call_is_not_reported_as_missing() {
    run(async || {
        let authority = Authority::generate("test").expect("an authority");
        let script = Script::default();
        *script.statuses.lock() = vec![Status::unavailable("copyset 3 has no quorum"); 1000];
        let endpoints = [serve(&authority, script).await, closed_port()];
        let client = client(&authority, &endpoints).with_deadline(Duration::from_secs(3));
        let error = client.create_pool(pool()).await.expect_err("it never succeeds");
        assert!(error.message.contains("copyset 3 has no quorum"), "{error}");
        assert!(!error.message.contains("no MDS leader"), "{error}");
    });
}

#[test]
fn a_client_of_another_cluster_is_refused() {
    run(async || {
        let authority = Authority::generate("test").expect("an authority");
        let other = Authority::generate("test").expect("an authority");
        let endpoints = [serve(&authority, Script::default()).await];
        let client = client(&other, &endpoints).with_deadline(Duration::from_millis(300));
        let error = client.create_pool(pool()).await.expect_err("a stranger");
        assert_eq!(error.kind, MdsErrorKind::Unavailable);
    });
}
