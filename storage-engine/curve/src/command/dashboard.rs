//! `curve dashboard`: its flags, and opening the page in a browser.

use std::io::{IsTerminal, Write};
use std::net::Ipv4Addr;
use std::process::Stdio;

use anyhow::{Context, Result};
use curve_dashboard::Dashboard;
use curve_report::inventory::Entry;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::shell_word;
use crate::plugin::{self, NamespaceOf};
use crate::pods;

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
        let add_pods = async |entries: &mut [Entry]| pods::add_pods(&cluster, entries).await;
        let dashboard = Dashboard::load(cluster.mds.clone(), add_pods, command).await;
        let token = uuid::Uuid::new_v4().simple().to_string();
        let url = format!("http://{}/{token}/", listener.local_addr()?);
        let stop = lifetime::stop_signal()?;
        println!("{url}");
        // Without a browser, the printed URL has to do.
        let _redirect = (!args.no_open && std::io::stdout().is_terminal()).then(|| open(&url));
        tokio::select! {
            () = stop => {}
            () = dashboard.serve(listener.into(), &token) => {}
        }
        Ok(())
    })
}

/// Other users can see a browser's arguments, so it gets a private file that redirects to `url`.
fn open(url: &str) -> std::io::Result<NamedTempFile> {
    // A browser in a snap has a `/tmp` of its own.
    let dir = std::env::home_dir().unwrap_or_else(std::env::temp_dir);
    let mut file =
        tempfile::Builder::new().prefix("curve-dashboard.").suffix(".html").tempfile_in(dir)?;
    writeln!(file, "<!DOCTYPE html><meta http-equiv=\"refresh\" content=\"0; url={url}\">")?;
    let mut browser = tokio::process::Command::new("xdg-open");
    browser.arg(file.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    browser.spawn()?;
    Ok(file)
}
