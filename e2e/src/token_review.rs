//! A mock of the Kubernetes TokenReview API on loopback, for Vault's Kubernetes auth method.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

pub struct TokenReview {
    pub address: SocketAddr,
    /// Dropping the runtime stops the server.
    _runtime: Runtime,
}

impl TokenReview {
    /// Accepts only the token that `valid` has at the time, as the ServiceAccount `curve/demo-mds`.
    pub fn start(valid: &Path) -> Result<Self> {
        let (runtime, valid) = (Runtime::new()?, valid.to_owned());
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?;
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let valid = valid.clone();
                let service = service_fn(move |request| review(request, valid.clone()));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(Self { address, _runtime: runtime })
    }
}

async fn review(request: Request<Incoming>, valid: PathBuf) -> Result<Response<Full<Bytes>>> {
    let mut review: Value = serde_json::from_slice(&request.collect().await?.to_bytes())?;
    let valid = std::fs::read_to_string(valid).unwrap_or_default();
    review["status"] = json!({
        "authenticated": review["spec"]["token"] == valid.trim(),
        "audiences": ["vault"],
        "user": {"username": "system:serviceaccount:curve:demo-mds", "uid": "1"},
    });
    Ok(Response::new(review.to_string().into()))
}
