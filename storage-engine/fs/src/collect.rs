//! Mounts say what they have open and locked. Metaservers delete what no name points to and nobody has
//! open, and blocks that no file needs; what two delete at once is deleted.

use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_types::Ino;
use curve_wire::file::{ABANDONED_AFTER_S, BORROWED_MAX};
use curve_wire::proto::{ForgetBlocks, Inos, QueryReply, mutation, query};
use futures::TryStreamExt;

use crate::{FileSystem, FsError, Shared, across};

/// Several times as often as metaservers must hear of what is open or locked.
const KEEP_PERIOD: Duration = Duration::from_secs(15);
/// All mounts that are there have said by then what they have open.
const HEARD_WITHIN: Duration = Duration::from_secs(2 * KEEP_PERIOD.as_secs());
/// What was written waits for 15 seconds at most: until it is so old, and somebody looks.
const WRITE_AGE: Duration = Duration::from_secs(12);
const WRITE_PERIOD: Duration = Duration::from_secs(3);
/// Few enough not to be in the way of who reads and writes.
const DELETED_AT_ONCE: usize = 8;
/// In one question.
const INOS_MAX: usize = 1024;

/// Starts what a mount does again and again in a partition. Each by itself, so that none waits for another.
pub fn look_after(shared: &Arc<Shared>, partition: u16) {
    repeat(shared, KEEP_PERIOD, move |fs| async move { fs.keep_locks(partition).await });
    repeat(shared, KEEP_PERIOD, move |fs| async move {
        fs.keep_unnamed(partition).await?;
        fs.release_left(partition).await
    });
    repeat(shared, WRITE_PERIOD, move |fs| async move {
        fs.give_back_unused(partition).await?;
        fs.tell_accessed(partition).await;
        Ok(())
    });
}

/// For as long as the file system is mounted. The first time at once: an earlier process may have been away for long.
fn repeat<F>(
    shared: &Arc<Shared>,
    period: Duration,
    work: impl Fn(FileSystem) -> F + Send + 'static,
) where
    F: Future<Output = Result<(), FsError>> + Send,
{
    let shared = Arc::downgrade(shared);
    tokio::spawn(async move {
        while let Some(fs) = shared.upgrade().map(FileSystem::of).filter(|fs| !fs.is_ended()) {
            if let Err(error) = work(fs).await {
                tracing::warn!(%error, "cannot say what is open, locked or unused");
            }
            tokio::time::sleep(period).await;
        }
    });
}

/// Writes what has waited for long.
pub async fn write_old(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(WRITE_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        FileSystem::of(shared).settle_old(WRITE_AGE).await;
    }
}

impl FileSystem {
    /// Finishes what dead mounts have begun in a partition, and deletes what nobody needs there any more.
    pub async fn collect(&self, partition: u16) -> Result<(), FsError> {
        let settled = across::settle_all(&self.shared.files, partition, ABANDONED_AFTER_S).await;
        let deleted = self.delete_unnamed(partition).await;
        // Also if those have needed a partition that is away.
        self.delete_blocks(partition).await.and(settled).and(deleted)
    }

    /// Says which files that no name points to are open here.
    async fn keep_unnamed(&self, partition: u16) -> Result<(), FsError> {
        let of_partition = |(ino, _): &(Ino, _)| ino.partition() == partition;
        let open = self.all_opened().into_iter().filter(of_partition);
        let open: Vec<u64> = open.map(|(ino, _)| ino.0).collect();
        for some in open.chunks(INOS_MAX) {
            let asked = query::Kind::UnnamedOf(Inos { inos: some.to_vec() });
            let unnamed = self.ask(Ino::new(partition, 0), asked).await?.unnamed;
            let inos: Vec<u64> = unnamed.into_iter().map(|file| file.ino).collect();
            if !inos.is_empty() {
                let keep = mutation::Kind::KeepUnnamed(Inos { inos });
                self.change(Ino::new(partition, 0), keep).await?;
            }
        }
        Ok(())
    }

    async fn delete_unnamed(&self, partition: u16) -> Result<(), FsError> {
        let of_partition = Ino::new(partition, 0);
        let (mut from, mut is_certain) = (0, false);
        loop {
            let asked = query::Kind::Unnamed(from);
            let found = self.ask(of_partition, asked).await?.unnamed;
            let Some(last) = found.last().map(|last| Ino(last.ino)) else { return Ok(()) };
            let due: Vec<u64> =
                found.into_iter().filter(|file| file.is_due).map(|file| file.ino).collect();
            // Of long files some is left each time.
            if due.is_empty() {
                from = last.number() + 1;
            } else if !std::mem::replace(&mut is_certain, true) {
                // No mount could say what it has open while there were no metaservers.
                tokio::time::sleep(HEARD_WITHIN).await;
            } else {
                self.change(of_partition, mutation::Kind::DeleteUnnamed(Inos { inos: due }))
                    .await?;
            }
        }
    }

    async fn delete_blocks(&self, partition: u16) -> Result<(), FsError> {
        let of_partition = Ino::new(partition, 0);
        let mut from = 0;
        loop {
            let asked = query::Kind::Garbage(from);
            let QueryReply { mut blocks, borrowed_blocks, .. } =
                self.ask(of_partition, asked).await?;
            // To give one back takes two records of its lender.
            blocks.truncate(BORROWED_MAX / 2);
            let Some(last) = blocks.last() else { return Ok(()) };
            from = last + 1;
            let mut own = blocks.clone();
            own.retain(|block| !borrowed_blocks.contains(block));
            self.delete(own.into_iter()).await?;
            let forget = mutation::Kind::ForgetBlocks(ForgetBlocks { blocks });
            self.change(of_partition, forget).await?;
        }
    }

    pub(crate) async fn delete(&self, blocks: impl Iterator<Item = u64>) -> Result<(), FsError> {
        let all = futures::stream::iter(blocks.map(Ok));
        let delete = |block| self.shared.blocks.delete(block);
        all.try_for_each_concurrent(DELETED_AT_ONCE, delete).await
    }
}
