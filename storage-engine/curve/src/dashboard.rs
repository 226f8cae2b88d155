//! `curve dashboard`: a read-only page on loopback. It is rendered here and has no scripts.

mod advice;
mod chart;
mod model;
mod page;
mod tables;

use std::convert::Infallible;
use std::io::IsTerminal;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use curve_wire::net::Listener;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use self::model::Model;
use crate::cluster::ClusterArgs;
use crate::lifetime;
use crate::output::shell_word;
use crate::plugin::{self, NamespaceOf};

const POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'";

#[derive(clap::Args)]
#[command(after_help = "Example:
  kubectl curve dashboard
  curve dashboard --config /var/tmp/curve/client.toml --port 8080 --no-open")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Port on 127.0.0.1. Defaults to a free one.
    #[arg(short, long)]
    port: Option<u16>,
    /// Only print the URL, and do not start a browser.
    #[arg(long)]
    no_open: bool,
}

pub fn run(args: Args) -> Result<()> {
    lifetime::run_command(async move {
        let cluster = args.cluster.open(NamespaceOf::Cluster).await?;
        let port = args.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.with_context(|| format!("listen on --port {port}"))?;
        let command = match plugin::flags().zip(cluster.kubernetes.as_ref()) {
            Some((flags, target)) => flags.command_for(&target.cluster),
            None => format!(
                "CURVE_CONFIG={} curve",
                shell_word(&args.cluster.path()?.to_string_lossy())
            ),
        };
        let model = Arc::new(model::load(&cluster, command).await);
        let (url, stop) = (format!("http://{}/", listener.local_addr()?), lifetime::stop_signal()?);
        println!("{url}");
        if !args.no_open && std::io::stdout().is_terminal() {
            let mut open = tokio::process::Command::new("xdg-open");
            // Without a browser, the printed URL has to do.
            let _ = open
                .arg(&url)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn();
        }
        tokio::select! {
            () = stop => {}
            () = model::keep_current(&cluster, &model) => {}
            () = serve(listener.into(), &model) => {}
        }
        Ok(())
    })
}

async fn serve(listener: Listener, model: &Arc<Mutex<Model>>) {
    loop {
        let ((stream, _), model) = (listener.accept().await, model.clone());
        let service = service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(respond(&request, &model.lock())))
        });
        tokio::spawn(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

fn respond(request: &Request<Incoming>, model: &Model) -> Response<Full<Bytes>> {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let (status, body) = match (request.method(), request.uri().path()) {
        // Otherwise any website could read the page, by resolving its own name to 127.0.0.1.
        _ if !matches!(
            host.and_then(|host| host.split(':').next()),
            Some("127.0.0.1" | "localhost")
        ) =>
        {
            (StatusCode::FORBIDDEN, "Open this page as 127.0.0.1 or localhost.".to_owned())
        }
        (&Method::GET | &Method::HEAD, path @ ("/" | "/paused")) => {
            (StatusCode::OK, page::render(model, path == "/").into_string())
        }
        (&Method::GET | &Method::HEAD, _) => (StatusCode::NOT_FOUND, "Not found.".to_owned()),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.".to_owned()),
    };
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "text/html; charset=utf-8")
        .header(header::CONTENT_SECURITY_POLICY, POLICY)
        .header(header::CACHE_CONTROL, "no-store")
        .body(body.into())
        .expect("the headers are constants")
}
