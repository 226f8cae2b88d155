//! Counts the Raft commits and the queries that a script causes on a playground's metaservers.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use curve_wire::pki::Role;

use crate::metrics::scrape;
use crate::playground::{Directory, Playground};

const REPLICAS: f64 = 3.0;
/// Timers cause traffic too, and more of it if a busy machine stretches the script: a mount sends an
/// incomplete batch after 20 ms, and asks again for what it had cached under an expired lease.
const PER_SECOND: Traffic = Traffic { commits: 50.0, queries: 20.0 };

#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    pub commits: f64,
    pub queries: f64,
}

impl Traffic {
    /// Runs a script, and fails if it causes more than this traffic, apart from that of timers.
    pub fn suffices(
        self,
        directory: &Directory,
        playground: &Playground,
        script: &str,
    ) -> Result<()> {
        let (began, before) = (Instant::now(), Self::so_far(playground)?);
        directory.bash(script)?;
        let (after, seconds) = (Self::so_far(playground)?, began.elapsed().as_secs_f64());
        let (commits, queries) = (after.commits - before.commits, after.queries - before.queries);
        let report =
            format!("`{script}`: {commits:.0} commits, {queries} queries in {seconds:.1} s");
        println!("{report}");
        ensure!(commits <= self.commits + seconds * PER_SECOND.commits, "{report}, over {self:?}");
        ensure!(queries <= self.queries + seconds * PER_SECOND.queries, "{report}, over {self:?}");
        Ok(())
    }

    fn so_far(playground: &Playground) -> Result<Self> {
        let names = ["curve_raft_apply_seconds_count", "curve_metaserver_questions_total"];
        let [applied, queries] = metaserver_sums(playground, names)?;
        Ok(Self { commits: applied / REPLICAS, queries })
    }
}

/// The sum of each metric over all metaservers.
pub fn metaserver_sums<const N: usize>(
    playground: &Playground,
    names: [&str; N],
) -> Result<[f64; N]> {
    let (tls, mut sums) = (playground.dir().join("tls/admin"), [0.0; N]);
    for port in playground.ports()? {
        if port.process.starts_with("metaserver") && port.kind == "metrics" {
            let found = scrape(port.address, Role::Chunkserver, &tls)?;
            for (sum, name) in sums.iter_mut().zip(names) {
                *sum += found.sum(name, "").with_context(|| format!("no metric {name}"))?;
            }
        }
    }
    Ok(sums)
}
