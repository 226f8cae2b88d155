//! Builds the S3 client and its source of credentials. Nothing here contacts a server.
//!
//! `AmazonS3Builder::build` falls back to the instance metadata service when it has no other
//! credentials. The S3 client is therefore always given a provider, which takes precedence.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider, Checksum,
};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{
    BackoffConfig, ClientOptions, CredentialProvider, Error, RetryConfig, StaticCredentialProvider,
};
use reqwest::Url;

use crate::error::{NoCredentials, reason};
use crate::metrics::{BucketMetrics, CountingConnector};
use crate::settings::{Credentials, Settings, are_sendable, parse_url};
use crate::transport::Transport;

const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The metadata service is local, but drops the requests of pods beyond its hop limit.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_METADATA_ENDPOINT: &str = "http://169.254.169.254";
/// The variables of the AWS SDKs. On EKS, a webhook sets the first two.
const TOKEN_FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const ROLE_ARN: &str = "AWS_ROLE_ARN";
const METADATA_ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";

/// What differs between the processes that use a bucket.
#[derive(Clone, Default)]
pub struct Environment {
    pub token_file: Option<String>,
    pub role_arn: Option<String>,
    pub metadata_endpoint: Option<String>,
    pub metrics: Arc<BucketMetrics>,
}

impl Environment {
    pub fn of_process() -> Self {
        let read = |name| {
            let value = std::env::var(name).ok()?;
            Some(value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        Self {
            token_file: read(TOKEN_FILE),
            role_arn: read(ROLE_ARN),
            metadata_endpoint: read(METADATA_ENDPOINT),
            metrics: Arc::default(),
        }
    }
}

pub fn client_options(settings: &Settings) -> ClientOptions {
    let options = ClientOptions::new().with_allow_http(settings.url.starts_with("http://"));
    match &settings.proxy {
        Some(proxy) => options.with_proxy_url(proxy.as_str()),
        None => options,
    }
}

/// Builds clients that share one set of credentials.
pub struct Connector {
    builder: AmazonS3Builder,
    pub credentials: AwsCredentialProvider,
}

impl Connector {
    /// Failing requests are retried for `retry_timeout`.
    pub fn new(
        settings: &Settings,
        environment: &Environment,
        retry_timeout: Duration,
    ) -> Result<Self, Error> {
        curve_wire::tls::install_crypto_provider();
        let (transport, metrics) =
            (Transport::new(&settings.certificates)?, environment.metrics.clone());
        let backoff = BackoffConfig { max_backoff: BACKOFF_MAX, ..BackoffConfig::default() };
        let builder = AmazonS3Builder::new()
            .with_bucket_name(&settings.name)
            .with_region(&settings.region)
            .with_client_options(client_options(settings))
            .with_http_connector(CountingConnector { transport, metrics })
            // Makes it use the endpoint as the URL of the bucket, whatever the addressing style.
            .with_virtual_hosted_style_request(true)
            // Not every server supports bulk deletes.
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { backoff, max_retries: usize::MAX, retry_timeout });
        let credentials: AwsCredentialProvider = match &settings.credentials {
            Credentials::Keys { access_key, secret_key, session_token } => {
                Arc::new(StaticCredentialProvider::new(AwsCredential {
                    key_id: access_key.clone(),
                    secret_key: secret_key.clone(),
                    token: session_token.clone(),
                }))
            }
            Credentials::WebIdentity { role_arn, sts_endpoint } => {
                Arc::new(web_identity(&builder, role_arn.as_ref(), sts_endpoint, environment)?)
            }
            Credentials::Anonymous => {
                let provider = Err("only imports can use a public bucket".to_owned());
                Arc::new(Temporary { origin: "the bucket's settings".to_owned(), provider })
            }
            Credentials::InstanceMetadata => Arc::new(instance_metadata(&builder, environment)?),
        };
        Ok(Self { builder, credentials })
    }

    /// A client that sends `x-amz-checksum-sha256` with uploads. Not every server accepts that.
    pub fn connect_with_checksums(&self, url: &str) -> Result<AmazonS3, Error> {
        let builder = self.builder.clone().with_checksum_algorithm(Checksum::SHA256);
        Self { builder, credentials: self.credentials.clone() }.connect(url)
    }

    /// A client of the bucket at `url`.
    pub fn connect(&self, url: &str) -> Result<AmazonS3, Error> {
        self.builder.clone().with_credentials(self.credentials.clone()).with_endpoint(url).build()
    }
}

fn web_identity(
    builder: &AmazonS3Builder,
    role_arn: Option<&String>,
    sts_endpoint: &Url,
    environment: &Environment,
) -> Result<Temporary, Error> {
    let unset = |name| {
        Err(format!("{name} is not set; on EKS, annotate the service account and restart the pod"))
    };
    let provider = match (&environment.token_file, role_arn.or(environment.role_arn.as_ref())) {
        (None, _) => unset(TOKEN_FILE),
        (_, None) => unset(ROLE_ARN),
        // With both, the builder chooses web identity.
        (Some(token_file), Some(role_arn)) => {
            let builder = builder
                .clone()
                .with_config(AmazonS3ConfigKey::WebIdentityTokenFile, token_file)
                .with_config(AmazonS3ConfigKey::RoleArn, role_arn)
                .with_config(AmazonS3ConfigKey::RoleSessionName, "curve")
                .with_config(AmazonS3ConfigKey::StsEndpoint, sts_endpoint.as_str());
            Ok(builder.build()?.credentials().clone())
        }
    };
    Ok(Temporary { origin: format!("web identity at STS endpoint {sts_endpoint}"), provider })
}

fn instance_metadata(
    builder: &AmazonS3Builder,
    environment: &Environment,
) -> Result<Temporary, Error> {
    let endpoint = environment.metadata_endpoint.as_deref().unwrap_or(DEFAULT_METADATA_ENDPOINT);
    let provider = match parse_url(endpoint) {
        None => Err(format!("{METADATA_ENDPOINT} is invalid: expected http://HOST[:PORT]")),
        Some(url) => {
            let builder = builder
                .clone()
                .with_metadata_endpoint(url.as_str().trim_end_matches('/'))
                .with_http_connector(WithoutProxy);
            Ok(builder.build()?.credentials().clone())
        }
    };
    Ok(Temporary { origin: format!("instance metadata at {endpoint}"), provider })
}

/// Through a proxy, the metadata service would be that of the proxy's machine.
#[derive(Debug)]
struct WithoutProxy;

impl HttpConnector for WithoutProxy {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient, Error> {
        let client = reqwest::Client::builder().no_proxy().timeout(METADATA_TIMEOUT).build();
        let client = client.map_err(|error| Error::Generic { store: "S3", source: error.into() });
        client.map(HttpClient::new)
    }
}

/// Credentials that `object_store` fetches, caches, and renews five minutes before they expire.
#[derive(Debug)]
struct Temporary {
    origin: String,
    /// The error says what this process lacks. It is reported on first use, because the operator
    /// and the CSI controller open file systems without ever reading their data.
    provider: Result<AwsCredentialProvider, String>,
}

#[async_trait]
impl CredentialProvider for Temporary {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>, Error> {
        let failed = |reason| NoCredentials { origin: self.origin.clone(), reason };
        let provider = self.provider.as_ref().map_err(|lacking| failed(lacking.clone()))?;
        let found = provider.get_credential().await.map_err(|error| failed(reason(&error)))?;
        if !are_sendable(&found.key_id, found.token.as_deref()) {
            return Err(failed("the response has a malformed key or token".to_owned()).into());
        }
        Ok(found)
    }
}
