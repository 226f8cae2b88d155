//! Blocks in an in-memory store. The submodules use HTTP servers on loopback.

mod cache_faults;
mod credentials;
mod layouts;
mod mock;
mod network;
mod objects;
mod spellings;

use std::os::unix::fs::FileExt;

use curve_types::crc32c;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::seal::CHECKSUM;

fn with_keys(endpoint: &str) -> proto::Bucket {
    proto::Bucket {
        name: "files".into(),
        endpoint: endpoint.into(),
        access_key: "access".into(),
        secret_key: "secret".into(),
        ..Default::default()
    }
}

/// The bucket of the file system with this root.
fn bucket(store: &Arc<InMemory>, root: &str) -> Bucket {
    let file_system = VolumeId::from_bytes([root.len() as u8; 16]);
    // Never contacted: the store is replaced.
    let opened = Bucket::open(&with_keys("http://127.0.0.1:1"), file_system).expect("open");
    let uploader = Uploader::new(store.clone(), store.clone());
    Bucket { store: store.clone(), uploader, root: root.into(), nested: None, ..opened }
}

/// Not a multiple of a unit.
fn data() -> Bytes {
    (0..UNIT * 3 + 100).map(|n| (n / 7) as u8).collect()
}

#[tokio::test]
async fn any_range_of_a_block_is_read_as_it_was_written() {
    let (bucket, data) = (bucket(&Arc::default(), "a/1"), data());
    bucket.put(7, data.clone()).await.expect("put");
    let ends = [0, 1, 5, UNIT - 1, UNIT, UNIT + 1, 3 * UNIT, data.len() - 1, data.len()];
    for (from, to) in ends.iter().flat_map(|from| ends.iter().map(move |to| (*from, *to))) {
        if from < to {
            let got = bucket.get(7, from as u32, (to - from) as u32, None).await.expect("get");
            assert!(got == data[from..to], "{from} to {to}");
        }
    }
    let longer = bucket.get(7, 0, data.len() as u32 + 1, None).await;
    assert!(longer.is_err(), "it is not so long");
}

#[tokio::test]
async fn an_upload_that_did_not_arrive_intact_is_sent_again() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let at = with_keys(&format!("http://{}", listener.local_addr().expect("address")));
    let data = Bytes::from_static(b"curve");
    let sealed_len = data.len() + CHECKSUM;
    let refusal = "<Code>XAmzContentSHA256Mismatch</Code><Message>It differs</Message>";
    let answers = [("400 Bad Request", refusal), ("200 OK", "")];
    tokio::spawn(async move {
        for (status, body) in answers {
            let (mut stream, _) = listener.accept().await.expect("accept");
            let mut request = Vec::new();
            let is_whole = |request: &[u8]| {
                let head = request.windows(4).position(|bytes| bytes == b"\r\n\r\n");
                head.is_some_and(|at| request.len() == at + 4 + sealed_len)
            };
            while !is_whole(&request) {
                assert!(stream.read_buf(&mut request).await.expect("read") > 0);
            }
            let head = format!("ETag: 1\r\nConnection: close\r\nContent-Length: {}", body.len());
            let answer = format!("HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}");
            stream.write_all(answer.as_bytes()).await.expect("answer");
        }
    });
    let bucket = Bucket::open(&at, VolumeId::random()).expect("open");
    bucket.put(7, data).await.expect("the second time");
}

#[tokio::test]
async fn corrupt_or_misplaced_objects_are_never_returned() {
    let store = Arc::default();
    let (other, bucket, data) = (bucket(&store, "a/12"), bucket(&store, "a/1"), data());
    bucket.put(7, data.clone()).await.expect("put");
    let whole = bucket.store.get(&bucket.object(7)).await.expect("get").bytes().await;
    let whole = whole.expect("its bytes");
    let len = data.len() as u32;
    for bit in (0..whole.len() * 8).step_by(99_991) {
        let mut flipped = whole.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        bucket.store.put(&bucket.object(7), flipped.into()).await.expect("put");
        let damaged = bucket.get(7, 0, len, None).await;
        assert!(matches!(damaged, Err(BucketError::Damaged { .. })), "bit {bit}");
    }
    // Truncated at a unit boundary, the remaining units still verify.
    for len_left in [0, 1, UNIT + CHECKSUM, whole.len() - 1] {
        let cut = whole.slice(..len_left);
        bucket.store.put(&bucket.object(7), cut.into()).await.expect("put");
        assert!(bucket.get(7, 0, len, None).await.is_err(), "{len_left} bytes");
    }
    for wrong in [bucket.object(8), other.object(7)] {
        store.put(&wrong, whole.clone().into()).await.expect("put");
    }
    assert!(bucket.get(8, 0, len, None).await.is_err(), "it is another block's");
    assert!(other.get(7, 0, len, None).await.is_err(), "it is another file system's");
}

/// Use it with a paused clock, which stands still during blocking IO. Otherwise a slow disk makes
/// the cache's reads and flushes time out.
fn cache(directory: &TempDir, bytes_max: u64) -> Arc<DiskCache> {
    let directory = directory.path().join("cache");
    let options = DiskCacheOptions { directory, bytes_max, bytes_per_second: 0 };
    let cache = DiskCache::new(options);
    cache.open().expect("open");
    Arc::new(cache)
}

#[tokio::test(start_paused = true)]
async fn cached_ranges_need_no_server() {
    let (store, directory) = (Arc::default(), TempDir::new().expect("directory"));
    let (bucket, data) = (bucket(&store, "a/1"), data());
    let first = cache(&directory, u64::MAX);
    let get = async |cache: &Arc<DiskCache>, range: Range<usize>| {
        let got = bucket.get(7, range.start as u32, range.len() as u32, Some(cache)).await;
        assert!(got.is_err() || got.as_ref().is_ok_and(|got| *got == data[range]));
        got.is_ok()
    };
    bucket.put(7, data.clone()).await.expect("put");
    // All but the second unit.
    assert!(get(&first, 5..9).await && get(&first, UNIT * 2..data.len()).await);
    first.flush().await;
    bucket.delete(7).await.expect("delete");
    let files = std::fs::read_dir(directory.path().join("cache")).expect("list");
    let files: Vec<_> = files.map(|file| file.expect("file").path()).collect();
    drop(first);

    let next = cache(&directory, u64::MAX);
    assert!(get(&next, 0..UNIT).await && get(&next, UNIT * 2 + 1..data.len()).await);
    assert!(!get(&next, UNIT - 1..UNIT + 1).await, "it was never read");
    for file in files.iter().filter(|file| !file.ends_with("lock")) {
        let file = std::fs::File::options().write(true).open(file).expect("open");
        file.write_all_at(&[data[100] ^ 1], 100).expect("damage");
    }
    assert!(!get(&next, 0..UNIT).await && get(&next, UNIT * 3..data.len()).await);
    bucket.put(7, data.clone()).await.expect("put");
    assert!(get(&next, 0..UNIT).await, "the server has it");
    next.flush().await;
    bucket.delete(7).await.expect("delete");
    assert!(get(&next, 0..UNIT).await, "the cache was repaired");
}

/// A power loss can leave such a hole, because the cache does not sync its files.
#[tokio::test(start_paused = true)]
async fn a_hole_that_the_crc_misses_is_not_served_from_the_cache() {
    let (store, directory) = (Arc::default(), TempDir::new().expect("directory"));
    let (bucket, cache) = (bucket(&store, "a/1"), cache(&directory, u64::MAX));
    // A page that ends in its own CRC without the usual inversions has the CRC of a page of zeroes.
    let (mut page, zeroes) = (vec![7; 4092], [0; 4096]);
    page.extend((crc32c(&[&page]) ^ crc32c(&[&zeroes[..4092]])).to_le_bytes());
    assert_eq!(crc32c(&[&page]), crc32c(&[&zeroes]));
    let data = Bytes::from(page.repeat(3));
    bucket.put(7, data.clone()).await.expect("put");
    let get = async || bucket.get(7, 0, data.len() as u32, Some(&cache)).await.expect("get");
    assert!(get().await == data);
    cache.flush().await;
    let files = std::fs::read_dir(directory.path().join("cache")).expect("list");
    let mut paths = files.map(|file| file.expect("file").path());
    let path = paths.find(|path| !path.ends_with("lock")).expect("the cached object");
    let file = std::fs::File::options().write(true).open(path).expect("open");
    file.write_all_at(&zeroes, 4096).expect("zero a page");
    assert!(get().await == data, "the hole was served");
}

#[tokio::test(start_paused = true)]
async fn the_least_recently_used_objects_are_evicted() {
    let (store, directory) = (Arc::default(), TempDir::new().expect("directory"));
    let (bucket, data) = (bucket(&store, "a/1"), data());
    let len = data.len() as u64;
    let limited = cache(&directory, len * 5 / 2);
    let get = async |block| bucket.get(block, 0, len as u32, Some(&limited)).await.is_ok();
    for block in [1, 2, 1, 3] {
        bucket.put(block, data.clone()).await.expect("put");
        assert!(get(block).await);
        limited.flush().await;
        // A reopened cache orders by file times, whose granularity is the kernel's tick.
        std::thread::sleep(Duration::from_millis(20));
    }
    bucket.delete_all().await.expect("delete");
    assert_eq!((get(1).await, get(2).await, get(3).await), (true, false, true));
    let options = DiskCacheOptions {
        directory: directory.path().join("cache"),
        bytes_max: 1,
        bytes_per_second: 0,
    };
    let refused = DiskCache::new(options).open().expect_err("it is in use").to_string();
    assert!(refused.contains("another process"), "{refused}");
    drop(limited);
    let smaller = cache(&directory, len * 3 / 2);
    let left = async |block| bucket.get(block, 0, 1, Some(&smaller)).await.is_ok();
    assert_eq!((left(1).await, left(3).await), (false, true));
}

#[tokio::test]
async fn only_one_file_systems_objects_are_deleted() {
    let store = Arc::default();
    let (bucket, other) = (bucket(&store, "a/1"), bucket(&store, "a/12"));
    for block in [1, 2, 1 << 40] {
        bucket.put(block, data()).await.expect("put");
        other.put(block, data()).await.expect("put");
    }
    bucket.delete(1).await.expect("delete");
    bucket.delete(1).await.expect("done if absent");
    bucket.delete_all().await.expect("delete all");
    let left = store.list(None).map_ok(|object| object.location.to_string());
    let mut left: Vec<String> = left.try_collect().await.expect("list");
    left.sort_unstable();
    assert_eq!(left, ["a/12/1", "a/12/1099511627776", "a/12/2"]);
}

#[tokio::test]
async fn only_old_unneeded_blocks_are_left_over() {
    let store = Arc::default();
    let (bucket, other) = (bucket(&store, "a/1"), bucket(&store, "a/12"));
    for block in [1, 2, 3] {
        bucket.put(block, data()).await.expect("put");
        other.put(block + 3, data()).await.expect("put");
    }
    let left = async |age| bucket.list_leaked(age, |block| block == 2).await.expect("list");
    let len = (data().len() + 4 * CHECKSUM) as u64;
    assert_eq!(left(Duration::ZERO).await, [(1, len), (3, len)].into());
    assert_eq!(left(Duration::from_secs(3600)).await, [].into());
}

#[tokio::test(start_paused = true)]
async fn only_the_owner_deletes_and_a_late_takeover_displaces_no_other_heir() {
    let (store, data) = (Arc::new(InMemory::new()), data());
    let original = bucket(&store, "root");
    let origin = original.file_system;
    let [heir, late] = [1, 2].map(|id| Bucket {
        ownership: Ownership::new(VolumeId::from_bytes([id; 16]), origin),
        ..bucket(&store, "root")
    });
    original.put(7, data.clone()).await.expect("put");
    assert!(original.is_owner().await.expect("no object names another"));
    assert!(heir.delete(7).await.is_err() && heir.delete_all().await.is_err());
    let first_block = heir.take_over(origin, 64).await.expect("take over");
    assert!(first_block > 1 << 32);
    assert_eq!(heir.take_over(origin, 64).await.expect("again"), first_block);
    assert!(matches!(late.take_over(origin, 64).await, Err(BucketError::Displaced { .. })));
    tokio::time::advance(Duration::from_secs(3)).await;
    for displaced in [&original, &late] {
        displaced.delete(7).await.expect("skipped");
        displaced.delete_all().await.expect("skipped");
        assert!(displaced.copies().commit(Default::default()).await.is_err());
    }
    assert_eq!(heir.get(7, 0, data.len() as u32, None).await.expect("it is there"), data);
    for _ in 0..2 {
        heir.delete_all().await.expect("delete");
        tokio::time::advance(Duration::from_secs(3)).await;
    }
    assert!(store.list(None).next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_takeover_whose_upload_arrives_late_loses() {
    let store = Arc::new(InMemory::new());
    let mut owner = bucket(&store, "root").file_system;
    // The first pair creates the object, and the second replaces it.
    for ids in [[1, 2], [3, 5]] {
        let [fast, mut slow] = ids.map(|id| Bucket {
            ownership: Ownership::new(VolumeId::from_bytes([id; 16]), owner),
            ..bucket(&store, "root")
        });
        let wait_put_per_call = Duration::from_secs(100);
        let delays = ThrottleConfig { wait_put_per_call, ..ThrottleConfig::default() };
        let delayed = Arc::new(ThrottledStore::new(store.clone(), delays));
        slow.uploader = Uploader::new(delayed.clone(), delayed);
        let second = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            fast.take_over(owner, 0).await
        };
        let (lost, won) = tokio::join!(slow.take_over(owner, 0), second);
        assert!(won.is_ok() && matches!(lost, Err(BucketError::Displaced { .. })), "{lost:?}");
        owner = fast.owner().await.expect("an owner");
        assert_eq!(owner, fast.ownership.own());
    }
}

#[tokio::test(start_paused = true)]
async fn a_takeover_fails_if_an_unconditional_upload_follows_its_own() {
    let (store, scratch) = (Arc::new(InMemory::new()), Arc::new(InMemory::new()));
    let origin = bucket(&store, "root").file_system;
    let [first, second] = [(1, &store), (2, &scratch)].map(|(id, store)| Bucket {
        ownership: Ownership::new(VolumeId::from_bytes([id; 16]), origin),
        ..bucket(store, "root")
    });
    second.take_over(origin, 0).await.expect("in a store of its own");
    let marker = second.objects().get(OWNER, |_| true).await.expect("get").expect("present");
    let overwrite = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        first.objects().put(OWNER, marker).await.expect("put");
    };
    let (taken, ()) = tokio::join!(first.take_over(origin, 0), overwrite);
    assert!(matches!(taken, Err(BucketError::Displaced { .. })), "{taken:?}");
}
