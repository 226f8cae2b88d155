//! A full or failing cache disk changes no result, and the cache recovers with the disk.

use std::io::ErrorKind;

use super::*;

/// `EIO` has no kind of its own.
const FAULTS: [ErrorKind; 2] = [ErrorKind::StorageFull, ErrorKind::Other];
const BLOCKS: u64 = 4;
/// Room for two blocks.
const BYTES_MAX: u64 = 8 * UNIT as u64;

fn contents(block: u64) -> Bytes {
    data().iter().map(|byte| byte ^ block as u8).collect()
}

async fn filled_bucket() -> Bucket {
    let bucket = bucket(&Arc::default(), "a/1");
    for block in 0..BLOCKS {
        bucket.put(block, contents(block)).await.expect("put");
    }
    bucket
}

async fn read(bucket: &Bucket, cache: &Arc<DiskCache>, block: u64) {
    let expected = contents(block);
    let got = bucket.get(block, 0, expected.len() as u32, Some(cache)).await;
    assert!(got.expect("a readable block") == expected, "block {block} differs");
    cache.flush().await;
}

/// Opens a cache with one file of an earlier process, then misses, hits and evicts. Returns the
/// number of system calls.
async fn run_with_faults(bucket: &Bucket, calls: Range<usize>, kind: ErrorKind) -> usize {
    let directory = TempDir::new().expect("directory");
    read(bucket, &cache(&directory, BYTES_MAX), 0).await;
    let path = directory.path().join("cache");
    let options =
        DiskCacheOptions { directory: path.clone(), bytes_max: BYTES_MAX, bytes_per_second: 0 };
    let cache = Arc::new(DiskCache::new(options));
    cache.faults.fail(calls.clone(), kind);
    let opened = cache.open();
    for block in [0, 1, 1, 2, 3] {
        read(bucket, &cache, block).await;
    }
    let count = cache.faults.calls();

    cache.heal();
    opened.or_else(|_| cache.open()).expect("the disk works again");
    for block in (0..BLOCKS).chain(0..BLOCKS) {
        read(bucket, &cache, block).await;
    }
    let files = std::fs::read_dir(path).expect("list");
    let used: u64 = files.map(|file| file.and_then(|it| it.metadata()).expect("stat").len()).sum();
    assert!(used <= BYTES_MAX, "{used} bytes are cached after {kind} at calls {calls:?}");
    bucket.delete(BLOCKS - 1).await.expect("delete");
    read(bucket, &cache, BLOCKS - 1).await;
    bucket.put(BLOCKS - 1, contents(BLOCKS - 1)).await.expect("put");
    count
}

#[tokio::test(start_paused = true)]
async fn no_failing_system_call_of_the_cache_fails_a_read_or_leaks_space() {
    let bucket = filled_bucket().await;
    let count = run_with_faults(&bucket, 0..0, ErrorKind::Other).await;
    assert!(count > 15, "only {count} system calls");
    for (call, kind) in (0..count).flat_map(|call| FAULTS.map(|kind| (call, kind))) {
        run_with_faults(&bucket, call..call + 1, kind).await;
        run_with_faults(&bucket, call..usize::MAX, kind).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_evicts_the_oldest_file_and_keeps_serving_the_others() {
    let (bucket, directory) = (filled_bucket().await, TempDir::new().expect("directory"));
    let cache = cache(&directory, u64::MAX);
    for block in 0..3 {
        read(&bucket, &cache, block).await;
    }
    let next = cache.faults.calls();
    cache.faults.fail(next..next + 1, ErrorKind::StorageFull);
    read(&bucket, &cache, 3).await;
    bucket.delete_all().await.expect("delete");
    for block in [1, 2] {
        read(&bucket, &cache, block).await;
    }
    assert!(bucket.get(0, 0, 1, Some(&cache)).await.is_err(), "nothing was evicted");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_cut_short_is_a_miss() {
    let (bucket, directory) = (filled_bucket().await, TempDir::new().expect("directory"));
    let cache = cache(&directory, u64::MAX);
    let path = directory.path().join(format!("cache/{}.1", bucket.file_system));
    read(&bucket, &cache, 1).await;
    for len in [0, 1, 4096, UNIT, UNIT + CHECKSUM, 3 * (UNIT + CHECKSUM) + 50] {
        let file = std::fs::File::options().write(true).open(&path).expect("open");
        file.set_len(len as u64).expect("truncate");
        read(&bucket, &cache, 1).await;
    }
}
