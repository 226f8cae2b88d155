use std::convert::Infallible;
use std::sync::Arc;

use http::{Method, Request, Response};
use http_body_util::BodyExt;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// An API server with one Lease, which checks resource versions.
#[derive(Clone, Default)]
struct Server(Arc<Mutex<Option<Value>>>);

#[derive(Clone, Copy, PartialEq, Default)]
enum Link {
    #[default]
    Up,
    /// Goes down at the next write, which is delayed and not lost.
    DownAtWrite,
    Down,
}

/// The network between one replica and the server.
#[derive(Default)]
struct Network {
    link: Link,
    latency: Duration,
    delayed_write: Option<Value>,
}

impl Server {
    fn answer(&self, method: &Method, mut lease: Value) -> (u16, Value) {
        let failure = |code: u16, reason: &str| {
            (code, json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason}))
        };
        let mut stored = self.0.lock();
        if method == Method::GET {
            return stored.clone().map_or(failure(404, "NotFound"), |lease| (200, lease));
        }
        let version_of =
            |lease: &Value| lease["metadata"]["resourceVersion"].as_str()?.parse::<u64>().ok();
        let version = stored.as_ref().and_then(version_of);
        if version_of(&lease) != version {
            return failure(409, "Conflict");
        }
        lease["metadata"]["resourceVersion"] = json!((version.unwrap_or(0) + 1).to_string());
        (200, stored.insert(lease).clone())
    }

    fn spec(&self) -> Value {
        self.0.lock().as_ref().expect("the Lease exists")["spec"].clone()
    }

    fn set_spec(&self, spec: Value) {
        let mut lease = self.0.lock().clone().unwrap_or(json!({"metadata": {"name": LEASE}}));
        lease["spec"] = spec;
        assert_eq!(self.answer(&Method::PUT, lease).0, 200);
    }

    async fn serve(self, network: Arc<Mutex<Network>>, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let latency = network.lock().latency;
        sleep(latency).await;
        let is_down = {
            let mut network = network.lock();
            if network.link == Link::DownAtWrite && parts.method != Method::GET {
                network.link = Link::Down;
                network.delayed_write = Some(body.clone());
            }
            network.link == Link::Down
        };
        if is_down {
            return std::future::pending().await;
        }
        let (code, answer) = self.answer(&parts.method, body);
        let body = Body::from(answer.to_string().into_bytes());
        Response::builder().status(code).body(body).expect("a response")
    }

    fn replica(&self, name: &str) -> (Election, Arc<Mutex<Network>>) {
        let network = Arc::<Mutex<Network>>::default();
        let (server, own) = (self.clone(), network.clone());
        let service = tower::service_fn(move |request| {
            let served = server.clone().serve(own.clone(), request);
            async move { Ok::<_, Infallible>(served.await) }
        });
        (Election::new(Client::new(service, "curve"), "curve", name.to_owned()), network)
    }
}

/// Fails if the leader loses the Lease, or the follower takes it, within a few of its durations.
async fn assert_stable(leader: &mut Election, deadline: Instant, follower: &mut Election) {
    tokio::select! {
        lost = leader.keep(deadline) => panic!("{lost}"),
        _ = follower.acquire() => panic!("the follower has taken the Lease"),
        () = sleep(4 * LEASE_DURATION) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_the_lease_and_its_release_hands_it_over_at_once() {
    let server = Server::default();
    let [(mut first, _), (mut second, _)] = ["first", "second"].map(|name| server.replica(name));
    let deadline = first.acquire().await;
    assert_stable(&mut first, deadline, &mut second).await;
    first.release().await;
    assert_eq!(server.spec(), json!({"leaseTransitions": 1}));
    timeout(ATTEMPT_PAUSE, second.acquire()).await.expect("the Lease is free");
    let spec = server.spec();
    assert_eq!((&spec["holderIdentity"], &spec["leaseTransitions"]), (&json!("second"), &json!(2)));
    assert!(spec["renewTime"].is_string() && spec["leaseDurationSeconds"] == 15, "{spec}");
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_stops_before_the_next_starts_and_cannot_disturb_it_later() {
    let server = Server::default();
    let [(mut old, network), (mut new, _)] = ["old", "new"].map(|name| server.replica(name));
    let deadline = old.acquire().await;
    network.lock().link = Link::DownAtWrite;
    let began = Instant::now();
    let stopped = async { (old.keep(deadline).await, began.elapsed()) };
    let started = async { (new.acquire().await, began.elapsed()) };
    let both = timeout(HOUR, async { tokio::join!(stopped, started) });
    let (stopped, (deadline, started_after)) = both.await.expect("a change of the leader");
    assert_eq!((stopped, started_after), ((LeaseLost::Expired, RENEW_DEADLINE), LEASE_DURATION));

    let (spec, outage) = (server.spec(), std::mem::take(&mut *network.lock()));
    let renewal = outage.delayed_write.expect("a renewal was in flight");
    assert_eq!(server.answer(&Method::PUT, renewal).0, 409);
    old.release().await;
    assert_eq!(server.spec(), spec);
    assert_stable(&mut new, deadline, &mut old).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_survives_a_hanging_request_the_deletion_of_the_lease_and_a_slow_server() {
    let server = Server::default();
    let [(mut leader, network), (mut follower, _)] = ["a", "b"].map(|name| server.replica(name));
    let deadline = leader.acquire().await;
    let faults = async {
        network.lock().link = Link::Down;
        sleep(REQUEST_TIMEOUT).await;
        network.lock().link = Link::Up;
        sleep(LEASE_DURATION).await;
        server.0.lock().take();
        sleep(LEASE_DURATION).await;
        network.lock().latency = REQUEST_TIMEOUT - ATTEMPT_PAUSE;
    };
    tokio::join!(faults, assert_stable(&mut leader, deadline, &mut follower));
    assert_eq!(server.spec()["holderIdentity"], "a");
}

#[tokio::test(start_paused = true)]
async fn a_leader_stops_when_it_finds_another_holder() {
    let server = Server::default();
    let (mut leader, _) = server.replica("leader");
    let deadline = leader.acquire().await;
    server.set_spec(json!({"holderIdentity": "other"}));
    assert_eq!(timeout(3 * ATTEMPT_PAUSE, leader.keep(deadline)).await, Ok(LeaseLost::Taken));
}

#[tokio::test(start_paused = true)]
async fn a_wrong_clock_of_the_holder_does_not_change_the_expiry() {
    for year in [2001, 2201] {
        let server = Server::default();
        let renewed_at = format!("{year}-01-01T00:00:00.000000Z");
        server.set_spec(json!({"holderIdentity": "other", "renewTime": renewed_at}));
        let began = Instant::now();
        timeout(HOUR, server.replica("follower").0.acquire()).await.expect("the Lease expires");
        assert_eq!(began.elapsed(), LEASE_DURATION, "{year}");
    }
}
