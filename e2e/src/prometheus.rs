//! A Prometheus server on loopback.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};

use crate::playground::{Running, run};
use crate::wait;

pub struct Prometheus {
    address: SocketAddr,
    _process: Running,
}

impl Prometheus {
    /// Paths in `config` are relative to `directory`. Scrapes and evaluates more often than it says.
    pub fn start(mut command: Command, directory: &Path, mut config: Value) -> Result<Self> {
        config["global"] = json!({"scrape_interval": "3s", "evaluation_interval": "1s"});
        fs::write(directory.join("prometheus.json"), config.to_string())?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;

        command
            .args(["--config.file=prometheus.json", "--storage.tsdb.path=tsdb"])
            .arg(format!("--web.listen-address={address}"));
        command.current_dir(directory).stderr(File::create(directory.join("prometheus.log"))?);
        Ok(Self { address, _process: Running::start(&mut command)? })
    }

    fn get(&self, path: &str, parameter: &str) -> Result<Value> {
        let url = format!("http://{}/api/v1/{path}", self.address);
        Ok(serde_json::from_str(&run(
            "curl",
            &["-sSG", "--noproxy", "*", "--data-urlencode", parameter, &url],
        )?)?)
    }

    /// Waits until the query returns a number.
    pub fn wait_for(&self, query: &str) -> Result<()> {
        let found = wait::until(query, || {
            let reply =
                self.get("query", &format!("query={query}")).map_err(|error| error.to_string())?;
            let mut series = reply["data"]["result"].as_array().into_iter().flatten();
            if series.any(|one| one["value"][1] != "NaN") { Ok(()) } else { Err(reply.to_string()) }
        });
        found.or_else(|error| {
            let targets = self.get("targets", "state=active")?;
            let targets = targets["data"]["activeTargets"].as_array().into_iter().flatten();
            let lines = targets.map(|one| format!("{} {}\n", one["labels"], one["lastError"]));
            Err(error.context(String::from_iter(lines)))
        })
    }
}
