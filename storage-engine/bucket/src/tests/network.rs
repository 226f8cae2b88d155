//! The bucket check, private CAs, proxies and virtual-hosted addressing.

use curve_api::proto::BucketOptions;

use super::mock::{DOMAIN, Proxy, Server};
use super::*;

#[tokio::test]
async fn the_check_names_the_missing_permission_and_removes_its_object() {
    let server = Server::start().await;
    for permission in ["s3:PutObject", "s3:GetObject", "s3:ListBucket", "s3:DeleteObject"] {
        assert_eq!(server.keys(), [""; 0]);
        server.state.lock().denied = Some(permission);
        let error = Bucket::check(&with_keys(&server.url), "new").await.expect_err(permission);
        assert!(error.is_denied() && error.to_string().ends_with(permission), "{error}");
    }
    let unknown = proto::Bucket { access_key: "other".into(), ..with_keys(&server.url) };
    let error = Bucket::check(&unknown, "new").await.expect_err("unknown key");
    assert!(error.is_denied() && error.to_string().ends_with("(InvalidAccessKeyId)"), "{error}");
}

#[tokio::test]
async fn a_private_ca_is_trusted_only_if_it_is_given() {
    let (server, other) = (Server::start_with_tls().await, Server::start_with_tls().await);
    let check = async |ca_certificates: String| {
        let options = Some(BucketOptions { ca_certificates, ..Default::default() });
        let checked =
            Bucket::check(&proto::Bucket { options, ..with_keys(&server.url) }, "a").await;
        checked.map_err(|error| error.to_string())
    };
    check(format!("{}{}", other.ca, server.ca)).await.expect("a bundle");
    let untrusted = check(String::new()).await.expect_err("untrusted");
    assert!(untrusted.contains("certificate"), "{untrusted}");
    let garbled = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----".to_owned();
    let with_key = server.ca.clone() + &rcgen::KeyPair::generate().expect("key").serialize_pem();
    for pem in [garbled, with_key] {
        assert!(check(pem).await.expect_err("refused").starts_with("CA bundle is invalid"));
    }
}

#[tokio::test]
async fn a_server_may_have_the_given_certificate_itself() {
    let server = Server::start_self_signed().await;
    let options = Some(BucketOptions { ca_certificates: server.ca.clone(), ..Default::default() });
    Bucket::check(&proto::Bucket { options, ..with_keys(&server.url) }, "a").await.expect("check");
}

#[tokio::test]
async fn virtual_hosted_requests_go_through_the_proxy() {
    let servers = [
        (Server::start().await, "http", "PUT http://"),
        (Server::start_with_tls().await, "https", "CONNECT "),
    ];
    for (server, scheme, request) in servers {
        let (proxy, port) = (Proxy::start(server.address).await, server.address.port());
        let options = Some(BucketOptions {
            virtual_hosted: true,
            ca_certificates: server.ca.clone(),
            proxy: format!("http://me:hidden@{}", proxy.address),
            ..Default::default()
        });
        let at = proto::Bucket { options, ..with_keys(&format!("{scheme}://{DOMAIN}:{port}")) };
        Bucket::check(&at, "new").await.expect("check");
        let host = format!("files.{DOMAIN}:{port}");
        assert_eq!(server.state.lock().host, host);
        let first = proxy.requests.lock()[0].clone();
        assert!(first.starts_with(&format!("{request}{host}")), "{first}");
        assert!(first.contains("Basic bWU6aGlkZGVu"), "{first}");

        server.state.lock().denied = Some("s3:PutObject");
        let denied = Bucket::check(&at, "new").await.expect_err("denied").to_string();
        assert!(denied.contains("through proxy") && !denied.contains("hidden"), "{denied}");
    }
}
