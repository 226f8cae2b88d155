//! `curve top`.

use std::cmp::Reverse;
use std::io::IsTerminal;
use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_report::inventory::{self, Entry};
use curve_report::text::{NAMES_SHOWN, count_text, latency_text};
use curve_types::{ByteSize, abbreviate};

use crate::connection::{Cluster, ClusterArgs};
use crate::lifetime;
use crate::output::{self, OutputArgs, table};
use crate::plugin::NamespaceOf;
use crate::pods;

/// Half the interval at which clients report their rates.
const REFRESH: Duration = Duration::from_secs(5);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

#[derive(clap::Args)]
#[command(after_help = "Example:
  kubectl curve top --watch
  kubectl curve top -n shop --sort-by latency")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    /// Rates are those of each client's last ten seconds.
    #[arg(long, value_enum, default_value = "iops", ignore_case = true)]
    sort_by: Order,
    /// Number of rows.
    #[arg(long, value_name = "COUNT", default_value = "20")]
    limit: NonZeroUsize,
    /// Refresh the terminal until interrupted.
    #[arg(short, long)]
    watch: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Order {
    Iops,
    Throughput,
    Latency,
}

impl Order {
    fn key(self, entry: &Entry) -> u64 {
        let rates = entry.rates.unwrap_or_default();
        match self {
            Self::Iops => entry.iops(),
            Self::Throughput => rates.read_bytes.saturating_add(rates.written_bytes),
            Self::Latency => rates.read_us_p99.max(rates.write_us_p99),
        }
    }
}

pub fn run(args: Args) -> Result<()> {
    ensure!(!args.watch || std::io::stdout().is_terminal(), "--watch needs a terminal");
    lifetime::run_command(async move {
        let cluster = args.cluster.open(NamespaceOf::Claims).await?;
        loop {
            let rows = busiest(&cluster, &args).await?;
            if args.watch {
                print!("{CLEAR_SCREEN}");
            }
            output::print(
                args.output.output,
                || rows.iter().map(output::entry_json).collect(),
                || text(&rows),
            )?;
            if !args.watch {
                return Ok(());
            }
            tokio::time::sleep(REFRESH).await;
        }
    })
}

async fn busiest(cluster: &Cluster, args: &Args) -> Result<Vec<Entry>> {
    let mut all = inventory::list_by_claim(&cluster.mds).await?;
    if let Some(namespace) = cluster.claim_namespace() {
        all.iter_mut().for_each(|entry| entry.claims.retain(|claim| claim.namespace == namespace));
        all.retain(|entry| !entry.claims.is_empty());
    }
    all.sort_by_key(|entry| (Reverse(args.sort_by.key(entry)), entry.nodes.is_empty()));
    all.truncate(args.limit.get());
    pods::add_pods(cluster, &mut all).await;
    Ok(all)
}

fn text(entries: &[Entry]) -> String {
    let row = |entry: &Entry| {
        let rates = entry.rates.map(|it| {
            [
                format!("{}/{}", count_text(it.reads), count_text(it.writes)),
                format!("{}/s", ByteSize(it.read_bytes)),
                format!("{}/s", ByteSize(it.written_bytes)),
                latency_text(it.read_us_p99),
                latency_text(it.write_us_p99),
            ]
        });
        let users = [&entry.claim_names(), &entry.pods, &entry.nodes]
            .map(|names| abbreviate(names, NAMES_SHOWN));
        [&[entry.name.clone(), entry.kind().to_owned()][..], &users, &rates.unwrap_or_default()]
            .concat()
    };
    let head = [
        "NAME",
        "KIND",
        "CLAIM",
        "PODS",
        "NODES",
        "IOPS r/w",
        "READ",
        "WRITE",
        "P99 READ",
        "P99 WRITE",
    ];
    table(&head, &Vec::from_iter(entries.iter().map(row)))
}
