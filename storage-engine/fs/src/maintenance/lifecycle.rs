//! Runs lifecycle rules: moves the contents of files to the bucket, or the files to the trash.
//!
//! Each step is one conditional mutation, so a run can stop anywhere and two can overlap. An object
//! that is uploaded but not committed is garbage like any other.

mod progress;

use std::collections::HashSet;
use std::future::ready;
use std::path::Path;
use std::time::Duration;

use curve_api::file::{WRITES_SETTLE_AFTER, now_ns};
use curve_api::proto::{
    ExpectedFile, FileAttributes, Lifecycle, LifecycleRule, LifecycleRun, Slice,
};
use curve_types::Ino;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::time::sleep;

pub use self::progress::Progress;
use super::gc_scan::slices_of_file;
use super::rate_limit::RateLimit;
use super::rules::{concerns, due_rule};
use crate::blocks::BLOCK_LEN_MAX;
use crate::data_path::{DataPath, Urgency, total_len};
use crate::error::{FsError, if_exists};
use crate::metadata::paths::{Entry, Position, resolve, walk_from};
use crate::metadata::{MetadataClient, trash};
use crate::request::Request;

/// Files in progress, each with up to 4 MiB in memory.
const CONCURRENCY: usize = 8;
/// Conflicts after which a file that is still due counts as failed. A conflict is a new access time
/// or link count, a compaction, or a step of another run.
const CONFLICTS_MAX: usize = 32;
/// Enough that unrelated files rarely wait for each other.
const EXPIRY_LOCKS: usize = 4 * CONCURRENCY;

/// The files that a rule applies to now.
pub fn due_files<'a>(
    client: &'a MetadataClient,
    rules: &'a [LifecycleRule],
) -> BoxStream<'a, Result<(Entry, LifecycleRule), FsError>> {
    let now = now_ns();
    let with_rule = move |(file, _): (Entry, Position)| async move {
        Ok(rule_to_apply(client, rules, &file, now).await?.map(|rule| (file, rule.clone())))
    };
    candidates(client, rules, &[]).try_filter_map(with_rule).boxed()
}

/// The entries below the rules' paths, from `start` on.
fn candidates<'a>(
    client: &'a MetadataClient,
    rules: &'a [LifecycleRule],
    start: &'a [u64],
) -> BoxStream<'a, Result<(Entry, Position), FsError>> {
    let session = client.session();
    let root = stream::once(resolve(session, Request::INTERNAL, Path::new("/")));
    let descends = move |directory: &Entry| concerns(rules, &directory.path);
    root.map_ok(move |(root, _)| walk_from(session, root, start, descends)).try_flatten().boxed()
}

async fn rule_to_apply<'a>(
    client: &MetadataClient,
    rules: &'a [LifecycleRule],
    file: &Entry,
    now: i64,
) -> Result<Option<&'a LifecycleRule>, FsError> {
    let Some(rule) = due_rule(rules, file, now) else { return Ok(None) };
    // The attributes of a file from version 0.1.0 do not tell holes from data.
    if !rule.expires && file.attributes.born_ns == 0 {
        let is_moved = |page: Vec<Slice>| ready(page.iter().all(Slice::is_moved));
        if slices_of_file(client.session(), file.ino()).try_all(is_moved).await? {
            return Ok(None);
        }
    }
    Ok(Some(rule))
}

struct Run<'a> {
    client: &'a MetadataClient,
    rules: &'a [LifecycleRule],
    data: DataPath,
    rate: RateLimit,
    /// By inode number. The expiry of one hard link would conflict with that of the others.
    expiring: [tokio::sync::Mutex<()>; EXPIRY_LOCKS],
    /// The files being moved, whose other hard links are skipped.
    moving: Mutex<HashSet<Ino>>,
    progress: &'a Progress,
}

/// Runs the rules from the cursor of `progress` on, and keeps that up to date.
pub async fn run(
    client: &MetadataClient,
    lifecycle: &Lifecycle,
    progress: &Progress,
) -> LifecycleRun {
    let run = &Run {
        client,
        rules: &lifecycle.rules,
        data: DataPath::for_moves(client.session().clone(), client.blocks().clone()),
        rate: RateLimit::new(lifecycle.move_rate()),
        expiring: Default::default(),
        moving: Mutex::default(),
        progress,
    };
    let (start, now) = (progress.cursor().cookies, now_ns());
    let visit = |(file, position): (Entry, Position)| {
        progress.on_begin(&position);
        async move {
            if let Some(rule) = rule_to_apply(client, run.rules, &file, now).await? {
                run.apply(&file, rule).await;
            }
            progress.on_end(&position);
            Ok(())
        }
    };
    let entries = candidates(client, run.rules, &start);
    let walked = entries.try_for_each_concurrent(CONCURRENCY, visit).await;
    if walked.is_ok() {
        progress.on_complete();
    }
    let report = progress.report().clone();
    let error = walked.err().map_or(report.error, |error| error.to_string());
    LifecycleRun { ended_unix_ms: (now_ns() / 1_000_000) as u64, error, ..report }
}

/// How long a mount may still have buffered writes that the file's mtime does not show.
fn time_to_settle(file: &FileAttributes) -> Duration {
    let age_ns = now_ns().saturating_sub(file.modified_ns);
    WRITES_SETTLE_AFTER.saturating_sub(Duration::from_nanos(age_ns.try_into().unwrap_or(0)))
}

impl Run<'_> {
    /// Records a failure instead of returning it, so that one file cannot block the others.
    async fn apply(&self, file: &Entry, rule: &LifecycleRule) {
        let done = if rule.expires { self.expire(file).await } else { self.move_once(file).await };
        if let Err(error) = done {
            let mut report = self.progress.report();
            report.failed_files += 1;
            report.error = format!("rule {:?}, {:?}: {error}", rule.name, file.path);
        }
    }

    async fn expire(&self, listed: &Entry) -> Result<(), FsError> {
        // Only a rule with an age of seconds has to wait.
        let pause = time_to_settle(&listed.attributes);
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let _lock = self.expiring[listed.ino().number() as usize % EXPIRY_LOCKS].lock().await;
        let mut conflicts = 0;
        loop {
            match self.try_expire(&listed.path).await {
                // Another client may also be changing the trash.
                Err(FsError::Refused(
                    libc::EAGAIN | libc::EEXIST | libc::ENOENT | libc::ESTALE,
                )) if conflicts < CONFLICTS_MAX => {
                    conflicts += 1;
                }
                done => return done,
            }
        }
    }

    /// Looks the file up again, because it may have been used, replaced or moved since the walk.
    async fn try_expire(&self, path: &Path) -> Result<(), FsError> {
        let session = self.client.session();
        let Some((file, ancestors)) = if_exists(resolve(session, Request::INTERNAL, path).await)?
        else {
            return Ok(());
        };
        let is_due = due_rule(self.rules, &file, now_ns()).is_some_and(|rule| rule.expires);
        if !is_due || !time_to_settle(&file.attributes).is_zero() {
            return Ok(());
        }
        let FileAttributes { ino, changed_ns, accessed_ns, .. } = file.attributes;
        let expected = Some(ExpectedFile { ino, changed_ns, accessed_ns });
        trash::put(session, Request::INTERNAL, &file, &ancestors, expected).await?;
        self.progress.report().expired_files += 1;
        Ok(())
    }

    async fn move_once(&self, file: &Entry) -> Result<(), FsError> {
        if !self.moving.lock().insert(file.ino()) {
            return Ok(());
        }
        let moved = self.move_file(file).await;
        self.moving.lock().remove(&file.ino());
        // The file may have been deleted meanwhile.
        if_exists(moved).map(drop)
    }

    /// After a conflict it reads the file again, and continues if it is still due.
    async fn move_file(&self, listed: &Entry) -> Result<(), FsError> {
        let (ino, mut at, mut is_first) = (listed.ino(), 0, true);
        let (mut conflict_at, mut conflicts) = (0, 0);
        loop {
            let reply = self.data.slices(Request::INTERNAL, ino, at, u64::MAX).await?;
            let file = Entry { path: listed.path.clone(), attributes: reply.attributes };
            let is_due = due_rule(self.rules, &file, now_ns()).is_some();
            let Some(last) = reply.slices.last().filter(|_| is_due) else { return Ok(()) };
            at = last.end().next_multiple_of(BLOCK_LEN_MAX);
            for extent in extents_to_move(&reply.slices) {
                let (start, len) = (extent[0].at, total_len(&extent));
                self.rate.admit(len).await;
                if !self.data.rewrite(Request::INTERNAL, ino, extent, Urgency::Optional).await? {
                    conflicts = if start == conflict_at { conflicts + 1 } else { 1 };
                    (at, conflict_at) = (start, start);
                    break;
                }
                let mut report = self.progress.report();
                report.moved_files += u64::from(std::mem::take(&mut is_first));
                report.moved_bytes += len;
            }
            if conflicts > CONFLICTS_MAX {
                return Err(FsError::Refused(libc::EAGAIN));
            }
        }
    }
}

/// Adjacent slices of a part become one object. Holes stay holes.
fn extents_to_move(slices: &[Slice]) -> Vec<Vec<Slice>> {
    let extents = slices.chunk_by(|a, b| a.end() == b.at && !b.at.is_multiple_of(BLOCK_LEN_MAX));
    extents.filter(|extent| !extent.iter().all(Slice::is_moved)).map(<[_]>::to_vec).collect()
}
