//! Runs lifecycle rules: moves the contents of files to the bucket, or the files to the trash.
//!
//! Each step is one conditional mutation, so a run can stop anywhere and two can overlap. An object
//! that is uploaded but not committed is garbage like any other.

use std::future::ready;
use std::path::Path;

use curve_types::Ino;
use curve_wire::file::now_ns;
use curve_wire::proto::{
    ExpectedFile, FileAttributes, Lifecycle, LifecycleRule, LifecycleRun, Slice,
};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::rate_limit::RateLimit;
use super::rules::{concerns, due_rule};
use crate::blocks::BLOCK_LEN_MAX;
use crate::data_path::DataPath;
use crate::error::FsError;
use crate::metadata::paths::{Entry, resolve, walk};
use crate::metadata::{MetadataClient, trash};
use crate::request::Request;

/// Files in progress, each with up to 4 MiB in memory.
const CONCURRENCY: usize = 8;

/// The files that a rule applies to now.
pub fn due_files<'a>(
    client: &'a MetadataClient,
    rules: &'a [LifecycleRule],
) -> BoxStream<'a, Result<(Entry, LifecycleRule), FsError>> {
    let (session, now) = (client.session(), now_ns());
    let root = stream::once(resolve(session, Request::INTERNAL, Path::new("/")));
    let all = root
        .map_ok(move |(root, _)| walk(session, root, move |it| concerns(rules, &it.path)))
        .try_flatten();
    all.try_filter_map(move |file| {
        ready(Ok(due_rule(rules, &file, now).cloned().map(|rule| (file, rule))))
    })
    .boxed()
}

struct Run<'a> {
    client: &'a MetadataClient,
    data: DataPath,
    rate: RateLimit,
    report: Mutex<LifecycleRun>,
}

pub async fn run(client: &MetadataClient, lifecycle: &Lifecycle) -> LifecycleRun {
    let data = DataPath::for_moves(client.session().clone(), client.blocks().clone());
    let run =
        Run { client, data, rate: RateLimit::new(lifecycle.move_rate()), report: Mutex::default() };
    let files = due_files(client, &lifecycle.rules);
    let walked =
        files.try_for_each_concurrent(CONCURRENCY, |(file, rule)| run.apply(file, rule)).await;
    let report = run.report.into_inner();
    let error = walked.err().map_or(report.error, |error| error.to_string());
    LifecycleRun { ended_unix_ms: (now_ns() / 1_000_000) as u64, error, ..report }
}

impl Run<'_> {
    /// Records a failure instead of returning it, so that one file cannot block the others.
    async fn apply(&self, file: Entry, rule: LifecycleRule) -> Result<(), FsError> {
        let done =
            if rule.expires { self.expire(&file).await } else { self.move_file(file.ino()).await };
        match done {
            // The file was used or removed meanwhile.
            Ok(()) | Err(FsError::Refused(libc::EAGAIN | libc::ENOENT | libc::ESTALE)) => {}
            Err(error) => {
                let mut report = self.report.lock();
                report.failed_files += 1;
                report.error = format!("rule {:?}, {:?}: {error}", rule.name, file.path);
            }
        }
        Ok(())
    }

    async fn expire(&self, file: &Entry) -> Result<(), FsError> {
        let (session, FileAttributes { ino, changed_ns, accessed_ns, .. }) =
            (self.client.session(), file.attributes);
        // Again, because a directory may have left the rule's path during the walk.
        let (_, ancestors) = resolve(session, Request::INTERNAL, &file.path).await?;
        trash::put(
            session,
            Request::INTERNAL,
            file,
            &ancestors,
            Some(ExpectedFile { ino, changed_ns, accessed_ns }),
        )
        .await?;
        self.report.lock().expired_files += 1;
        Ok(())
    }

    async fn move_file(&self, ino: Ino) -> Result<(), FsError> {
        let (mut pages, mut is_first) = (self.data.slice_pages(ino), true);
        while let Some(slices) = pages.try_next().await? {
            for extent in extents_to_move(&slices) {
                let len = extent.iter().map(|slice| u64::from(slice.len)).sum();
                self.rate.admit(len).await;
                if !self.data.rewrite(Request::INTERNAL, ino, extent).await? {
                    return Ok(());
                }
                let mut report = self.report.lock();
                report.moved_files += u64::from(std::mem::take(&mut is_first));
                report.moved_bytes += len;
            }
        }
        Ok(())
    }
}

/// Adjacent slices of a part become one object. Holes stay holes.
fn extents_to_move(slices: &[Slice]) -> Vec<Vec<Slice>> {
    let extents = slices.chunk_by(|a, b| a.end() == b.at && !b.at.is_multiple_of(BLOCK_LEN_MAX));
    extents.filter(|extent| !extent.iter().all(Slice::is_moved)).map(<[_]>::to_vec).collect()
}
