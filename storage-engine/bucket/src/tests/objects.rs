//! Buckets with Object Lock or archive storage classes, or without conditional uploads.

use super::mock::Server;
use super::*;

#[tokio::test]
async fn uploads_get_a_checksum_if_the_bucket_requires_one() {
    let server = Server::start().await;
    server.state.lock().is_locked = true;
    let objects = Objects::open(&with_keys(&server.url)).await.expect("open");
    objects.put("empty", Bytes::new()).await.expect("put");
    objects.directory("a").put("b", data()).await.expect("put");
    assert_eq!(server.keys(), ["a/b", "empty"]);
}

#[tokio::test]
async fn an_archived_object_is_not_mistaken_for_a_denied_request() {
    let server = Server::start().await;
    server.state.lock().is_archived = true;
    let objects = Objects::open(&with_keys(&server.url)).await.expect("open");
    let error = objects.get("old", |_| true).await.expect_err("archived");
    assert!(matches!(error, BucketError::Archived { .. }), "{error}");
}

#[tokio::test]
async fn a_foreign_key_that_is_no_path_fails_no_listing() {
    let server = Server::start().await;
    for key in ["a//b", "a/../b", "a/Icon\u{1}", "a/Icon&#xD;", "a/own", "a/x&#34;"] {
        server.state.lock().objects.insert(key.to_owned(), Bytes::new());
    }
    let objects = Objects::open(&with_keys(&server.url)).await.expect("open");
    let listed = objects.directory("a").list().await.expect("list");
    assert_eq!(Vec::from_iter(listed.into_iter().map(|it| it.key)), ["own", "x\""]);
}

#[tokio::test]
async fn a_file_system_can_use_a_bucket_that_requires_checksums() {
    let server = Server::start().await;
    server.state.lock().is_locked = true;
    Bucket::check(&with_keys(&server.url), "new").await.expect("check");
    let open = || Bucket::open(&with_keys(&server.url), VolumeId::random()).expect("open");
    open().put(7, data()).await.expect("a block");
    open().objects().put("copy", data()).await.expect("an object of a metadata copy");
}

#[tokio::test]
async fn a_takeover_works_on_a_server_without_conditional_uploads() {
    let (server, origin) = (Server::start().await, VolumeId::random());
    server.state.lock().refuses_conditions = true;
    let at = proto::Bucket { origin: origin.to_bytes().to_vec().into(), ..with_keys(&server.url) };
    let heir = Bucket::open(&at, VolumeId::random()).expect("open");
    heir.take_over(origin, 0).await.expect("an unconditional upload");
    assert!(heir.is_owner().await.expect("a verdict"));
}

#[tokio::test]
async fn a_takeover_whose_reads_lag_does_not_overwrite_the_winner() {
    let (server, origin) = (Server::start().await, VolumeId::random());
    server.state.lock().fails_conditions = true;
    let at = proto::Bucket { origin: origin.to_bytes().to_vec().into(), ..with_keys(&server.url) };
    let loser = Bucket::open(&at, VolumeId::random()).expect("open");
    loser.take_over(origin, 0).await.expect_err("its condition is false");
    assert!(server.keys().is_empty());
}
