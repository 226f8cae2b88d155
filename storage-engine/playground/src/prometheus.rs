//! `DIR/prometheus.yml`, with which Prometheus discovers and scrapes a playground's servers.

use std::path::Path;

use anyhow::{Context, Result};

use crate::plan::{Plan, loopback};

pub fn write_config(dir: &Path, plan: &Plan) -> Result<()> {
    let tls = |role: &str| {
        format!(
            "tls_config: {{server_name: {role}.curve.internal, ca_file: tls/scraper/ca.crt, \
             cert_file: tls/scraper/tls.crt, key_file: tls/scraper/tls.key}}"
        )
    };
    let mut lines = vec!["global: {scrape_interval: 15s}".to_owned(), "scrape_configs:".to_owned()];
    for role in ["mds", "chunkserver"] {
        lines.push(format!("- job_name: curve-{role}\n  scheme: https"));
        lines.push(format!("  {}\n  http_sd_configs:", tls(role)));
        for mds in &plan.mds {
            lines.push(format!("  - url: https://{}/targets/{role}", loopback(mds.metrics)));
            lines.push(format!("    refresh_interval: 15s\n    {}", tls("mds")));
        }
    }
    let path = dir.join("prometheus.yml");
    std::fs::write(&path, lines.join("\n") + "\n")
        .with_context(|| format!("write {}", path.display()))
}
