//! Frees space within seconds in a file system of format 1; `gc` waits for timeouts of minutes.
//!
//! Each step lists its candidates, waits until no mount can be using them, and deletes them. No
//! clocks of different machines are compared.

use std::sync::Arc;
use std::time::Duration;

use curve_client::clock::now;
use curve_types::Ino;
use curve_wire::file::DELETING;
use curve_wire::file::ORPHAN_REPORT_PERIOD;
use curve_wire::file::{mutation, query};
use tokio::time::{Instant, sleep};

use super::gc::delete_page;
use crate::blocks::BlockStore;
use crate::data_path::SLICES_VALID_FOR;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// Pages of candidates per round: 65,536 orphans, or a million blocks.
const PAGES_MAX: usize = 256;
/// For an `open` that has looked up the file just before its removal.
const OPEN_WITHIN: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_secs(1);

pub async fn collect(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    partition: u16,
) -> Result<(), FsError> {
    if !session.placement.has_format_1() {
        return Ok(());
    }
    let target = Ino::new(partition, 0);
    let deleted = collect_orphans(session, target).await;
    collect_blocks(session, store, target).await.and(deleted)
}

async fn collect_orphans(session: &MetadataSession, target: Ino) -> Result<(), FsError> {
    let (mut pages, mut from) = (Vec::new(), 0);
    while pages.len() < PAGES_MAX {
        let page = session.query(Request::INTERNAL, target, query::Orphans(from)).await?.orphans;
        let Some(last) = page.last() else { break };
        from = Ino(last.ino).number() + 1;
        pages.push(page);
    }
    if pages.is_empty() || !wait_for_reports(session, target).await? {
        return Ok(());
    }
    for mut files in pages {
        // Large files are deleted in several steps.
        while !files.is_empty() {
            let inos = files.iter().map(|file| file.ino).collect();
            session.mutate(Request::INTERNAL, target, mutation::DeleteClosed(files)).await?;
            files = session.query(Request::INTERNAL, target, query::OrphansAmong(inos)).await?;
            files.retain(|file| file.kept_ns == DELETING);
        }
    }
    Ok(())
}

/// Whether every mount sends keep-alives, from now on, for all orphans that it has open.
async fn wait_for_reports(session: &MetadataSession, target: Ino) -> Result<bool, FsError> {
    let since = Instant::now();
    while since.elapsed() < 4 * ORPHAN_REPORT_PERIOD {
        sleep(POLL).await;
        let waited = since.elapsed();
        let age = session.query(Request::INTERNAL, target, query::OrphanReportAge).await?;
        let Some(ago) = age else { break };
        if ago.max(ORPHAN_REPORT_PERIOD) + OPEN_WITHIN < waited {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn collect_blocks(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    target: Ino,
) -> Result<(), FsError> {
    let (mut pages, mut from, listed_at) = (Vec::new(), 0, now());
    while pages.len() < PAGES_MAX {
        let page = session.query(Request::INTERNAL, target, query::AllGarbage(from)).await?;
        let Some(last) = page.blocks.last() else { break };
        from = last + 1;
        pages.push(page);
    }
    if !pages.is_empty() {
        sleep(2 * SLICES_VALID_FOR).await;
    }
    for page in pages {
        delete_page(session, store, target, page, listed_at).await?;
    }
    Ok(())
}
