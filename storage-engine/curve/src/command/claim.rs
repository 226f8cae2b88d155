//! `curve claim`.

use anyhow::{Result, ensure};
use curve_api::proto::VolumeClaim;
use curve_report::claims::{self, Claim, Figures, Namespace};
use curve_report::inventory;
use curve_report::text::{age_text, count_text};
use curve_types::ByteSize;
use serde_json::{Value, json};

use super::volume::{limits, moves};
use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, rates_json, table};
use crate::plugin::NamespaceOf;

#[derive(clap::Args)]
#[command(after_help = "Example:
  kubectl curve claim list")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// List the claims with the sums of each namespace, the largest usage first.
    #[command(after_help = "Example:
  kubectl curve claim list
  kubectl curve claim list shop/data -o json")]
    List {
        /// Only this namespace or claim.
        #[arg(value_name = "NAMESPACE[/CLAIM]")]
        only: Option<String>,
    },
}

pub fn run(Args { cluster, output, verb: Verb::List { only } }: Args) -> Result<()> {
    lifetime::run_command(async move {
        let cluster = cluster.open(NamespaceOf::Claims).await?;
        let wanted =
            only.as_deref().map(|it| it.trim().trim_end_matches('/')).or(cluster.claim_namespace());
        let is_wanted = |it: &VolumeClaim| {
            wanted.is_none_or(|own| own == it.namespace || own == it.full_name())
        };
        let usage = inventory::usage(&cluster.mds).await;
        let all = claims::by_namespace(&cluster.mds, is_wanted, &usage).await?;
        if let Some(only) = &only {
            ensure!(
                !all.is_empty(),
                "{only:?} is neither a bound claim of this cluster, nor a namespace with one"
            );
        }
        output::print(output.output, || all.iter().map(namespace_json).collect(), || text(&all))
    })
}

fn figures_json(Figures { size, used, snapshots, rates, backed_up_unix_ms }: Figures) -> Value {
    json!({
        "size": size,
        "used": used,
        "snapshots": snapshots,
        "rates": rates_json(&rates),
        "last_backup_unix_ms": backed_up_unix_ms,
    })
}

fn kind(claim: &VolumeClaim) -> &'static str {
    if claim.is_of_files() { "file" } else { "block" }
}

fn namespace_json(Namespace { name, claims, total }: &Namespace) -> Value {
    let claim_json = |Claim { claim, details, figures }: &Claim| {
        let mut json = figures_json(*figures);
        json["name"] = json!(claim.name);
        json["kind"] = json!(kind(claim));
        json["persistent_volume"] = json!(claim.persistent_volume);
        json["volume"] = json!(details.volume);
        json["path"] = json!(claim.is_of_files().then_some(&claim.path));
        json["store"] = json!(details.store);
        json["nodes"] = json!(details.nodes);
        json["limits"] = limits::json(details.limits.unwrap_or_default().into());
        json["move"] = json!(details.pool_move.as_ref().map(moves::json));
        json
    };
    json!({"namespace": name, "total": figures_json(*total), "claims": Value::from_iter(claims.iter().map(claim_json))})
}

fn cells(Figures { size, used, snapshots, rates, backed_up_unix_ms }: Figures) -> [String; 7] {
    let known = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
    [
        ByteSize(size).to_string(),
        known(used.map(|used| ByteSize(used).to_string())),
        format!("{}/{}", count_text(rates.reads), count_text(rates.writes)),
        format!("{}/s", ByteSize(rates.read_bytes)),
        format!("{}/s", ByteSize(rates.written_bytes)),
        known(snapshots.map(|count| count.to_string())),
        backed_up_unix_ms.map_or("none".to_owned(), age_text),
    ]
}

fn text(all: &[Namespace]) -> String {
    let mut rows = Vec::new();
    for Namespace { name, claims, total } in all {
        for Claim { claim, details, figures } in claims {
            let store = details
                .pool_move
                .iter()
                .fold(details.store.clone(), |it, moving| format!("{it}, {moving}"));
            rows.push(
                [&[claim.full_name(), kind(claim).to_owned()][..], &cells(*figures), &[store]]
                    .concat(),
            );
        }
        rows.push(
            [&[name.clone(), "total".to_owned()][..], &cells(*total), &[String::new()]].concat(),
        );
    }
    let head = [
        "CLAIM",
        "KIND",
        "SIZE",
        "USED",
        "IOPS r/w",
        "READ",
        "WRITE",
        "SNAPSHOTS",
        "LAST BACKUP",
        "STORED IN",
    ];
    table(&head, &rows)
}
