//! Session tokens, web identity and instance metadata.

use curve_api::proto::{BucketOptions, CredentialSource};

use super::mock::{Proxy, Server};
use super::*;
use crate::check::Probe;

const ROLE: &str = "arn:aws:iam::1:role/curve";

/// S3 and STS on one server, a metadata service on another, and a projected token.
struct Cloud {
    server: Server,
    metadata: Server,
    environment: Environment,
    directory: TempDir,
}

impl Cloud {
    async fn start() -> Self {
        let (metadata, directory) = (Server::start().await, TempDir::new().expect("directory"));
        let environment = Environment {
            token_file: Some(directory.path().join("token").display().to_string()),
            role_arn: Some(ROLE.into()),
            metadata_endpoint: Some(metadata.url.clone()),
            ..Environment::default()
        };
        Self { server: Server::start_with_tls().await, metadata, environment, directory }
    }

    fn project(&self, token: &str) {
        std::fs::write(self.directory.path().join("token"), token).expect("write");
    }

    fn web_identity(&self, role_arn: &str) -> proto::Bucket {
        let options = Some(BucketOptions {
            credentials: CredentialSource::WebIdentity.into(),
            ca_certificates: self.server.ca.clone(),
            sts_endpoint: self.server.url.clone(),
            role_arn: role_arn.into(),
            ..Default::default()
        });
        proto::Bucket { options, ..without_keys(&self.server) }
    }
}

fn without_keys(server: &Server) -> proto::Bucket {
    proto::Bucket { name: "files".into(), endpoint: server.url.clone(), ..Default::default() }
}

fn open(at: &proto::Bucket, environment: &Environment) -> Result<Bucket, BucketError> {
    let (settings, id) = (Settings::of_stored(at)?, VolumeId::random());
    Bucket::connect(settings, environment, "a", id, Duration::ZERO)
}

#[tokio::test]
async fn a_session_token_is_sent_and_its_expiry_counts_as_a_denial() {
    let server = Server::start().await;
    server.state.lock().session = Some(("access".into(), "first".into()));
    let options = Some(BucketOptions { session_token: "first\n".into(), ..Default::default() });
    let at = proto::Bucket { options, ..with_keys(&server.url) };
    Bucket::check(&at, "new").await.expect("check");
    server.state.lock().session = Some(("access".into(), "second".into()));
    let bucket = Bucket::open(&at, VolumeId::random()).expect("open");
    assert!(bucket.put(7, "seven".into()).await.expect_err("expired").is_denied());
    assert!(bucket.delete_all().await.expect_err("expired").is_denied());
}

#[tokio::test]
async fn web_identity_credentials_are_cached_and_renewed_with_the_current_token() {
    let cloud = Cloud::start().await;
    let assumed = || std::mem::take(&mut cloud.server.state.lock().assumed);
    cloud.project("first");
    let probe = Probe::of_new(&cloud.web_identity(""), "new", &cloud.environment).expect("valid");
    probe.run().await.expect("check");
    assert_eq!(assumed(), [(ROLE.into(), "first".into())]);

    cloud.server.state.lock().is_short_lived = true;
    let bucket = open(&cloud.web_identity("arn:other"), &cloud.environment).expect("open");
    for token in ["second", "third"] {
        cloud.project(token);
        bucket.put(7, "seven".into()).await.expect("put");
        assert_eq!(assumed(), [("arn:other".into(), token.into())]);
    }
}

#[tokio::test]
async fn missing_credentials_are_named_and_never_replaced_by_instance_metadata() {
    let cloud = Cloud::start().await;
    let (at, whole) = (cloud.web_identity(""), &cloud.environment);
    let cases = [
        (Environment { token_file: None, ..whole.clone() }, None, "TOKEN_FILE is not set"),
        (Environment { role_arn: None, ..whole.clone() }, None, "AWS_ROLE_ARN is not set"),
        (whole.clone(), None, "No such file"),
        (whole.clone(), Some("untrusted"), "(InvalidIdentityToken)"),
        (whole.clone(), Some("two\nlines"), "malformed key or token"),
    ];
    for (environment, token, words) in cases {
        token.inspect(|token| cloud.project(token));
        let bucket = open(&at, &environment).expect("a metadata client needs no credentials");
        for failed in [bucket.check_credentials().await, bucket.put(7, "seven".into()).await] {
            let error = failed.expect_err(words);
            assert!(error.is_denied() && error.to_string().contains(words), "{words}: {error}");
        }
    }
    let refused = open(&without_keys(&cloud.server), whole).err().expect("no keys");
    assert!(refused.to_string().starts_with("access key is invalid"), "{refused}");
    assert_eq!(cloud.metadata.state.lock().metadata_requests, 0);
}

#[tokio::test]
async fn a_web_identity_token_is_neither_sent_in_the_clear_nor_shown() {
    let cloud = Cloud::start().await;
    cloud.project("hidden");
    let with = |change: &dyn Fn(&mut BucketOptions)| {
        let mut at = cloud.web_identity("");
        at.options.iter_mut().for_each(change);
        open(&at, &cloud.environment)
    };
    let plain = with(&|options| options.sts_endpoint = cloud.metadata.url.clone());
    assert!(plain.err().expect("no TLS").to_string().starts_with("STS endpoint is"));
    let untrusted = with(&|options| options.ca_certificates.clear()).expect("open");
    let message = untrusted.check_credentials().await.expect_err("untrusted").to_string();
    assert!(message.contains("certificate") && !message.contains("hidden"), "{message}");
}

#[tokio::test]
async fn instance_metadata_is_used_if_chosen_and_bypasses_the_proxy() {
    let (cloud, server) = (Cloud::start().await, Server::start().await);
    server.state.lock().session = Some(("node-key".into(), "node-session".into()));
    let options = Some(BucketOptions {
        credentials: CredentialSource::InstanceMetadata.into(),
        proxy: format!("http://{}", Proxy::start(server.address).await.address),
        ..Default::default()
    });
    let at = proto::Bucket { options, ..without_keys(&server) };
    Probe::of_new(&at, "new", &cloud.environment).expect("valid").run().await.expect("check");
    assert_eq!(cloud.metadata.state.lock().metadata_requests, 3);
    assert_eq!(server.state.lock().metadata_requests, 0);
}
