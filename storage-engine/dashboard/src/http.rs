//! Serves the page to browsers on this machine. Other users can connect too, so every path starts
//! with a secret token.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use curve_wire::net::Listener;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;

use crate::model::Model;
use crate::page;

const POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'";

pub async fn serve(listener: Listener, token: &str, model: &Arc<Mutex<Model>>) {
    loop {
        let ((stream, _), model) = (listener.accept().await, model.clone());
        let token = token.to_owned();
        let service = service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(respond(&request, &token, &model.lock())))
        });
        tokio::spawn(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

/// The rest of a path after the token. The time taken does not tell how much of the token matches.
fn after_token<'a>(path: &'a str, token: &str) -> Option<&'a str> {
    let (given, rest) = path.strip_prefix('/')?.split_at_checked(token.len())?;
    let difference = given.bytes().zip(token.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b));
    (difference == 0 && rest.starts_with('/')).then_some(rest)
}

fn respond(request: &Request<Incoming>, token: &str, model: &Model) -> Response<Full<Bytes>> {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let (status, body) = match (request.method(), after_token(request.uri().path(), token)) {
        // Otherwise any website could read the page, by resolving its own name to 127.0.0.1.
        _ if !matches!(
            host.and_then(|host| host.split(':').next()),
            Some("127.0.0.1" | "localhost")
        ) =>
        {
            (StatusCode::FORBIDDEN, "Open this page as 127.0.0.1 or localhost.".to_owned())
        }
        (_, None) => (StatusCode::FORBIDDEN, "Open the URL that the command printed.".to_owned()),
        (&Method::GET | &Method::HEAD, Some(path @ ("/" | "/paused"))) => {
            (StatusCode::OK, page::render(model, path == "/").into_string())
        }
        (&Method::GET | &Method::HEAD, _) => (StatusCode::NOT_FOUND, "Not found.".to_owned()),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.".to_owned()),
    };
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "text/html; charset=utf-8")
        .header(header::CONTENT_SECURITY_POLICY, POLICY)
        .header(header::REFERRER_POLICY, "no-referrer")
        .header(header::CACHE_CONTROL, "no-store")
        .body(body.into())
        .expect("the headers are constants")
}
