//! Whole objects in buckets with Object Lock or archive storage classes.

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
