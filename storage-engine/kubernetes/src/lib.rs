//! The Kubernetes client of the operator, the CSI controller and the agent.
//!
//! kube's default client waits forever for a server that has lost power, and repeats a refused
//! request for minutes. This one sends each request once and bounds its time, so that the caller
//! decides again before it retries. It is for pods, and ignores the proxy of a kubeconfig.

use std::time::Duration;

use http::{Request, Response};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::{Body, ConfigExt};
use kube::{Client, Config, Error};
use tower::{BoxError, ServiceBuilder};

#[derive(Clone, Copy)]
struct Timeouts {
    /// For a machine that acknowledges no packets. This ends watches and idle connections too.
    peer: Duration,
    /// For a whole response, or the head of a watch's. It covers a frozen server, and a dead one
    /// behind a load balancer.
    request: Duration,
}

/// A request may wait for several admission webhooks that are down, 10 s for each by default.
const TIMEOUTS: Timeouts =
    Timeouts { peer: Duration::from_secs(8), request: Duration::from_secs(30) };

/// A client with the configuration of the pod, or of the kubeconfig.
pub async fn infer_client() -> Result<Client, Error> {
    client(Config::infer().await.map_err(Error::InferConfig)?)
}

pub fn client(config: Config) -> Result<Client, Error> {
    build(config, TIMEOUTS)
}

fn build(config: Config, timeouts: Timeouts) -> Result<Client, Error> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_connect_timeout(Some(timeouts.peer / 2));
    tcp.set_keepalive(Some(timeouts.peer / 2));
    tcp.set_keepalive_interval(Some(Duration::from_secs(1)));
    tcp.set_tcp_user_timeout(Some(timeouts.peer));
    let pool = legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        // By the time that one request to a frozen server fails, its idle connections are gone.
        .pool_idle_timeout(timeouts.request / 2)
        .build::<_, Body>(config.rustls_https_connector_with_connector(tcp)?);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(pool);
    let inner = Client::new(service, &config.default_namespace);
    let bounded = tower::service_fn(move |request| send(inner.clone(), request, timeouts.request));
    Ok(Client::new(bounded, config.default_namespace))
}

async fn send(
    client: Client,
    request: Request<Body>,
    limit: Duration,
) -> Result<Response<Body>, Error> {
    let query = request.uri().query().unwrap_or_default();
    let is_watch = query.split('&').any(|pair| pair == "watch=true");
    let exchange = async {
        let (head, body) = client.send(request).await?.into_parts();
        let is_stream = is_watch && head.status.is_success();
        let body = if is_stream { body } else { Body::from(body.collect_bytes().await?) };
        Ok(Response::from_parts(head, body))
    };
    tokio::time::timeout(limit, exchange).await.unwrap_or_else(|_| {
        Err(Error::Service(format!("the API server did not answer within {limit:?}").into()))
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::Api;
    use socket2::{SockFilter, SockRef};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const NEVER: Duration = Duration::from_secs(3600);
    const SOON: Duration = Duration::from_secs(2);
    const UNFINISHED: &str = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{";

    async fn start(timeouts: Timeouts) -> (Client, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut config = Config::new(url.parse().unwrap());
        config.root_cert = Some(Vec::new());
        (build(config, timeouts).unwrap(), listener)
    }

    /// Accepts one connection, and answers its first request.
    async fn answer(listener: &TcpListener, response: &str) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn a_refused_eviction_is_not_repeated() {
        let (client, listener) = start(Timeouts { peer: NEVER, request: NEVER }).await;
        let refusal = "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n";
        let (pods, params) = (Api::<Pod>::default_namespaced(client), Default::default());
        let (evicted, _stream) = tokio::join!(pods.evict("a", &params), answer(&listener, refusal));
        assert!(matches!(&evicted, Err(Error::Api(status)) if status.code == 429), "{evicted:?}");
    }

    #[tokio::test]
    async fn a_request_fails_if_the_server_freezes_before_or_within_its_response() {
        let freeze = async |response| {
            let (client, listener) = start(Timeouts { peer: NEVER, request: SOON }).await;
            let error = tokio::select! {
                version = client.apiserver_version() => version.unwrap_err(),
                () = async {
                    let _open = answer(&listener, response).await;
                    std::future::pending().await
                } => unreachable!(),
            };
            assert!(error.to_string().contains("did not answer within 2s"), "{error}");
        };
        tokio::join!(freeze(""), freeze(UNFINISHED));
    }

    #[tokio::test]
    async fn a_watch_ends_when_the_machine_of_its_server_goes_silent() {
        let (client, listener) = start(Timeouts { peer: SOON * 2, request: NEVER }).await;
        let watch = Request::get("/api/v1/nodes?&watch=true").body(Body::empty()).unwrap();
        let (response, stream) = tokio::join!(client.send(watch), answer(&listener, UNFINISHED));
        // The classic BPF program `ret #0` drops every packet that arrives for this socket.
        SockRef::from(&stream).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).unwrap();
        response.unwrap().into_body().collect_bytes().await.unwrap_err();
    }
}
