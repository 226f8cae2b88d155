//! `curve keys`.

use anyhow::{Context, Result, ensure};
use curve_api::proto::{KeyStatus, MasterKeyUse};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, table};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve keys -o json | jq .master_keys")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(Args { cluster, output }: Args) -> Result<()> {
    lifetime::run_command(async move {
        let status = cluster.connect().await?.status().await?.keys;
        let status = status.context(
            "the MDS leader has not checked its keys yet, is older than version 0.3.0, or hides them \
             from a tenant",
        )?;
        output::print(output.output, || to_json(&status), || to_text(&status))?;
        ensure!(status.problems.is_empty(), "{}", status.problems.join("\n"));
        Ok(())
    })
}

fn to_text(status: &KeyStatus) -> String {
    let or_none = |name: &str| if name.is_empty() { "none" } else { name }.to_owned();
    let mut text = format!("cluster key  {}\n", status.cluster_key);
    if !status.rotation_waiting_for.is_empty() {
        text += &format!("             a newer one waits: {}\n", status.rotation_waiting_for);
    }
    text += &format!("master key   {}\n", or_none(&status.master_key));
    if let Some(secs) = status.vault_token_remaining_secs {
        let (days, hours, minutes) = (secs / 86_400, secs / 3600 % 24, secs / 60 % 60);
        text += &format!("Vault token  expires in {days}d {hours}h {minutes}m\n");
    }
    for warning in &status.warnings {
        text += &format!("warning      {warning}\n");
    }
    let row = |key: &MasterKeyUse| vec![key.name.clone(), key.volumes.to_string()];
    let rows = Vec::from_iter(status.master_keys.iter().map(row));
    if !rows.is_empty() {
        text += &format!("\n{}", table(&["MASTER KEY", "VOLUMES"], &rows));
    }
    text
}

pub fn to_json(status: &KeyStatus) -> Value {
    let key = |key: &MasterKeyUse| json!({"name": key.name, "volumes": key.volumes});
    json!({
        "cluster_key": status.cluster_key,
        "rotation_waiting_for": status.rotation_waiting_for,
        "master_key": name_or_null(&status.master_key),
        "master_keys": Vec::from_iter(status.master_keys.iter().map(key)),
        "problems": status.problems,
        "warnings": status.warnings,
        "vault_token_remaining_secs": status.vault_token_remaining_secs,
    })
}

/// The JSON value of a master key's name, which is empty if there is none.
pub fn name_or_null(name: &str) -> Option<&str> {
    Some(name).filter(|name| !name.is_empty())
}
