//! `curve fs create` and `curve fs add-bucket`.

use anyhow::{Context, Result};
use curve_api::policy::tenant_name;
use curve_api::proto::{Bucket, FileSystem};
use curve_client::{BucketConfig, FileStore, MdsClient};

use crate::bucket_access::AccessArgs;
use crate::command::tenant;

#[derive(clap::Args)]
pub struct CreateArgs {
    name: String,
    /// Pool that stores the file data. [default: the bucket in client.toml, else `default`]
    #[arg(long)]
    pool: Option<String>,
    /// The tenant that owns it.
    #[arg(long)]
    tenant: Option<String>,
    /// Encrypt the contents of files with a key of its own.
    #[arg(long)]
    encrypted: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

#[derive(clap::Args)]
#[command(mut_group("AccessArgs", |group| group.requires("bucket")))]
pub struct BucketArgs {
    /// S3 bucket for all file data, or beside a pool for what lifecycle rules move. The MDS stores
    /// its access keys.
    #[arg(long)]
    bucket: Option<String>,
    /// S3 endpoint. Defaults to Amazon S3.
    #[arg(long, value_name = "URL", requires = "bucket")]
    endpoint: Option<String>,
    /// Region of the bucket. [default: us-east-1]
    #[arg(long, requires = "bucket")]
    region: Option<String>,
    /// Prefix for all object keys.
    #[arg(long, requires = "bucket")]
    prefix: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

impl BucketArgs {
    /// `default` is the bucket of client.toml.
    pub fn or(self, default: Option<BucketConfig>, file_system: &str) -> Result<Option<Bucket>> {
        let Self { bucket, endpoint, region, prefix, access } = self;
        let Some(name) = bucket else { return Ok(default.map(|bucket| bucket.at(file_system))) };
        let [endpoint, region, prefix] = [endpoint, region, prefix].map(Option::unwrap_or_default);
        let mut bucket = Bucket { name, endpoint, region, prefix, ..Bucket::default() };
        curve_bucket::trim_location(&mut bucket);
        access.apply(bucket).map(Some)
    }
}

pub async fn create(
    mds: &MdsClient,
    args: CreateArgs,
    default: Option<BucketConfig>,
) -> Result<FileSystem> {
    let CreateArgs { name, pool, tenant, encrypted, bucket } = args;
    let bucket = bucket.or(default.filter(|_| pool.is_none()), &name)?;
    let store = FileStore { pool, bucket, encrypted };
    let Some(tenant) = tenant else { return Ok(mds.create_file_system(&name, store).await?) };
    let (rules, _) = tenant::find(&mds.tenants().await?, &tenant)?;
    match mds.get_file_system(&*name).await {
        Ok(existing) => {
            let owner = tenant_name(&existing.tenant);
            anyhow::ensure!(
                owner == tenant,
                "file system {name:?} exists and belongs to tenant {owner:?}: see `curve tenant assign`"
            );
        }
        Err(_) => store.check_rules(&name, &rules).map_err(anyhow::Error::msg)?,
    }
    let created = mds.create_file_system(&name, store).await?;
    tenant::assign(mds, &tenant, &[], &[name]).await?;
    Ok(FileSystem { tenant, ..created })
}

pub async fn add_bucket(
    mds: &MdsClient,
    name: &str,
    args: BucketArgs,
    default: Option<BucketConfig>,
) -> Result<FileSystem> {
    let bucket =
        args.or(default, name)?.context("--bucket is missing, and client.toml names none")?;
    Ok(mds.add_bucket(name, bucket).await?)
}
