//! The flags and environment variables that say how to reach a bucket and authenticate to it.

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use curve_api::proto::{Bucket, CredentialSource};

pub const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";

#[derive(clap::Args, Default, PartialEq)]
pub struct AccessArgs {
    /// Address the bucket as BUCKET.HOST instead of HOST/BUCKET.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    virtual_hosted: Option<bool>,
    /// PEM file with the certificates of a private CA; '' for none.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<String>,
    /// HTTP proxy for all processes that use the bucket; '' for none.
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// Source of the bucket's credentials. Defaults to `keys`, or to a file system's current one.
    #[arg(long, value_name = "SOURCE")]
    credentials: Option<Source>,
    /// Role to assume with web identity; '' for each process's AWS_ROLE_ARN.
    #[arg(long, value_name = "ARN")]
    role_arn: Option<String>,
    /// STS endpoint for web identity; '' for AWS STS in the bucket's region.
    #[arg(long, value_name = "URL")]
    sts_endpoint: Option<String>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Source {
    /// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, if set, AWS_SESSION_TOKEN of this command.
    Keys,
    /// The token in each process's AWS_WEB_IDENTITY_TOKEN_FILE.
    WebIdentity,
    /// Each machine's EC2 instance profile.
    InstanceMetadata,
    /// None, for the import of a public bucket.
    Anonymous,
}

impl AccessArgs {
    /// Replaces the bucket's keys, and the options that were given.
    pub fn apply(self, mut bucket: Bucket) -> Result<Bucket> {
        let mut options = bucket.options.take().unwrap_or_default();
        let source = match self.credentials {
            None => options.credentials(),
            Some(Source::Keys) => CredentialSource::Keys,
            Some(Source::WebIdentity) => CredentialSource::WebIdentity,
            Some(Source::InstanceMetadata) => CredentialSource::InstanceMetadata,
            Some(Source::Anonymous) => CredentialSource::Anonymous,
        };
        let has_keys = source == CredentialSource::Keys;
        ensure!(
            has_keys || self != Self::default(),
            "the file system uses {}: pass `--credentials keys` to change to access keys",
            source_name(source)
        );
        if source != options.credentials() {
            (options.role_arn, options.sts_endpoint) = Default::default();
            options.set_credentials(source);
        }
        [bucket.access_key, bucket.secret_key] =
            if has_keys { bucket_keys()? } else { Default::default() };
        options.session_token = session_token().filter(|_| has_keys).unwrap_or_default();
        let Self { virtual_hosted, ca_file, proxy, credentials: _, role_arn, sts_endpoint } = self;
        let certificates = ca_file.as_deref().map(read_certificates).transpose()?;
        options.virtual_hosted = virtual_hosted.unwrap_or(options.virtual_hosted);
        options.ca_certificates = certificates.unwrap_or(options.ca_certificates);
        options.proxy = proxy.unwrap_or(options.proxy);
        options.role_arn = role_arn.unwrap_or(options.role_arn);
        options.sts_endpoint = sts_endpoint.unwrap_or(options.sts_endpoint);
        bucket.options = Some(options);
        curve_bucket::trim_access(&mut bucket);
        Ok(bucket)
    }
}

/// The value of `--credentials` for a source.
pub fn source_name(source: CredentialSource) -> &'static str {
    match source {
        CredentialSource::Keys => "keys",
        CredentialSource::WebIdentity => "web-identity",
        CredentialSource::InstanceMetadata => "instance-metadata",
        CredentialSource::Anonymous => "anonymous",
    }
}

fn read_certificates(path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let pem =
        curve_wire::input::read_text(path).with_context(|| format!("read --ca-file {path:?}"))?;
    ensure!(pem.contains("BEGIN CERTIFICATE"), "--ca-file is {path:?}: expected PEM certificates");
    Ok(pem)
}

/// Reads the keys from the standard AWS variables. They are not flags, because other users can see
/// a command line.
pub fn bucket_keys() -> Result<[String; 2]> {
    let key = |name| {
        let key = std::env::var(name).with_context(|| format!("read {name} from the environment"));
        key.map(|key| key.trim().to_owned())
    };
    Ok([key("AWS_ACCESS_KEY_ID")?, key("AWS_SECRET_ACCESS_KEY")?])
}

pub fn session_token() -> Option<String> {
    std::env::var(SESSION_TOKEN).ok().filter(|token| !token.trim().is_empty())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use curve_api::proto::BucketOptions;

    use super::*;
    use crate::command::fs::Verb;

    #[derive(Parser)]
    struct Command {
        #[command(subcommand)]
        verb: Verb,
    }

    fn parse(line: &str) -> Result<Verb, clap::Error> {
        Command::try_parse_from(format!("fs {line}").split(' ')).map(|command| command.verb)
    }

    fn set_keys(flags: &str, bucket: Bucket) -> Result<Bucket> {
        let Verb::SetKeys { access, .. } = parse(format!("set-keys a {flags}").trim())? else {
            unreachable!("it was parsed as set-keys")
        };
        access.apply(bucket)
    }

    #[test]
    fn the_options_of_a_new_file_system_need_a_bucket() {
        let refused = parse("create a --virtual-hosted").err().expect("no bucket").to_string();
        assert!(refused.contains("--bucket"), "{refused}");
        assert!(parse("create a --virtual-hosted --bucket files").is_ok());
        assert!(parse("create a --pool fast").is_ok());
    }

    #[test]
    fn only_the_given_options_change() {
        let keyed = Bucket { access_key: "a".into(), secret_key: "b".into(), ..Bucket::default() };
        let flags = "--credentials web-identity --role-arn arn:a --virtual-hosted";
        let first = set_keys(flags, keyed).expect("no keys are needed");
        assert_eq!((&*first.access_key, &*first.secret_key), ("", ""));
        let refused = set_keys("", first.clone()).expect_err("it has no keys").to_string();
        assert!(refused.contains("--credentials keys"), "{refused}");

        let second = set_keys("--proxy http://127.0.0.1:1", first.clone()).expect("changed");
        let proxy = "http://127.0.0.1:1".to_owned();
        assert_eq!(second.options, first.options.map(|options| BucketOptions { proxy, ..options }));
        let flags = "--credentials instance-metadata --proxy= --virtual-hosted=false";
        let credentials = CredentialSource::InstanceMetadata.into();
        let third = set_keys(flags, second).expect("changed").options;
        assert_eq!(third, Some(BucketOptions { credentials, ..Default::default() }));
    }
}
