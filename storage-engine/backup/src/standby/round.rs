//! Follows one group: applies each new recovery point, and records it as a state once all of it is there.
//!
//! A round begins by saving the group's record. That takes the group from any other process, whose next
//! save fails. Until then the other one writes only to volumes and directories of its own.

use std::collections::HashMap;
use std::mem::take;
use std::time::Duration;

use curve_wire::with_causes;
use futures::{StreamExt, stream};
use tokio::time::Instant;

use super::feed::{Candidate, Choice, Feed};
use super::record::{Directory, PINS, Stored};
use super::store::{Applied, Store, Transfer};
use super::{Copy, Pins, Record, Standby, State};
use crate::format::random_run;
use crate::markers::{HOLD_PERIOD, set_holds};
use crate::{BackupError, Member, Point};

/// Members of one group that are applied at a time, so that a large group leaves room for others.
const MEMBERS_IN_FLIGHT: usize = 4;
/// A long round records its finished members this often.
const STAGE_PERIOD: Duration = Duration::from_secs(10);

pub struct Follower<'a> {
    standby: &'a Standby<'a>,
    feed: Feed,
    /// The candidates that the last round has dealt with, and when. Absent after a failure.
    settled: Option<(Vec<Candidate>, Instant)>,
    has_warned_of_holds: bool,
}

impl<'a> Follower<'a> {
    pub fn new(standby: &'a Standby<'a>, feed: Feed) -> Self {
        Self { standby, feed, settled: None, has_warned_of_holds: false }
    }

    pub fn name(&self) -> String {
        self.feed.name()
    }

    /// Takes one request to the bucket unless there is a new point. Records a failure.
    pub async fn poll(&mut self) -> Result<(), BackupError> {
        let candidates = self.feed.candidates().await;
        if let (Ok(found), Some((settled, at))) = (&candidates, &self.settled)
            && found == settled
            && at.elapsed() < HOLD_PERIOD
        {
            return Ok(());
        }
        self.settled = None;
        let Standby { mds, options, .. } = self.standby;
        let mut stored = Stored::<Record>::load(mds, &options.name, &self.name()).await?;
        if stored.value.holder == 0 {
            stored.value.holder = random_run();
        }
        let advanced = async {
            let candidates = candidates?;
            self.advance(&candidates, &mut stored).await.map(|()| candidates)
        };
        let advanced = advanced.await;
        let recorded = stored
            .set_error(advanced.as_ref().err().map(|error| with_causes(error)).unwrap_or_default())
            .await;
        let candidates = advanced?;
        recorded.map(|()| self.settled = Some((candidates, Instant::now())))
    }

    async fn advance(
        &mut self,
        candidates: &[Candidate],
        stored: &mut Stored<'_, Record>,
    ) -> Result<(), BackupError> {
        let Choice { next, refused } =
            self.feed.choose(candidates, stored.value.states.last()).await?;
        if let Some((candidate, point)) = next {
            self.hold(&stored.value, Some(&candidate.key.name)).await;
            self.apply(&candidate, &point, stored).await?;
        }
        self.hold(&stored.value, None).await;
        refused.map_or(Ok(()), |newest| Err(BackupError::SourceReplaced(newest)))
    }

    /// Holds the backups that the next changes are computed from, and those of the `next` point.
    async fn hold(&mut self, record: &Record, next: Option<&str>) {
        let staged = record.staged.iter().map(|copy| &*copy.member.backup);
        let applied = record.states.last().map(|state| &*state.point);
        let mut names = Vec::from_iter(staged.chain(applied).chain(next));
        names.sort_unstable();
        names.dedup();
        let log = &self.standby.log;
        if let Err(error) = set_holds(self.feed.markers(), &record.holder.to_string(), &names).await
            && !std::mem::replace(&mut self.has_warned_of_holds, true)
        {
            log(format!("{}: retention may delete the backups in use: {error}", self.name()));
        }
    }

    async fn apply(
        &self,
        Candidate { key, time_unix_ms, .. }: &Candidate,
        point: &Point,
        stored: &mut Stored<'_, Record>,
    ) -> Result<(), BackupError> {
        let (Standby { mds, options, log, .. }, began) = (self.standby, Instant::now());
        let store = Store::new(mds, &options.name, &self.name());
        let (transfers, mut failure) = self.prepare(point, &store, &mut stored.value).await;
        let present = store.list(&stored.value).await?;
        let record = &mut stored.value;
        record.staged.retain(|copy| present.has(copy));
        record.directories.retain(|name, directory| {
            !directory.snapshot.is_empty()
                && present.has_directory(&directory.name)
                && point.members.iter().any(|member| member.name == *name)
        });
        let bases = Vec::from_iter(record.copies().filter(|copy| present.has(copy)).cloned());
        let clean = record.directories.clone();
        record.directories.values_mut().for_each(|directory| directory.snapshot.clear());
        store.save_and_collect(present, stored).await?;

        let copies = transfers.iter().map(|transfer| self.copy(&store, transfer, &bases, &clean));
        let mut copies = stream::iter(copies).buffer_unordered(MEMBERS_IN_FLIGHT);
        let (mut bytes, mut saved_at) = (0, Instant::now());
        while let Some(applied) = copies.next().await {
            match applied {
                Ok(applied) => bytes += stage(&mut stored.value, applied),
                Err(error) => _ = failure.get_or_insert(error),
            }
            if saved_at.elapsed() >= STAGE_PERIOD {
                stored.save().await?;
                saved_at = Instant::now();
            }
        }
        let pins = Stored::<Pins>::load(mds, &options.name, PINS).await?.value;
        let present = store.list(&stored.value).await?;
        if failure.is_none() {
            let state = State {
                point: key.name.clone(),
                time_unix_ms: *time_unix_ms,
                sequence: key.sequence,
                generation: key.generation,
                copies: Vec::new(),
                duration_ms: began.elapsed().as_millis() as u64,
                bytes,
            };
            publish(&mut stored.value, state, point, options.keep, &pins);
        }
        store.save_and_collect(present, stored).await?;
        failure.map_or(Ok(()), Err)?;
        log(format!(
            "{}@{}: wrote {bytes} bytes in {:.1?}",
            self.name(),
            key.name,
            began.elapsed()
        ));
        Ok(())
    }

    /// Reads the manifests, and notes the file systems before anything is stored in them. Also returns
    /// the first failure, which keeps no other member from being applied.
    async fn prepare<'b>(
        &self,
        point: &'b Point,
        store: &Store<'_>,
        record: &mut Record,
    ) -> (Vec<Transfer<'b>>, Option<BackupError>) {
        let prepared = stream::iter(&point.members).map(async |member| {
            let log = self.standby.log.clone();
            let series = self.feed.series(member)?.with_warnings(move |text| log(text));
            let transfer = store.prepare(series, member, &self.standby.options).await;
            transfer.map_err(|error| self.of_member(member, error))
        });
        let (mut transfers, mut failure) = (Vec::new(), None);
        for prepared in prepared.buffered(MEMBERS_IN_FLIGHT).collect::<Vec<_>>().await {
            match prepared {
                Ok(transfer) => transfers.push(transfer),
                Err(error) => _ = failure.get_or_insert(error),
            }
        }
        record
            .file_systems
            .extend(transfers.iter().filter_map(|it: &Transfer<'_>| it.file_system.clone()));
        record.file_systems.sort();
        record.file_systems.dedup();
        (transfers, failure)
    }

    async fn copy(
        &self,
        store: &Store<'_>,
        transfer: &Transfer<'_>,
        bases: &[Copy],
        directories: &HashMap<String, Directory>,
    ) -> Result<Applied, BackupError> {
        let _permit = self.standby.transfers.acquire().await;
        let member = transfer.member;
        let base = bases.iter().rfind(|copy| copy.member.source_id == member.source_id);
        let applied = store.apply(transfer, base, directories.get(&member.name).cloned()).await;
        applied.map_err(|error| self.of_member(member, error))
    }

    fn of_member(&self, member: &Member, error: BackupError) -> BackupError {
        BackupError::Member { series: member.name.clone(), source: error.into() }
    }
}

/// Returns the bytes that were written.
fn stage(record: &mut Record, Applied { copy, directory, bytes }: Applied) -> u64 {
    let name = copy.member.name.clone();
    record.directories.remove(&name);
    record.directories.extend(directory.map(|directory| (name.clone(), directory)));
    record.staged.retain(|staged| staged.member.name != name);
    record.staged.push(copy);
    bytes
}

/// Turns the staged copies of a point into the newest state, and drops the states that have expired.
fn publish(record: &mut Record, mut state: State, point: &Point, keep: usize, pins: &Pins) {
    state.copies = take(&mut record.staged);
    state.copies.retain(|copy| point.members.contains(&copy.member));
    assert_eq!(state.copies.len(), point.members.len(), "a state has every member once");
    state.copies.sort_by(|a, b| a.member.name.cmp(&b.member.name));
    record.states.push(state);
    let newest = record.states.split_off(record.states.len().saturating_sub(keep.max(1)));
    record.states.retain(|old| pins.points.contains(&old.point));
    record.states.extend(newest);
    record.error.clear();
}
