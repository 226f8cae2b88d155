//! Every spelling of a setting works completely, or is refused by name.

use curve_api::proto::BucketOptions;

use super::mock::{DOMAIN, Proxy, Server};
use super::*;

type Change = fn(&mut proto::Bucket);

fn options(at: &mut proto::Bucket) -> &mut BucketOptions {
    at.options.get_or_insert_default()
}

/// Writes, reads, lists and destroys.
async fn assert_works(server: &Server, at: &proto::Bucket) {
    let bucket = Bucket::open(at, VolumeId::random()).expect("open");
    bucket.put(7, "seven".into()).await.expect("put");
    assert_eq!(bucket.get(7, 0, 5, None).await.expect("get"), "seven");
    let listed = bucket.list_leaked(Duration::ZERO, |_| false).await.expect("list");
    assert_eq!(listed, [(7, 9)].into(), "{at:?}");
    bucket.delete_all().await.expect("delete all");
    assert_eq!(server.keys(), [""; 0], "{at:?}");
}

#[tokio::test]
async fn pasted_values_work() {
    let server = Server::start().await;
    let cases: [Change; 4] = [
        |at| at.endpoint = format!(" {}/ \n", at.endpoint.to_uppercase()),
        |at| (at.name, at.region) = (" files\n".into(), "eu-west-1\r\n".into()),
        |at| (at.prefix, at.layout) = (" /team/o ne/ ".into(), 1),
        |at| (at.access_key, at.secret_key) = ("access\n".into(), "secret\n".into()),
    ];
    for change in cases {
        let mut at = with_keys(&server.url);
        change(&mut at);
        trim_location(&mut at);
        trim_access(&mut at);
        Bucket::check(&at, "new").await.expect("check");
        assert_works(&server, &at).await;
    }
}

#[tokio::test]
async fn invalid_settings_are_refused_by_name_without_a_request() {
    let server = Server::start().await;
    let cases: [(Change, &str); 24] = [
        (|at| at.endpoint = at.endpoint.replace("http://", ""), "endpoint is \"127"),
        (|at| at.endpoint = at.endpoint.replace("://", ":///"), "endpoint is"),
        (|at| at.endpoint = at.endpoint.replace("http", "s3"), "endpoint is"),
        (|at| at.endpoint = at.endpoint.replace("://", "://a:hidden@"), "endpoint is invalid"),
        (|at| at.endpoint += "/files/", "without the name of the bucket"),
        (|at| at.endpoint += "/a b", "endpoint is"),
        (|at| at.endpoint += "?a", "endpoint is"),
        (|at| at.endpoint += "#a", "endpoint is"),
        (|at| at.endpoint += "99999", "endpoint is"),
        (|at| at.name.clear(), "bucket is \"\""),
        (|at| at.name = "..".into(), "bucket is"),
        (|at| at.name = "s3://files".into(), "bucket is"),
        (|at| at.name = "my files".into(), "bucket is"),
        (|at| at.region = "US East".into(), "region is"),
        (|at| at.prefix = "a//b".into(), "prefix is \"a//b\""),
        (|at| at.prefix = "a".repeat(1000), "at most 900 bytes"),
        (|at| at.access_key = "hidden\nkey".into(), "access key is invalid"),
        (|at| at.secret_key = "\n".into(), "secret key is invalid"),
        (|at| options(at).session_token = "hidden\ntoken".into(), "session token is invalid"),
        (|at| options(at).virtual_hosted = true, "not an IP address"),
        (|at| options(at).proxy = "a:hidden@127.0.0.1:1".into(), "proxy is invalid"),
        (|at| options(at).ca_certificates = "ca.crt".into(), "CA bundle is invalid"),
        (|at| options(at).role_arn = "arn:a".into(), "role ARN is"),
        (|at| at.layout = 2, "upgrade Curve"),
    ];
    for (change, words) in cases {
        let mut at = with_keys(&server.url);
        change(&mut at);
        let message = Bucket::check(&at, "new").await.expect_err(words).to_string();
        assert!(message.contains(words) && !message.contains("hidden"), "{words}: {message}");
    }
    assert_eq!(server.state.lock().host, "");
}

#[test]
fn the_default_endpoints_are_those_of_the_region() {
    let url = |region: &str, virtual_hosted| {
        let mut at = proto::Bucket { region: region.into(), ..with_keys("") };
        options(&mut at).virtual_hosted = virtual_hosted;
        let url = Settings::of_new(&at).map(|settings| settings.url);
        url.unwrap_or_else(|error| error.to_string())
    };
    assert_eq!(url("", false), "https://s3.us-east-1.amazonaws.com/files");
    assert_eq!(url("eu-west-1", true), "https://files.s3.eu-west-1.amazonaws.com");
    assert_eq!(url("cn-north-1", false), "https://s3.cn-north-1.amazonaws.com.cn/files");
    assert!(url("a:1", false).starts_with("region is"));
}

#[tokio::test]
async fn stored_settings_keep_their_objects_and_never_panic() {
    let server = Server::start().await;
    let at = proto::Bucket { prefix: "a ".into(), ..with_keys(&format!("{} ", server.url)) };
    let id = VolumeId::random();
    Bucket::open(&at, id).expect("open").put(7, "seven".into()).await.expect("put");
    assert_eq!(server.keys(), [format!("a /{id}/7")]);
    let cases: [Change; 4] = [
        |at| at.endpoint += "x",
        |at| at.name += " ",
        |at| at.region = "a\nb".into(),
        |at| at.access_key = "a\nb".into(),
    ];
    for change in cases {
        let mut at = at.clone();
        change(&mut at);
        assert!(Bucket::open(&at, id).is_err(), "{at:?}");
    }
}

#[tokio::test]
async fn an_endpoint_with_a_bucket_is_refused_unless_it_is_already_stored() {
    let server = Server::start().await;
    let in_path = with_keys(&format!("{}/files", server.url));
    let other_name = proto::Bucket { name: "other".into(), ..in_path.clone() };
    let mut in_host = with_keys(&format!("http://files.{DOMAIN}:{}", server.address.port()));
    options(&mut in_host).proxy = format!("http://{}", Proxy::start(server.address).await.address);
    for at in [in_path, other_name, in_host] {
        let refused = Bucket::check(&at, "new").await.expect_err("refused").to_string();
        assert!(refused.contains("endpoint") && refused.contains("without the name"), "{refused}");
        Bucket::check_existing(&at, "old").await.expect("its keys can be changed");
        assert_works(&server, &at).await;
    }
}
