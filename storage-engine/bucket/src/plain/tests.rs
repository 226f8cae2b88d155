//! Responses that real servers, proxies and mistyped endpoints give.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

/// A client of a server that gives these responses in turn: a status with headers, and a body.
async fn client(responses: Vec<(&'static str, String)>) -> Prefix {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
    tokio::spawn(async move {
        for (head, body) in responses {
            let (mut stream, _) = listener.accept().await.expect("a request");
            assert!(stream.read(&mut [0; 4096]).await.expect("its head") > 0);
            let len = body.len();
            let response = format!(
                "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {len}\r\n\r\n{body}"
            );
            stream.write_all(response.as_bytes()).await.expect("sent");
        }
    });
    let (name, prefix, key) = ("raw".to_owned(), "p".to_owned(), "key".to_owned());
    let (access_key, secret_key) = (key.clone(), key);
    let at = proto::Bucket { name, endpoint, prefix, access_key, secret_key, ..Default::default() };
    Prefix::open(&at, Duration::from_secs(5), Arc::default()).expect("valid settings")
}

fn page(keys: &[&str], more: &str) -> (&'static str, String) {
    let entries =
        String::from_iter(keys.iter().map(|it| format!("<Contents><Key>{it}</Key></Contents>")));
    let is_truncated = more.contains("Token");
    ("200 OK", format!("<R><IsTruncated>{is_truncated}</IsTruncated>{entries}{more}</R>"))
}

async fn keys(responses: Vec<(&'static str, String)>) -> Result<Vec<Bytes>, BucketError> {
    let pages: Vec<Page> = client(responses).await.list(Listing::default()).try_collect().await?;
    Ok(pages.into_iter().flat_map(|page| page.objects).map(|object| object.key).collect())
}

#[tokio::test]
async fn a_listing_has_each_key_once_however_the_server_spells_it() {
    let responses = vec![
        page(&["p/a+ ", "p/b&amp;"], "<NextContinuationToken>1</NextContinuationToken>"),
        ("503 Slow Down", String::new()),
        page(&["p/b%26", "p/c+%2B", "q/outside"], "<EncodingType>url</EncodingType>"),
    ];
    assert_eq!(keys(responses).await.expect("listed"), ["a+ ", "b&", "c +"]);
}

#[tokio::test]
async fn neither_a_web_page_nor_an_endless_listing_passes_for_a_bucket() {
    let same = || page(&["p/a"], "<NextContinuationToken>1</NextContinuationToken>");
    for (responses, words) in [
        (vec![("200 OK", "<html></html>".to_owned())], "not that of an S3 server"),
        (vec![same(), same()], "does not continue"),
    ] {
        let error = keys(responses).await.expect_err("refused").to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[tokio::test]
async fn a_read_checks_the_version_and_the_range_itself() {
    let object = Listed { key: "a".into(), size: 4, e_tag: "old".into(), ..Listed::default() };
    for (head, body, expected) in [
        ("206 \r\netag: \"old\"\r\ncontent-range: bytes 1-2/4", "bc", Ok("bc")),
        ("206 \r\netag: \"new\"\r\ncontent-range: bytes 1-2/4", "bc", Err("changed")),
        ("206 \r\netag: \"old\"\r\ncontent-range: bytes 1-2/5", "bc", Err("changed")),
        ("200 \r\netag: \"old\"", "abcd", Err("does not obey range requests")),
    ] {
        let read = client(vec![(head, body.to_owned())]).await.read(&object.source(1), 1..3).await;
        match (read, expected) {
            (Ok(data), Ok(expected)) => assert_eq!(data, expected),
            (Err(error), Err(words)) => assert!(error.to_string().contains(words), "{error}"),
            (read, _) => panic!("{head}: {read:?}"),
        }
    }
}
