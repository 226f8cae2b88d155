//! `curve tenant`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Subcommand};
use curve_api::policy::{DEFAULT_TENANT, Resource};
use curve_api::proto::{Tenant, TenantLimits, TenantStatus, owner};
use curve_client::connection::CLIENT_TOML;
use curve_client::{ClientConfig, MdsClient};
use curve_types::{ByteSize, LimitKind, VolumeId};
use curve_wire::pki::{Authority, CA_FILE, Role, write_private};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, table};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve tenant create vision --namespaces vision-dev,vision-prod --size 2Ti --iops 5000")]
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
    /// Create a tenant. Succeeds if one with the same name and settings exists.
    #[command(after_help = "Example:
  curve tenant create vision --namespaces vision --size 2Ti --volumes 50")]
    Create(Settings),
    /// Change a tenant; omitted settings are unchanged. Clients follow within ten seconds.
    #[command(after_help = "Example:
  curve tenant set vision --iops 5000 --volumes unlimited")]
    Set(Settings),
    /// List the tenants with their usage.
    #[command(after_help = "Example:
  curve tenant list")]
    List,
    /// Show one tenant.
    #[command(after_help = "Example:
  curve tenant show vision -o json")]
    Show { name: String },
    /// Give volumes, with their snapshots, and file systems to a tenant.
    #[command(group(ArgGroup::new("what").required(true).multiple(true)), after_help = "Example:
  curve tenant assign vision --volume data --file-system images")]
    Assign {
        name: String,
        /// May be given several times.
        #[arg(long, value_name = "NAME", group = "what")]
        volume: Vec<String>,
        /// May be given several times.
        #[arg(long, value_name = "NAME", group = "what", value_parser = crate::claim_names::whole_file_system)]
        file_system: Vec<String>,
    },
    /// Write a client.toml and a certificate that can use only what the tenant owns.
    ///
    /// On Kubernetes, the operator keeps them in the Secret curve-tenant-NAME instead.
    #[command(after_help = "Example:
  curve tenant credential vision --ca-dir /var/tmp/curve/tls --out vision
  curve volume list --config vision/client.toml")]
    Credential {
        name: String,
        /// Directory with the cluster's ca.crt and ca.key.
        #[arg(long, value_name = "DIR")]
        ca_dir: PathBuf,
        /// A new or empty directory.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// End all credentials of a tenant, and fence the attachments and mounts that use them.
    ///
    /// Pods are not affected. On Kubernetes, the operator then renews the Secret curve-tenant-NAME.
    #[command(after_help = "Example:
  curve tenant revoke vision")]
    Revoke { name: String },
    /// Delete a tenant that owns nothing, which ends its credentials. Succeeds if it does not exist.
    #[command(after_help = "Example:
  curve tenant delete vision")]
    Delete { name: String },
}

#[derive(Clone, Copy)]
struct Quota(Option<u64>);

fn size_quota(text: &str) -> Result<Quota> {
    Ok(Quota(if text == "unlimited" { None } else { Some(text.parse::<ByteSize>()?.0) }))
}

fn count_quota(text: &str) -> Result<Quota> {
    let count = || text.parse().context("expected a number, or unlimited");
    Ok(Quota(if text == "unlimited" { None } else { Some(count()?) }))
}

#[derive(clap::Args)]
struct Settings {
    name: String,
    /// The Kubernetes namespaces whose claims and pods belong to it; '' for none.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    namespaces: Option<Vec<String>>,
    /// The only pools for its new volumes and file systems; '' for any.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pools: Option<Vec<String>>,
    /// Whether its new volumes and file systems must be encrypted.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    require_encryption: Option<bool>,
    /// Quota for the total size of its volumes and files, or `unlimited`.
    #[arg(long, value_parser = size_quota)]
    size: Option<Quota>,
    /// Quota for the number of block and file volumes, or `unlimited`.
    #[arg(long, value_name = "NUMBER", value_parser = count_quota)]
    volumes: Option<Quota>,
    /// Quota for the number of snapshots, or `unlimited`.
    #[arg(long, value_name = "NUMBER", value_parser = count_quota)]
    snapshots: Option<Quota>,
    /// Quota for the number of files and directories, or `unlimited`.
    #[arg(long, value_name = "NUMBER", value_parser = count_quota)]
    inodes: Option<Quota>,
    /// Limit on reads and writes per second, over all its block volumes.
    #[arg(long, value_name = "NUMBER", value_parser = |text: &str| LimitKind::Iops.parse(text))]
    iops: Option<u64>,
    /// Limit on the bandwidth of all its block volumes.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    bytes_per_second: Option<u64>,
    /// Limit on the bandwidth of all its file systems.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    file_bytes_per_second: Option<u64>,
    /// Limit on metadata operations per second, over all its file systems.
    #[arg(long, value_name = "NUMBER", value_parser = |text: &str| LimitKind::Iops.parse(text))]
    metadata_ops: Option<u64>,
}

/// Bytes per second, with or without `/s`.
pub fn parse_rate(text: &str) -> Result<u64> {
    Ok(LimitKind::BytesPerSecond.parse(text.strip_suffix("/s").unwrap_or(text))?)
}

impl Settings {
    fn apply_to(self, mut tenant: Tenant) -> Tenant {
        for (old, new) in
            [(&mut tenant.namespaces, self.namespaces), (&mut tenant.pools, self.pools)]
        {
            let Some(new) = new else { continue };
            *old = new
                .iter()
                .map(|name| name.trim().to_owned())
                .filter(|name| !name.is_empty())
                .collect();
        }
        tenant.requires_encryption = self.require_encryption.unwrap_or(tenant.requires_encryption);
        let (quota, limits) =
            (tenant.quota.get_or_insert_default(), tenant.limits.get_or_insert_default());
        for (old, new) in [
            (&mut quota.bytes, self.size),
            (&mut quota.volumes, self.volumes),
            (&mut quota.snapshots, self.snapshots),
            (&mut quota.inodes, self.inodes),
        ] {
            *old = new.map_or(*old, |new| new.0);
        }
        limits.iops = self.iops.unwrap_or(limits.iops);
        limits.bytes = self.bytes_per_second.unwrap_or(limits.bytes);
        limits.file_bytes = self.file_bytes_per_second.unwrap_or(limits.file_bytes);
        limits.metadata_operations = self.metadata_ops.unwrap_or(limits.metadata_operations);
        Tenant { name: self.name, ..tenant }
    }
}

pub fn run(Args { cluster, output, verb }: Args) -> Result<()> {
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        let all = mds.tenants().await?;
        let status = match verb {
            Verb::Create(settings) => {
                let new = settings.apply_to(Tenant::default());
                let is_free =
                    find(&all, &new.name).map_or(true, |(old, _)| Tenant { id: 0, ..old } == new);
                ensure!(
                    is_free,
                    "tenant {:?} exists with other settings: use `curve tenant set`",
                    new.name
                );
                mds.set_tenant(new).await?
            }
            Verb::Set(settings) => {
                let (old, _) = find(&all, &settings.name)?;
                mds.set_tenant(settings.apply_to(old)).await?
            }
            Verb::Show { name } => find(&all, &name)?.1.clone(),
            Verb::List => {
                return output::print(
                    output.output,
                    || all.iter().map(to_json).collect(),
                    || to_table(&all),
                );
            }
            Verb::Assign { name, volume, file_system } => {
                return assign(&mds, &name, &volume, &file_system).await;
            }
            Verb::Credential { name, ca_dir, out } => {
                return write_credential(&find(&all, &name)?.0, &cluster.load()?, &ca_dir, &out);
            }
            Verb::Revoke { name } => return Ok(mds.revoke_tenant(&name).await?),
            Verb::Delete { name } => return Ok(mds.delete_tenant(&name).await?),
        };
        output::print(
            output.output,
            || to_json(&status),
            || to_table(std::slice::from_ref(&status)),
        )
    })
}

pub fn find<'a>(all: &'a [TenantStatus], name: &str) -> Result<(Tenant, &'a TenantStatus)> {
    let mut all = all.iter().filter_map(|status| Some((status.tenant.clone()?, status)));
    all.find(|(tenant, _)| tenant.name == name)
        .with_context(|| format!("tenant {name:?} does not exist"))
}

pub async fn assign(
    mds: &MdsClient,
    tenant: &str,
    volumes: &[String],
    file_systems: &[String],
) -> Result<()> {
    let owner = || owner::By::Tenant(tenant.to_owned());
    for name in volumes {
        mds.assign(&*crate::claim_names::volume(mds, name).await?, owner()).await?;
    }
    for name in file_systems {
        let id = mds.get_file_system(name.as_str()).await?.id;
        mds.assign(VolumeId::from_bytes(id[..].try_into()?), owner()).await?;
    }
    Ok(())
}

fn write_credential(tenant: &Tenant, own: &ClientConfig, ca_dir: &Path, out: &Path) -> Result<()> {
    ensure!(tenant.name != DEFAULT_TENANT, "the default tenant has no credential of its own");
    let is_empty = out.read_dir().into_iter().flatten().next().is_none();
    ensure!(is_empty, "--out is {out:?}: expected a new or empty directory");
    let read = |name| {
        curve_wire::input::read_text(ca_dir.join(name))
            .with_context(|| format!("read {name} in --ca-dir {ca_dir:?}"))
    };
    Authority::from_pem(&read(CA_FILE)?, &read("ca.key")?)
        .issue(Role::Tenant, &tenant.subject())?
        .save(out)?;
    Ok(write_private(
        &out.join(CLIENT_TOML),
        &format!("mds = {}\ntls_dir = \".\"\n", json!(own.mds)),
    )?)
}

fn named_limits(tenant: &Tenant) -> [(&'static str, u64); 4] {
    let TenantLimits { iops, bytes, file_bytes, metadata_operations } =
        tenant.limits.unwrap_or_default();
    [
        ("iops", iops),
        ("bytes_per_second", bytes),
        ("file_bytes_per_second", file_bytes),
        ("metadata_ops", metadata_operations),
    ]
}

fn to_json(status: &TenantStatus) -> Value {
    let tenant = status.tenant.clone().unwrap_or_default();
    let resources = Resource::all(status.usage.unwrap_or_default(), tenant.quota);
    json!({
        "name": tenant.name,
        "namespaces": tenant.namespaces,
        "pools": tenant.pools,
        "require_encryption": tenant.requires_encryption,
        "used": Value::from_iter(resources.iter().map(|it| (it.name, it.used))),
        "quota": Value::from_iter(resources.iter().map(|it| (it.name, it.quota))),
        "limits": Value::from_iter(named_limits(&tenant)),
    })
}

fn to_table(all: &[TenantStatus]) -> String {
    let row = |status: &TenantStatus| {
        let tenant = status.tenant.clone().unwrap_or_default();
        let limits = named_limits(&tenant).into_iter().filter(|(_, limit)| *limit > 0);
        let limits = limits.map(|(name, limit)| match name.contains("bytes") {
            true => format!("{name} {}", ByteSize(limit)),
            false => format!("{name} {limit}"),
        });
        let pools = (!tenant.pools.is_empty()).then(|| format!("pools {}", tenant.pools.join(" ")));
        let limits = limits
            .chain(pools)
            .chain(tenant.requires_encryption.then(|| "only encrypted".to_owned()));
        let resources =
            Resource::all(status.usage.unwrap_or_default(), tenant.quota).map(|it| it.to_string());
        [
            &[tenant.name, tenant.namespaces.join(",")][..],
            &resources,
            &[Vec::from_iter(limits).join(", ")],
        ]
        .concat()
    };
    table(
        &["NAME", "NAMESPACES", "SIZE", "VOLUMES", "SNAPSHOTS", "INODES", "LIMITS"],
        &Vec::from_iter(all.iter().map(row)),
    )
}
