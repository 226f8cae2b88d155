//! `curve volume`.

mod attach;
pub mod backup;
mod export;
pub mod limits;
mod local;
mod locate;
pub mod moves;
pub mod snapshot;

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Subcommand};
use curve_api::claims::path_of;
use curve_api::policy::tenant_name;
use curve_api::proto::update_path_request::Change;
use curve_api::proto::{self, IoRates};
use curve_client::{CreateVolume, MdsClient, MdsErrorKind, VolumeBy};
use curve_report::inventory;
use curve_report::text::{count_text, id_text, latency_text};
use curve_types::{ByteSize, Epoch, LimitsChange, StripeUnit, VolumeId, VolumeLimits};
use serde_json::{Value, json};

use self::limits::LimitArgs;
use self::snapshot::SnapshotName;
use crate::claim_names::{self, Labels, Prefer, Storage};
use crate::connection::ClusterArgs;
use crate::consent::Consent;
use crate::lifetime;
use crate::output::{self, Format, OutputArgs, rates_json, table};
use crate::plugin::NamespaceOf;

#[derive(clap::Args)]
#[command(
    after_help = "NAMESPACE/CLAIM can stand for a volume, and NAMESPACE/VOLUME_SNAPSHOT for a snapshot.

Example:
  curve volume create data --size 10Gi
  curve volume attach data
  kubectl curve volume show shop/data"
)]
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
    /// Create a volume. Succeeds if one with the same name, pool, size and limits exists.
    #[command(after_help = "Example:
  curve volume create data --size 10Gi
  curve volume create slow --size 10Gi --iops 500 --bytes-per-second 50Mi
  curve volume create copy --from data@nightly")]
    Create(CreateArgs),
    /// List all volumes.
    #[command(after_help = "Example:
  curve volume list -o json | jq -r .[].name")]
    List,
    /// Show one volume.
    #[command(after_help = "Example:
  curve volume show data")]
    Show { name: String },
    /// Show the replicas, leaders and attachments of a claim, volume or file system.
    #[command(after_help = "Example:
  kubectl curve volume locate shop/data-postgres-0
  curve volume locate data")]
    Locate {
        #[arg(value_name = "[NAMESPACE/]NAME")]
        name: String,
    },
    /// Move a volume to another pool, or a local volume to another host, while it stays in use.
    #[command(after_help = "Example:
  kubectl curve volume move shop/data --pool fast --wait
  curve volume move data --host node2 --wait")]
    Move(moves::Args),
    /// Expand a volume, and its block device if it is attached on this machine.
    #[command(after_help = "Example:
  curve volume resize data --size 20Gi")]
    Resize {
        name: String,
        /// New size; volumes cannot shrink.
        #[arg(long)]
        size: ByteSize,
        #[command(flatten)]
        state: attach::StateArgs,
    },
    /// Set the IO rate limits of a volume or a file claim; omitted limits are unchanged. Clients apply
    /// them within ten seconds.
    #[command(
        group(ArgGroup::new("limit").required(true).multiple(true).args(limits::FLAGS)),
        after_help = "Example:
  curve volume set-qos data --write-iops 500 --bytes-per-second 100Mi --burst-seconds 30
  curve volume set-qos data --write-iops unlimited"
    )]
    SetQos {
        name: String,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Delete a volume and its data, but not its snapshots. Succeeds if it does not exist.
    #[command(after_help = "Example:
  curve volume delete data")]
    Delete {
        #[arg(value_parser = no_snapshot)]
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Create, list and delete point-in-time snapshots.
    #[command(after_help = "Example:
  curve volume snapshot create data@before-upgrade
  curve volume export data@before-upgrade --read-only --nbd unix:/tmp/old.sock")]
    Snapshot {
        #[command(subcommand)]
        verb: snapshot::Verb,
    },
    /// Roll a detached volume back to one of its snapshots. Later writes are lost unless another
    /// snapshot contains them.
    #[command(after_help = "Example:
  curve volume snapshot create data@before-rollback
  curve volume rollback data@nightly")]
    Rollback {
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        snapshot: SnapshotName,
        #[command(flatten)]
        consent: Consent,
    },
    /// Copy volumes or snapshots to S3. Uploads only the blocks that changed since the latest backup
    /// whose snapshot still exists.
    #[command(after_help = "Example:
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve volume backup data --keep 7 --bucket backups --endpoint https://minio.example.com
  curve volume backup data@before-upgrade --bucket backups")]
    Backup(Box<backup::BackupArgs>),
    /// Create a volume from a backup, which may be of another cluster.
    #[command(after_help = "Example:
  curve volume restore data --bucket backups
  curve volume restore data@before-upgrade --name old-data --bucket backups")]
    Restore(Box<backup::RestoreArgs>),
    /// Serve a volume over NBD until SIGTERM.
    #[command(after_help = "Example:
  curve volume export data --nbd unix:/tmp/data.sock
  nbdcopy image.raw 'nbd+unix:///data?socket=/tmp/data.sock'")]
    Export(export::Args),
    /// Attach a volume as a block device on this machine and print its path. Requires root.
    #[command(after_help = "Example:
  device=$(curve volume attach data) && mkfs.ext4 $device")]
    Attach(attach::Args),
    /// Detach a volume's block device from this machine.
    #[command(after_help = "Example:
  curve volume detach data")]
    Detach {
        name: String,
        /// Fail all IO of the device first, including IO that waits. Unwritten data is lost.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        state: attach::StateArgs,
    },
}

impl Verb {
    /// Replaces Kubernetes' names with the cluster's.
    async fn resolve_names(&mut self, mds: &MdsClient) -> Result<()> {
        let name = match self {
            Self::Show { name } | Self::Resize { name, .. } | Self::Detach { name, .. } => name,
            Self::Move(moves::Args { name, .. }) => name,
            Self::Export(export::Args { name, .. }) | Self::Attach(attach::Args { name, .. }) => {
                name
            }
            Self::Delete { name, .. } => {
                *name = no_snapshot(&claim_names::volume(mds, name).await?)
                    .map_err(anyhow::Error::msg)?;
                return Ok(());
            }
            Self::Create(CreateArgs { from: Some(snapshot), .. })
            | Self::Rollback { snapshot, .. } => {
                return snapshot.resolve(mds).await;
            }
            _ => return Ok(()),
        };
        *name = claim_names::volume(mds, name).await?;
        Ok(())
    }
}

#[derive(clap::Args)]
struct CreateArgs {
    name: String,
    /// Size, such as 512Mi or 1.5Ti; rounded up to a multiple of 512 bytes. With --from,
    /// defaults to the snapshot's size.
    #[arg(long, required_unless_present = "from")]
    size: Option<ByteSize>,
    /// Pool. Defaults to "default", or with --from to the snapshot's pool. A clone moves to any other pool
    /// in the background.
    #[arg(long)]
    pool: Option<String>,
    /// Clone this snapshot, with its volume's rate limits. The time this takes does not depend on the
    /// amount of data.
    #[arg(long, value_name = "VOLUME@SNAPSHOT")]
    from: Option<SnapshotName>,
    /// Succeed even if the clone exists and has been used, so that it may differ from the snapshot.
    #[arg(long)]
    if_not_exists: bool,
    /// Consecutive bytes stored in one chunk before moving on to another disk: a power of two
    /// from 64Ki to 4Mi (the default).
    #[arg(long, value_name = "SIZE", conflicts_with = "from")]
    stripe_unit: Option<StripeUnit>,
    /// Owner. Defaults to the tenant of the credential or of the snapshot.
    #[arg(long)]
    tenant: Option<String>,
    /// Encrypt it with a key of its own. A clone of an encrypted snapshot is always encrypted.
    #[arg(long)]
    encrypted: bool,
    /// In a pool with one replica: the host to store it on. Defaults to the disk with the most
    /// room. A clone is on the disk of its source.
    #[arg(long, conflicts_with = "from")]
    host: Option<String>,
    #[command(flatten)]
    limits: LimitArgs,
}

async fn create(args: CreateArgs, mds: &MdsClient) -> Result<proto::Volume> {
    if let Some(snapshot) = args.from.as_ref().filter(|_| !args.if_not_exists) {
        // Cloning takes the first epoch.
        let is_used = |clone: proto::Volume| Epoch(clone.epoch).attachment() > 1;
        ensure!(
            !find(mds, &args.name).await?.is_some_and(is_used),
            "volume {:?} exists and has been used, so it may differ from {snapshot}: choose another \
             name, delete it, or pass --if-not-exists",
            args.name
        );
    }
    let source = args.from.map(|snapshot| VolumeBy::from(&*snapshot.to_string()));
    let inherited = match source.clone() {
        Some(source) => mds.get_volume(source).await?.snapshot.and_then(|info| info.limits),
        None => None,
    };
    let volume = CreateVolume {
        name: args.name,
        pool: args.pool.unwrap_or_default(),
        size: args.size.map_or(0, whole_sectors),
        limits: args.limits.change().apply_to(inherited.unwrap_or_default().into()),
        stripe_unit: args.stripe_unit.unwrap_or_default(),
        source,
        owner: args.tenant.map(proto::owner::By::Tenant),
        encrypted: args.encrypted,
        host: args.host.unwrap_or_default(),
    };
    Ok(mds.create_volume(volume).await?)
}

/// How a volume is attached.
#[derive(clap::Args, Clone, Copy)]
struct Mode {
    /// Fence the volume's current attachments.
    #[arg(long)]
    force: bool,
    /// Attach the volume read-only.
    #[arg(long)]
    read_only: bool,
    /// Fail IO that has waited this long for the cluster, such as 10m. By default it waits until
    /// the volume is fenced.
    #[arg(long, value_name = "DURATION", value_parser = curve_types::parse_io_deadline)]
    io_deadline: Option<std::time::Duration>,
}

/// Rounds up a size such as `1.1Gi`. The MDS refuses one that is too large to round.
fn whole_sectors(size: ByteSize) -> u64 {
    size.0.checked_next_multiple_of(512).unwrap_or(size.0)
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output, mut verb } = args;
    let format = output.output;
    if matches!(verb, Verb::Attach(_) | Verb::Detach { .. }) {
        cluster.path()?;
    }
    lifetime::run_command(async move {
        let is_about_claim = matches!(verb, Verb::Locate { .. });
        let found = cluster
            .open(if is_about_claim { NamespaceOf::Claims } else { NamespaceOf::Cluster })
            .await?;
        let mds = found.mds.clone();
        verb.resolve_names(&mds).await?;
        match verb {
            Verb::Create(args) => print_one(format, &create(args, &mds).await?, None),
            Verb::Move(args) => print_one(format, &moves::run(&mds, args).await?, None),
            Verb::Locate { name } => locate::run(&found, &name, format).await,
            Verb::List => list(format, &mds).await,
            Verb::Show { name } => {
                let volume = mds.get_volume(&*name).await?;
                let snapshots = mds.all_snapshots(Some(VolumeBy::from(&*name))).await?;
                let used = inventory::usage(&mds).await.get(&volume.id).copied();
                let labels = &Labels::fetch(&mds).await;
                print_one(format, &volume, Some(&Data { snapshots, used, labels }))
            }
            Verb::Resize { name, size, state } => {
                let volume = mds.resize_volume(&*name, whole_sectors(size)).await?;
                attach::resize(&state, &mds, &volume).await?;
                print_one(format, &volume, None)
            }
            Verb::SetQos { name, limits } => set_limits(&mds, &name, limits.change(), format).await,
            Verb::Delete { name, consent } => {
                Ok(consent.client(&mds).delete_volume(&*name).await?)
            }
            Verb::Snapshot { verb } => snapshot::run(verb, format, &mds).await,
            Verb::Rollback { snapshot, consent } => {
                let name = snapshot.to_string();
                let volume =
                    consent.client(&mds).rollback_volume(&*snapshot.volume, &*name).await?;
                print_one(format, &volume, None)
            }
            Verb::Backup(args) => backup::back_up(*args, format, &mds).await,
            Verb::Restore(args) => print_one(format, &backup::restore(*args, &mds).await?, None),
            Verb::Export(args) => export::run(args, &mds).await,
            Verb::Attach(args) => attach::attach(args, &cluster, &mds, format).await,
            Verb::Detach { name, force, state } => attach::detach(&state, &mds, &name, force).await,
        }
    })
}

async fn set_limits(
    mds: &MdsClient,
    name: &str,
    change: LimitsChange,
    format: Format,
) -> Result<()> {
    let found = claim_names::resolve(mds, name, Prefer::Claim).await?;
    let Storage { volume, snapshot, directory: Some(directory) } = found else {
        return print_one(format, &mds.set_volume_limits(&*found.name(), change).await?, None);
    };
    let details = async || {
        let mut all = mds.describe_claims().await?.claims.into_iter();
        let own = all.find(|it| it.claim.as_ref().is_some_and(|it| it.full_name() == name.trim()));
        own.with_context(|| format!("{name} is a snapshot: expected a volume or a claim"))
    };
    details().await?;
    let id = VolumeId::from_bytes(mds.get_file_system(&*volume).await?.id[..].try_into()?);
    mds.update_path(id, &path_of(snapshot.as_deref(), &directory), Change::Limits(change.into()))
        .await?;
    let limits = details().await?.limits.unwrap_or_default().into();
    let json = || json!({"claim": name, "limits": limits::json(limits)});
    let text = Some(limits::text(limits)).filter(|text| !text.is_empty());
    output::print(format, json, || {
        format!("{name}\nlimits       {}\n", text.as_deref().unwrap_or("none"))
    })
}

async fn find(mds: &MdsClient, name: &str) -> Result<Option<proto::Volume>> {
    match mds.get_volume(name).await {
        Err(error) if error.kind == MdsErrorKind::NotFound => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Details that only `list` and `show` fetch.
struct Data<'a> {
    labels: &'a Labels,
    snapshots: Vec<proto::Volume>,
    /// Bytes in use; `None` while a copyset is unreachable.
    used: Option<u64>,
}

async fn list(format: Format, mds: &MdsClient) -> Result<()> {
    let volumes = inventory::volumes(mds).await?;
    let (snapshots, used) = (mds.all_snapshots(None).await?, inventory::usage(mds).await);
    let labels = &Labels::fetch(mds).await;
    let data_of = |volume: &proto::Volume| Data {
        labels,
        snapshots: snapshots
            .iter()
            .filter(|found| snapshot::is_of(found, volume))
            .cloned()
            .collect(),
        used: used.get(&volume.id).copied(),
    };
    let json =
        || volumes.iter().map(|volume| volume_json(volume, Some(&data_of(volume)))).collect();
    output::print(format, json, || {
        let row = |volume: &proto::Volume| {
            let Data { snapshots, used, .. } = data_of(volume);
            let [iops, p99] = rates_text(volume);
            vec![
                volume.name.clone(),
                ByteSize(volume.size).to_string(),
                used.map_or_else(String::new, |used| ByteSize(used).to_string()),
                local::pool_text(volume),
                snapshots.len().to_string(),
                attached_to(volume),
                iops,
                p99,
                labels.of_volume(&volume.name).unwrap_or_default(),
            ]
        };
        let rows: Vec<Vec<String>> = volumes.iter().map(row).collect();
        let head = [
            "NAME",
            "SIZE",
            "USED",
            "POOL",
            "SNAPSHOTS",
            "ATTACHED TO",
            "IOPS r/w",
            "P99 WRITE",
            "CLAIM",
        ];
        table(&head, &rows)
    })
}

fn attached_to(volume: &proto::Volume) -> String {
    let sessions = volume.sessions.iter();
    let each = sessions.map(|s| format!("{} (epoch {})", s.node, Epoch(s.epoch).attachment()));
    each.collect::<Vec<_>>().join(", ")
}

/// Formats the IOPS summed over all sessions, and the highest p99 write latency among them.
fn rates_text(volume: &proto::Volume) -> [String; 2] {
    let rates: Vec<_> = volume.sessions.iter().filter_map(|session| session.rates).collect();
    if rates.is_empty() {
        return Default::default();
    }
    let sum: IoRates = rates.into_iter().sum();
    [
        format!("{}/{}", count_text(sum.reads), count_text(sum.writes)),
        latency_text(sum.write_us_p99),
    ]
}

fn print_one(format: Format, volume: &proto::Volume, data: Option<&Data<'_>>) -> Result<()> {
    output::print(
        format,
        || volume_json(volume, data),
        || {
            let size = ByteSize(volume.size);
            let mut text = format!("{}  {size}  pool {}", volume.name, volume.pool_name);
            text += &format!("\nid           {}", id_text(&volume.id));
            if let Some(claim) = data.and_then(|data| data.labels.of_volume(&volume.name)) {
                text += &format!("\nclaim        {claim}");
            }
            if let Some(moving) = &volume.pool_move {
                text += &format!("\nmove         {moving}");
            }
            if !volume.tenant.is_empty() {
                text += &format!("\ntenant       {}", volume.tenant);
            }
            if !volume.master_key.is_empty() {
                text += &format!("\nencrypted    under {}", volume.master_key);
            }
            if let Some(place) = &volume.local {
                text += &format!("\nstored on    {}", local::text(place));
            }
            if volume.stripe_unit != 0 {
                text += &format!("\nstripe unit  {}", ByteSize(volume.stripe_unit));
            }
            let attached = attached_to(volume);
            if !attached.is_empty() {
                text += &format!("\nattached to  {attached}");
            }
            let limits = limits::text(limits(volume));
            if !limits.is_empty() {
                text += &format!("\nlimits       {limits}");
            }
            if !volume.published_nodes.is_empty() {
                text += &format!("\npublished to {}", volume.published_nodes.join(", "));
            }
            let Some(data) = data else { return text + "\n" };
            if let Some(used) = data.used {
                text += &format!("\nused         {}", ByteSize(used));
            }
            let shown = |it: &proto::Volume| {
                data.labels.of_snapshot(&it.name, false).unwrap_or(it.name.clone())
            };
            let names = Vec::from_iter(data.snapshots.iter().map(shown));
            if !names.is_empty() {
                text += &format!("\nsnapshots    {}", names.join(", "));
            }
            text + "\n"
        },
    )
}

fn limits(volume: &proto::Volume) -> VolumeLimits {
    volume.limits.unwrap_or_default().into()
}

fn volume_json(volume: &proto::Volume, data: Option<&Data<'_>>) -> Value {
    let sessions = volume.sessions.iter().map(|session| {
        json!({
            "id": session.id,
            "node": session.node,
            "epoch": session.epoch,
            "read_only": session.read_only,
            "last_seen_ms": session.last_seen_ms,
            "rates": session.rates.as_ref().map(rates_json),
        })
    });
    let mut json = json!({
        "name": volume.name,
        "id": id_text(&volume.id),
        "size": volume.size,
        "pool": volume.pool_name,
        "tenant": tenant_name(&volume.tenant),
        "epoch": volume.epoch,
        "sessions": sessions.collect::<Vec<_>>(),
        "published_nodes": volume.published_nodes,
        "created_unix_ms": volume.created_unix_ms,
        "deleting": volume.deleting,
        "limits": limits::json(limits(volume)),
        "stripe_unit": volume.stripe_unit,
        "encrypted": !volume.master_key.is_empty(),
        "master_key": super::keys::name_or_null(&volume.master_key),
        "source_id": id_text(&volume.source_id),
        "local": volume.local.as_ref().map(local::json),
        "move": volume.pool_move.as_ref().map(moves::json),
    });
    if let Some(Data { snapshots, used, labels }) = data {
        json["claim"] = json!(labels.of_volume(&volume.name));
        let names = snapshots.iter().map(|snapshot| json!(snapshot.name));
        json["snapshots"] = names.collect();
        json["used"] = json!(used);
    }
    json
}

/// Rejects snapshot names in `volume delete`. Snapshots have their own delete command, so that a
/// typo cannot delete the volume instead of a snapshot.
fn no_snapshot(name: &str) -> Result<String, String> {
    match name.contains('@') {
        false => Ok(name.to_owned()),
        true => {
            Err(format!("it is a snapshot: delete it with `curve volume snapshot delete {name}`"))
        }
    }
}
