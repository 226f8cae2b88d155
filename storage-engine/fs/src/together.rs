//! Small changes of a partition that are asked for while others are under way wait for these, and then go
//! together, as one command of the partition's log: that takes hardly longer than one of them.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use curve_wire::file::TOGETHER_MAX;
use curve_wire::proto::{Mutation, MutationReply, mutation::Kind};
use tokio::sync::oneshot;

use crate::cache::Changing;
use crate::tree::malformed;
use crate::{FileSystem, FsError};

/// A write of more slices goes alone, as others would wait for it.
const SLICES_MAX: usize = 64;

/// Of one partition.
#[derive(Default)]
pub struct Together(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Mutation, Waiting)>,
    /// Commands. With two at a time there was no gain: they were half as large.
    under_way: usize,
}

struct Waiting {
    /// Under which the answer may be remembered.
    lease: u64,
    changing: Changing,
    answer: oneshot::Sender<Result<MutationReply, FsError>>,
}

/// Whether the partition is done with it soon, and looks at few records.
pub fn is_small(kind: &Kind) -> bool {
    match kind {
        Kind::Make(_) | Kind::Unlink(_) | Kind::Rmdir(_) | Kind::Rename(_) | Kind::Link(_) => true,
        Kind::SetAttributes(asked) => asked.size.is_none(),
        Kind::SetXattr(_) | Kind::RemoveXattr(_) | Kind::NoteAccess(_) => true,
        Kind::Write(asked) => asked.slices.len() <= SLICES_MAX,
        _ => false,
    }
}

impl Together {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    /// Those that go now.
    fn take(&mut self) -> Option<Vec<(Mutation, Waiting)>> {
        let may_go = self.under_way == 0 || self.waiting.len() >= TOGETHER_MAX;
        let count = self.waiting.len().min(TOGETHER_MAX);
        if !may_go || count == 0 {
            return None;
        }
        self.under_way += 1;
        Some(self.waiting.drain(..count).collect())
    }
}

impl FileSystem {
    /// Makes a small change, perhaps together with others.
    pub(crate) async fn change_together(
        &self,
        partition: u16,
        change: Mutation,
        changing: Changing,
    ) -> Result<MutationReply, FsError> {
        let (answer, answered) = oneshot::channel();
        let waiting = Waiting { lease: change.lease, changing, answer };
        let first = {
            let mut queue = self.partition(partition).together.queue();
            queue.waiting.push_back((change, waiting));
            queue.take()
        };
        if let Some(first) = first {
            self.clone().send(partition, first);
        }
        answered.await.unwrap_or_else(|_| Err(malformed()))
    }

    fn send(self, partition: u16, changes: Vec<(Mutation, Waiting)>) {
        // Whoever asked for one of them may give up.
        tokio::spawn(async move {
            let under_way = UnderWay { file_system: self, partition };
            under_way.file_system.send_all(partition, changes).await;
        });
    }

    async fn send_all(&self, partition: u16, changes: Vec<(Mutation, Waiting)>) {
        let (changes, waiting): (Vec<_>, Vec<_>) = changes.into_iter().unzip();
        let lease = waiting.iter().map(|waiting| waiting.lease).max().unwrap_or_default();
        let files = &self.shared.files;
        let answers = match <[Mutation; 1]>::try_from(changes) {
            Ok([alone]) => files.change(partition, alone).await.map(|answer| vec![answer]),
            Err(changes) => files.change_all(partition, lease, changes).await,
        };
        match answers {
            // In their order: the last knows best what they have changed.
            Ok(answers) => {
                for (Waiting { lease, changing, answer }, answered) in
                    waiting.into_iter().zip(answers)
                {
                    changing.done(lease, &answered);
                    let _ = answer.send(Ok(answered));
                }
            }
            Err(error) => {
                for Waiting { changing, answer, .. } in waiting {
                    drop(changing);
                    let _ = answer.send(Err(error.clone().into()));
                }
            }
        }
    }
}

/// A command. What has come to wait meanwhile goes after it.
struct UnderWay {
    file_system: FileSystem,
    partition: u16,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let Self { file_system, partition } = self;
        let next = {
            let mut queue = file_system.partition(*partition).together.queue();
            queue.under_way -= 1;
            queue.take()
        };
        if let Some(next) = next {
            file_system.clone().send(*partition, next);
        }
    }
}
