//! `curve fs`.

pub mod background;
mod cache;
mod copies;
mod create;
mod du;
mod export;
mod gc;
mod import;
mod lifecycle;
mod mount;
mod restore;
mod snapshot;
mod trash;
mod warmup;

use std::net::SocketAddr;
use std::path::Path;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Subcommand;
use curve_api::policy::tenant_name;
use curve_api::proto::{self, Bucket, FileQuota, SetQuota};
use curve_client::{FileStore, MdsClient};
use curve_fs::{DiskCacheOptions, FsError, Maintenance, MetadataClient};
use curve_report::inventory;
use curve_report::text::{id_text, time_text};
use curve_types::{ByteSize, Ino};
use nix::libc;
use serde_json::{Value, json};

use crate::bucket_access::{AccessArgs, source_name};
use crate::claim_names::{self, Prefer, whole_file_system};
use crate::connection::{self, ClusterArgs};
use crate::consent::Consent;
use crate::lifetime;
use crate::node_name;
use crate::output::{self, Format, OutputArgs, table};
use crate::plugin;

#[derive(clap::Args)]
#[command(
    after_help = "NAMESPACE/CLAIM can stand for a file system, and NAMESPACE/VOLUME_SNAPSHOT for a snapshot. Paths then
start at the claim's directory. Commands that change a whole file system need its own name.

Example:
  curve fs create models
  kubectl curve fs du shop/uploads --depth 1"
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
pub enum Verb {
    /// Create a file system.
    #[command(after_help = "Example:
  curve fs create models
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve fs create archive --bucket curve --endpoint https://minio.example.com")]
    Create(create::CreateArgs),
    /// Give a file system in a pool a bucket, to which lifecycle rules can move data.
    ///
    /// Works while it is mounted, and cannot be undone. Defaults to the bucket in client.toml.
    #[command(after_help = "Example:
  curve fs add-bucket models --bucket cold --endpoint https://minio.example.com")]
    AddBucket {
        #[arg(value_parser = whole_file_system)]
        name: String,
        #[command(flatten)]
        bucket: create::BucketArgs,
    },
    /// Manage and warm up the cache that all nodes share, a pool in front of the bucket.
    #[command(
        subcommand,
        after_help = "Example:
  curve fs cache set archive --pool nvme --size 500Gi
  curve fs cache warm archive /datasets/images"
    )]
    Cache(cache::Verb),
    /// Show, change, preview or run the rules that move old data to the bucket or expire files.
    #[command(after_help = "Example:
  curve fs lifecycle models --rule cold --path /runs --after 30d --action move --dry-run
  curve fs lifecycle models --rule cold --path /runs --after 30d --action move
  curve fs lifecycle models --remove cold")]
    Lifecycle(lifecycle::Args),
    /// List, restore and delete expired or removed files.
    #[command(
        subcommand,
        after_help = "Example:
  curve fs trash restore models /runs/42"
    )]
    Trash(trash::Verb),
    /// Create, list and delete snapshots. `curve fs mount FILE_SYSTEM@SNAPSHOT` mounts one.
    #[command(
        subcommand,
        after_help = "Example:
  curve fs snapshot create models@nightly
  curve fs mount models@nightly /mnt/nightly"
    )]
    Snapshot(snapshot::Verb),
    /// Create a writable directory with the files of a snapshot, without copying their data.
    ///
    /// The directory gets a quota, and appears once it is complete. After an interruption, the same
    /// command resumes.
    #[command(after_help = "Example:
  curve fs clone models@team-a-v1 /team-b")]
    Clone(snapshot::CloneArgs),
    /// Make the objects of a bucket appear as read-only files, without copying their data.
    ///
    /// Each pass ends in a snapshot. Without --bucket, this refreshes an import; options that are not
    /// given keep their values. Without a path, it lists the imports. The cluster continues if this
    /// command is interrupted.
    #[command(after_help = "Example:
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve fs import datasets /imagenet --bucket raw --prefix imagenet/ --refresh 1h
  curve fs import datasets /imagenet
  curve fs import datasets")]
    Import(import::Args),
    /// Write a snapshot of a directory to a bucket as plain objects.
    ///
    /// Uploads only the files that have changed. After an interruption, the same command resumes.
    #[command(after_help = "Example:
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve fs export models /runs/42 --bucket results --prefix runs/42/
  curve fs export models@nightly --bucket results --prefix nightly/ --delete")]
    Export(export::Args),
    /// Show or change how often the metadata is copied to the bucket, or copy it now.
    ///
    /// `curve fs restore` brings a copy up in any cluster. Each copy keeps the blocks of its files,
    /// also after those are deleted.
    #[command(after_help = "Example:
  curve fs metadata-copies archive
  curve fs metadata-copies archive --every 6h --keep 28
  curve fs metadata-copies archive --now")]
    MetadataCopies(copies::Args),
    /// Create a file system from a metadata copy in a bucket, also in a new cluster.
    ///
    /// It is read-only unless it takes the objects over. The cluster continues if this command is
    /// interrupted, and repeating it waits again.
    #[command(after_help = "Example:
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve fs restore --list --bucket curve --endpoint https://minio.example.com
  curve fs restore archive --bucket curve --endpoint https://minio.example.com --take-over")]
    Restore(restore::Args),
    /// Show the size of directories, and how much of it is in the pool and in the bucket.
    ///
    /// Directories with a quota, and the root, are not walked.
    #[command(after_help = "Example:
  curve fs du models /volumes --depth 1")]
    Du(du::Args),
    /// Change the keys or options of a file system's bucket. Works while it is mounted.
    ///
    /// Options that are not given keep their values.
    #[command(after_help = "Example:
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve fs set-keys archive")]
    SetKeys {
        #[arg(value_parser = whole_file_system)]
        name: String,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// List all file systems.
    #[command(after_help = "Example:
  curve fs list")]
    List,
    /// Show one file system.
    #[command(after_help = "Example:
  curve fs show models")]
    Show { name: String },
    /// Mount a file system and serve it in the foreground until SIGTERM.
    ///
    /// Waits until an earlier mount of the same directory has committed its changes. Exits 1 if
    /// this mount has lost a change that it had acknowledged.
    #[command(after_help = "Example:
  curve fs mount models /mnt/models --options noatime
  curve fs mount models@nightly /mnt/nightly")]
    Mount {
        /// The file system, or FILE_SYSTEM@SNAPSHOT for a read-only mount of a snapshot.
        name: String,
        directory: PathBuf,
        /// Mount options, as in mount(8): ro, nosuid, noatime, remount, writeback,
        /// actimeo=SECONDS, io-deadline=DURATION, …
        #[arg(long, value_name = "OPTION,…", value_delimiter = ',')]
        options: Vec<String>,
        /// Total memory for write buffers, read-ahead and the metadata cache. [default: the file
        /// system's setting, else 1GiB]
        #[arg(long, value_name = "SIZE")]
        memory: Option<ByteSize>,
        #[command(flatten)]
        cache: CacheArgs,
        /// Serve metrics over mutual TLS at this address, using the client certificate.
        #[arg(long, value_name = "ADDR")]
        listen_metrics: Option<SocketAddr>,
        /// Return once it is mounted, and serve from another process.
        #[arg(long)]
        background: bool,
        /// The file to which that process appends its log.
        #[arg(long, value_name = "PATH", requires = "background", default_value = background::LOG_DEFAULT)]
        log_file: PathBuf,
    },
    /// Unmount a directory unless it is in use, and wait until its changes are committed.
    #[command(after_help = "Example:
  curve fs umount /mnt/models")]
    Umount {
        directory: PathBuf,
        /// Unmount even if it is in use, and discard the changes that cannot be committed within 3 s.
        #[arg(long)]
        force: bool,
    },
    /// Prefetch all files under the directories into the mount's disk cache.
    ///
    /// To fill the shared cache without a mount, use `curve fs cache warm`.
    #[command(after_help = "Example:
  curve fs warmup /mnt/archive/images")]
    Warmup {
        #[arg(required = true)]
        directories: Vec<PathBuf>,
    },
    /// Show or set the quota of a directory tree.
    #[command(after_help = "Example:
  curve fs quota models /team-a --size 500Gi
  curve fs quota models /team-a")]
    Quota(QuotaArgs),
    /// Has no effect: the MDS raises every file system to the newest format.
    #[command(after_help = "Example:
  curve fs upgrade models")]
    Upgrade {
        #[arg(value_parser = whole_file_system)]
        name: String,
    },
    /// Check inodes, directory entries and data blocks. Works while the file system is in use.
    #[command(after_help = "Example:
  curve fs check models
  curve fs check models --repair")]
    Check {
        name: String,
        /// Repair inconsistencies. Disconnected files and directories are linked into /lost+found.
        #[arg(long)]
        repair: bool,
        /// Skip the data blocks, each of which costs a request.
        #[arg(long)]
        metadata_only: bool,
    },
    /// Run garbage collection: delete or list orphan inodes and unreferenced blocks.
    ///
    /// Metaservers collect most garbage automatically, but not the objects that interrupted uploads
    /// leave in a bucket. Finding those requires a scan of all files.
    #[command(after_help = "Example:
  curve fs gc archive --dry-run")]
    Gc {
        name: String,
        /// List the garbage without deleting it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete a file system and all its data. It must not be mounted.
    #[command(after_help = "Example:
  curve fs delete models")]
    Delete {
        #[arg(value_parser = whole_file_system)]
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(clap::Args)]
pub struct QuotaArgs {
    name: String,
    /// Path within the file system.
    #[arg(default_value = "/")]
    directory: String,
    /// Limit on the total size of all files; 0 for no limit.
    #[arg(long, value_name = "SIZE")]
    size: Option<ByteSize>,
    /// Limit on the number of files and directories; 0 for no limit.
    #[arg(long, value_name = "NUMBER")]
    files: Option<u64>,
}

/// The local disk cache for file data stored in buckets.
#[derive(clap::Args)]
pub struct CacheArgs {
    /// Cache data read from S3 buckets in this directory.
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// Maximum size of the disk cache.
    #[arg(long, value_name = "SIZE", default_value = "10GiB", requires = "cache_dir")]
    cache_size: ByteSize,
    /// Rate limit for writes to the disk cache, in bytes per second; 0 for no limit.
    #[arg(long, value_name = "SIZE", default_value = "0", requires = "cache_dir")]
    cache_write_rate: ByteSize,
}

impl CacheArgs {
    pub fn options(&self) -> Option<DiskCacheOptions> {
        Some(DiskCacheOptions {
            directory: self.cache_dir.clone()?,
            bytes_max: self.cache_size.0,
            bytes_per_second: self.cache_write_rate.0,
        })
    }
}

pub fn run(args: Args) -> Result<()> {
    let Args { mut cluster, output, mut verb } = args;
    // These commands act on a local mount and need no cluster configuration.
    match &verb {
        Verb::Warmup { directories } => return warmup::run(directories),
        Verb::Umount { directory, force } => {
            let at = || format!("unmount {}", directory.display());
            return mount::unmount(directory, *force).with_context(at);
        }
        Verb::Mount { name, directory, options, .. }
            if options.iter().any(|option| option == mount::REMOUNT) =>
        {
            let at = || format!("remount {}", directory.display());
            return mount::remount(&cluster, name, directory, options).with_context(at);
        }
        Verb::Mount { .. } => _ = cluster.path()?,
        _ => {}
    }
    if let Verb::Mount { background: true, log_file, directory, cache, .. } = &mut verb {
        if !background::enter() {
            return background::start(log_file);
        }
        background::leave_directory(&mut cluster, directory, cache)?;
    }
    lifetime::run_command(async move {
        let config = plugin::flags().is_none().then(|| cluster.load()).transpose()?;
        let mds = match &config {
            Some(config) => connection::connect(config)?,
            None => cluster.connect().await?,
        };
        let (default_bucket, format) = (config.and_then(|config| config.bucket), output.output);
        if let Verb::Show { name } | Verb::Check { name, .. } | Verb::Gc { name, .. } = &mut verb
            && name.contains('/')
        {
            *name = claim_names::files(&mds, name, Prefer::Claim).await?.volume;
        }
        let found = match verb {
            Verb::Create(args) => vec![create::create(&mds, args, default_bucket).await?],
            Verb::AddBucket { name, bucket } => {
                vec![create::add_bucket(&mds, &name, bucket, default_bucket).await?]
            }
            Verb::Cache(verb) => return cache::run(&mds, verb, format).await,
            Verb::Lifecycle(args) => return lifecycle::run(&mds, args, format).await,
            Verb::Trash(verb) => return trash::run(&mds, verb, format).await,
            Verb::Du(args) => return du::run(&mds, args, format).await,
            Verb::Snapshot(verb) => return snapshot::run(&mds, verb, format).await,
            Verb::Clone(args) => return snapshot::clone(&mds, args, format).await,
            Verb::Import(args) => return import::run(&mds, args, format).await,
            Verb::Export(args) => return export::run(&mds, args, format).await,
            Verb::MetadataCopies(args) => return copies::run(&mds, args, format).await,
            Verb::Restore(args) => return restore::run(&mds, args, default_bucket, format).await,
            Verb::SetKeys { name, access } => {
                let found = mds.get_file_system(&*name).await?;
                let wanted = access.apply(found.bucket.unwrap_or_default())?;
                vec![mds.set_bucket_access(&name, wanted).await?]
            }
            Verb::Upgrade { name } => vec![mds.upgrade_file_system(&name).await?],
            Verb::Check { name, repair, metadata_only } => {
                return check(&mds, &name, repair, metadata_only, format).await;
            }
            Verb::Gc { name, dry_run } => {
                return gc::run(&mds, &name, dry_run, format).await;
            }
            Verb::Quota(args) => return quota(&mds, args, format).await,
            Verb::Mount { name, directory, options, memory, cache, listen_metrics, .. } => {
                let (at, cache) = (&directory, cache.options());
                return mount::run(&mds, &name, at, &options, memory, cache, listen_metrics).await;
            }
            Verb::Show { name } => vec![mds.get_file_system(&*name).await?],
            Verb::List => inventory::file_systems(&mds).await?,
            Verb::Delete { name, consent } => {
                return Ok(consent.client(&mds).delete_file_system(&name).await?);
            }
            Verb::Warmup { .. } | Verb::Umount { .. } => unreachable!("done above"),
        };
        let json = || found.iter().map(to_json).collect();
        output::print(output.output, json, || to_table(&found))
    })
}

/// Attaches a file system for the duration of `work`.
async fn maintain<T>(
    mds: &MdsClient,
    name: &str,
    work: impl AsyncFnOnce(&Maintenance) -> Result<T>,
) -> Result<T> {
    let file_system = Maintenance::attach_briefly(mds, name, &node_name::prefix()?).await?;
    let done = work(&file_system).await;
    file_system.detach().await;
    done
}

/// A path for a table, in which a name cannot start a line or control the terminal.
fn path_text(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.contains(char::is_control) { format!("{path:?}") } else { text.into_owned() }
}

/// Fails if any inconsistency remains.
async fn check(
    mds: &MdsClient,
    name: &str,
    repair: bool,
    metadata_only: bool,
    format: Format,
) -> Result<()> {
    let work = async |file_system: &Maintenance| {
        let ((mut faults, mut inodes), mut repairs) = (file_system.check().await?, Vec::new());
        if repair && !faults.is_empty() {
            repairs = file_system.repair(&faults).await;
            (faults, inodes) = file_system.check().await?;
        }
        let mut faults: Vec<_> = faults.iter().map(ToString::to_string).collect();
        faults.extend(file_system.check_snapshots().await?);
        if !metadata_only {
            faults.extend(file_system.check_blocks().await?);
        }
        Ok((repairs, faults, inodes))
    };

    let (repairs, faults, inodes) = maintain(mds, name, work).await?;
    let is_sound = faults.is_empty();
    output::print(
        format,
        || json!({"inodes": inodes, "repairs": repairs, "faults": faults}),
        || {
            let mut lines: Vec<_> = repairs.iter().chain(&faults).cloned().collect();
            if is_sound {
                lines.push(format!("{inodes} files and directories: no errors found"));
            }
            lines.join("\n") + "\n"
        },
    )?;
    ensure!(is_sound, "{} inconsistencies found in {name}", faults.len());
    Ok(())
}

/// Sets the directory's quota if a limit is given, then prints quota and usage.
async fn quota(mds: &MdsClient, args: QuotaArgs, format: Format) -> Result<()> {
    let QuotaArgs { name, directory, size, files } = args;
    let place = claim_names::current_files(mds, &name).await?;
    let (directory, name) = (place.join_text(&directory), place.volume);
    let file_system = MetadataClient::attach_briefly(mds, &*name, &node_name::prefix()?).await?;
    let work = async {
        let at = || format!("{directory:?} in {name:?}");
        let Ino(ino) = file_system.directory(&directory).await.with_context(at)?;
        let before = file_system.quota(Ino(ino)).await.with_context(at)?;
        if size.is_some() || files.is_some() {
            let before = before.unwrap_or_default();
            let bytes_max = size.map_or(before.bytes_max, |size| size.0);
            let inodes_max = files.unwrap_or(before.inodes_max);
            let set = file_system.set_quota(SetQuota { ino, bytes_max, inodes_max }).await;
            set.map_err(|error| explain_quota(error, &directory, &before))?;
        }
        Ok(file_system.quota(Ino(ino)).await?)
    };
    let found: Result<Option<FileQuota>> = work.await;
    file_system.detach().await;
    let FileQuota { bytes_max, inodes_max, bytes, inodes, .. } = found?.unwrap_or_default();
    let json = || json!({"bytes_max": bytes_max, "files_max": inodes_max, "bytes": bytes, "files": inodes});
    let limit = |max: u64, text: String| if max == 0 { "unlimited".to_owned() } else { text };
    output::print(format, json, || {
        let row = vec![
            ByteSize(bytes).to_string(),
            limit(bytes_max, ByteSize(bytes_max).to_string()),
            inodes.to_string(),
            limit(inodes_max, inodes_max.to_string()),
        ];
        table(&["USED", "SIZE", "FILES", "FILES MAX"], &[row])
    })
}

fn explain_quota(error: FsError, directory: &str, before: &FileQuota) -> anyhow::Error {
    match error {
        FsError::Refused(libc::EDQUOT) => {
            let used = ByteSize(before.bytes);
            anyhow!(
                "{directory} has {used} in {} files: the quota is below current usage",
                before.inodes
            )
        }
        FsError::Refused(libc::ENOTEMPTY) => anyhow!(
            "{directory} is not empty and has no quota: create a directory, set its quota, and move \
             the files there"
        ),
        error => error.into(),
    }
}

/// Each node once, although it has an attachment for every snapshot that it mounts.
fn mounts(file_system: &proto::FileSystem) -> Vec<&str> {
    let nodes = file_system.mounts.iter().map(|mount| curve_api::file::host_of(&mount.node));
    Vec::from_iter(std::collections::BTreeSet::from_iter(nodes))
}

fn to_table(found: &[proto::FileSystem]) -> String {
    let row = |file_system: &proto::FileSystem| {
        let partitions = file_system.partitions.to_string();
        let created = time_text(file_system.created_unix_ms);
        let (name, store) = (file_system.name.clone(), FileStore::of(file_system).to_string());
        let copied = copies::age_text(file_system);
        vec![name, store, partitions, created, copied, mounts(file_system).join(",")]
    };
    let rows: Vec<_> = found.iter().map(row).collect();
    let text =
        table(&["NAME", "DATA", "PARTITIONS", "CREATED", "METADATA COPY", "MOUNTED ON"], &rows);
    let problems = found.iter().flat_map(|file_system| &file_system.problems);
    problems.fold(text, |text, it| {
        format!("{text}warning: {}\n", curve_wire::terminal::escape_line(it))
    })
}

fn to_json(file_system: &proto::FileSystem) -> Value {
    let bucket = file_system.bucket.as_ref().map(|bucket| {
        let Bucket { name, endpoint, region, prefix, layout, options, .. } = bucket;
        let options = options.clone().unwrap_or_default();
        json!({
            "name": name,
            "endpoint": endpoint,
            "region": region,
            "prefix": prefix,
            "layout": layout,
            "virtual_hosted": options.virtual_hosted,
            "credentials": source_name(options.credentials()),
        })
    });
    json!({
        "name": file_system.name,
        "id": id_text(&file_system.id),
        "pool": file_system.data_pool,
        "bucket": bucket,
        "partitions": file_system.partitions,
        "format": file_system.format,
        "encrypted": !file_system.master_key.is_empty(),
        "master_key": super::keys::name_or_null(&file_system.master_key),
        "tenant": tenant_name(&file_system.tenant),
        "created": time_text(file_system.created_unix_ms),
        "mounted_on": mounts(file_system),
        "read_only": file_system.policy.as_ref().is_some_and(proto::DataPolicy::is_read_only),
        "problems": file_system.problems,
        "metadata_copies": copies::to_json(file_system),
    })
}
