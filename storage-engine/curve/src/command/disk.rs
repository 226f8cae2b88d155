//! `curve disk`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use curve_api::proto::{Backlog, DeviceStatus, Duty};
use curve_client::MdsClient;
use curve_report::text::{backlog_text, disk_state};
use curve_types::{ByteSize, ClusterId};

use crate::command::status::device_json;
use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::moved_volumes;
use crate::output::{self, OutputArgs, table};
use crate::progress;

/// Polling interval of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a drain must stay stuck before `--wait` fails. A newly elected MDS leader has not heard
/// from any chunkserver yet, and a chunkserver may be restarting.
const STUCK_AFTER: Duration = Duration::from_secs(15);
/// Longer than a restart of a chunkserver.
pub const DEAD_AFTER: Duration = Duration::from_secs(60);
/// For the progress bar: the membership change of a replica takes about as long as copying this.
const REPLICA_WORK_BYTES: u64 = 64 << 20;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve disk drain demo-default-1 --wait
  curve disk list")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// List disks by chunkserver name.
    #[command(after_help = "Example:
  curve disk list -o json | jq '.[] | select(.duty != \"serve\")'")]
    List,
    /// Move all replicas off the disks and place no new ones there.
    #[command(after_help = "Example:
  curve disk drain demo-default-1 demo-default-4 --wait")]
    Drain {
        /// Chunkserver names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Wait until the disks hold no replicas. Fails if a local volume has lost blocks.
        #[arg(long)]
        wait: bool,
    },
    /// Return disks to service. Rebalancing moves replicas back as needed.
    #[command(after_help = "Example:
  curve disk undrain demo-default-1")]
    Undrain {
        /// Chunkserver names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Drain disks, then remove them from the cluster. The next blank disk that starts under the
    /// same name replaces the old one.
    #[command(visible_alias = "remove")]
    #[command(after_help = "Example:
  curve disk replace demo-default-1 --wait      # then stop it and change the disk")]
    Replace {
        /// Chunkserver names.
        #[arg(required = true)]
        names: Vec<String>,
        /// Wait until the disks are removed. Fails if a local volume has lost blocks.
        #[arg(long)]
        wait: bool,
    },
    /// Erase Curve's headers on a block device of this machine, so that it counts as blank. Refuses
    /// a disk that is in use, belongs to another cluster or holds other data.
    #[command(after_help = "Example:
  curve disk erase-device /dev/sdb --cluster-id 7f3c1c1e-5b0a-4c59-9d57-0e6f1f0c2a41")]
    EraseDevice {
        /// Data or log device.
        path: PathBuf,
        /// ID of the cluster that the disk belongs to, as in `curve status -o json`.
        #[arg(long, value_name = "ID")]
        cluster_id: uuid::Uuid,
    },
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output, verb } = args;
    let (names, duty, wait) = match verb {
        Verb::EraseDevice { path, cluster_id } => {
            return Ok(curve_diskserver::erase_device(&path, ClusterId(cluster_id))?);
        }
        Verb::List => {
            return lifetime::run_command(async move {
                let disks = cluster.connect().await?.status().await?.devices;
                let json = || disks.iter().map(device_json).collect();
                output::print(output.output, json, || list(&disks))
            });
        }
        Verb::Drain { names, wait } => (names, Duty::Drain, wait),
        Verb::Undrain { names } => (names, Duty::Serve, false),
        Verb::Replace { names, wait } => (names, Duty::Leave, wait),
    };
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        if !wait {
            mds.set_duty(names, duty).await?;
            return Ok(());
        }
        let has_chunkserver = moved_volumes::has_chunkserver(&mds, &names).await?;
        mds.set_duty(names.clone(), duty).await?;
        wait_until_empty(&mds, &names, duty).await?;
        if has_chunkserver {
            moved_volumes::verify_all(&mds).await?;
        }
        Ok(())
    })
}

/// Waits until the disks hold no replicas and, for `Duty::Leave`, are removed. Fails if the drain
/// is stuck or its duty is changed.
async fn wait_until_empty(mds: &MdsClient, names: &[String], duty: Duty) -> Result<()> {
    let bar = progress::percent("drain");
    let mut stuck_since = None;
    loop {
        let status = mds.status().await?;
        let own = status.devices.iter().filter(|disk| names.contains(&disk.name));
        let own: Vec<&DeviceStatus> = own.collect();
        if let Some(disk) = own.iter().find(|disk| disk.duty() != duty) {
            bail!("{}: the drain was cancelled or changed by another client", disk.name);
        }
        let left: u32 = own.iter().map(|disk| disk.replicas).sum();
        let bytes = own.iter().map(|disk| disk.bytes_to_copy).sum();
        let work = bytes + u64::from(left) * REPLICA_WORK_BYTES;
        let total = bar.length().unwrap_or(0).max(work);
        bar.set_length(total);
        bar.set_position(total - work);
        bar.set_message(backlog_text(Backlog { replicas: left, bytes }));
        if left == 0 && (duty == Duty::Drain || own.is_empty()) {
            return Ok(());
        }
        let is_dead = |disk: &&&DeviceStatus| u128::from(disk.silent_ms) > DEAD_AFTER.as_millis();
        if let Some(disk) = own.iter().filter(is_dead).find(|disk| disk.local_replicas > 0) {
            bail!(
                "{} is down and has the only copy of local volumes: start it, or delete the \
                 volumes that `curve status` names",
                disk.name
            );
        }
        match own.iter().find_map(|disk| stuck_reason(disk)) {
            Some(reason) => {
                let since = stuck_since.get_or_insert_with(Instant::now);
                ensure!(since.elapsed() <= STUCK_AFTER, "{reason}");
            }
            None => stuck_since = None,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Why the drain of this disk cannot finish without an administrator.
fn stuck_reason(disk: &DeviceStatus) -> Option<String> {
    let DeviceStatus { name, replicas, .. } = disk;
    if disk.stuck {
        return Some(format!(
            "cannot move the remaining {replicas} replicas off {name}: no other disk has enough free \
             space in a suitable failure domain; add a chunkserver to continue the drain, or cancel \
             it with `curve disk undrain {name}`"
        ));
    }
    (*replicas > 0 && *replicas == disk.discarded_replicas).then(|| {
        format!(
            "{name} may have {replicas} discarded replicas of copysets that are unavailable: start \
             their servers or recover them; see `curve copyset list`"
        )
    })
}

/// The duty's name in JSON output.
pub fn duty_name(duty: i32) -> &'static str {
    match Duty::try_from(duty) {
        Ok(Duty::Serve) => "serve",
        Ok(Duty::Drain) => "drain",
        Ok(Duty::Leave) => "leave",
        Err(_) => "unknown",
    }
}

fn list(disks: &[DeviceStatus]) -> String {
    let row = |disk: &DeviceStatus| {
        // A metaserver's device has only its logs.
        let (used, capacity) = disk.records.map_or((disk.used, disk.capacity), |records| {
            (records.size.saturating_sub(records.available), records.size)
        });
        let percent = (used * 100).checked_div(capacity).unwrap_or(0);
        vec![
            disk.name.clone(),
            disk_state(disk),
            disk.host.clone(),
            disk.device_class.clone(),
            ByteSize(capacity).to_string(),
            format!("{percent} %"),
            disk.replicas.to_string(),
            disk.leaders.to_string(),
            disk.io_path.clone(),
        ]
    };
    let rows: Vec<_> = disks.iter().map(row).collect();
    table(
        &["NAME", "STATE", "HOST", "CLASS", "CAPACITY", "USED", "REPLICAS", "LEADERS", "IO"],
        &rows,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_is_stuck_once_only_discarded_replicas_are_left() {
        let reason = |replicas, discarded_replicas| {
            stuck_reason(&DeviceStatus { replicas, discarded_replicas, ..Default::default() })
        };
        assert_eq!((reason(0, 0), reason(3, 0), reason(3, 2)), (None, None, None));
        assert!(reason(2, 2).is_some_and(|it| it.contains("2 discarded replicas")));
    }

    #[test]
    fn the_list_shows_drain_progress_and_stuck_drains() {
        let disk = |name: &str, duty: Duty, replicas, stuck| DeviceStatus {
            name: name.to_owned(),
            up: true,
            duty: duty.into(),
            replicas,
            stuck,
            ..Default::default()
        };
        let disks = [
            disk("a", Duty::Serve, 8, false),
            disk("b", Duty::Drain, 3, false),
            disk("c", Duty::Leave, 2, true),
            disk("d", Duty::Drain, 0, false),
        ];
        let states: Vec<String> = disks.iter().map(disk_state).collect();
        let (going, stuck) = ("draining, 3 replicas left", "stuck, 2 replicas left");
        assert_eq!(states, ["up", going, stuck, "drained"]);
        let text = list(&disks);
        assert!(text.contains("b     draining, 3 replicas left"), "{text}");
    }
}
