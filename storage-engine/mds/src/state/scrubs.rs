//! Scrub state: the schedule, running scrubs, and the findings of each copyset's last scrub.

use std::collections::BTreeMap;

use curve_types::{CopysetId, DeviceId};

use super::refusal::{Applied, Reason, Refusal, device_id, done};
use super::schedule::Schedule;
use crate::log::{self, answer};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrubs {
    /// `None` allows scrubs at any time.
    schedule: Option<Schedule>,
    /// Copysets with a requested, running or finished scrub.
    copysets: BTreeMap<CopysetId, Scrub>,
    next_number: u64,
}

read_access!(Scrubs, copysets: BTreeMap<CopysetId, Scrub>);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scrub {
    /// An administrator requested a scrub that has not started yet.
    pub requested: bool,
    pub running: Option<RunningScrub>,
    pub last: Option<EndedScrub>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunningScrub {
    /// Unique across all copysets.
    pub number: u64,
    pub began_unix_ms: u64,
    /// Requested by an administrator, so it ignores the schedule.
    pub requested: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndedScrub {
    pub began_unix_ms: u64,
    pub ended_unix_ms: u64,
    /// Log index of the copyset that the digests belong to.
    pub index: u64,
    pub replicas: BTreeMap<DeviceId, Findings>,
}

/// Result of scrubbing one replica. `repaired`, `lost` and `unrepaired` count corrupt blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    pub bytes_read: u64,
    pub repaired: u64,
    /// No replica has an intact copy.
    pub lost: u64,
    /// A replica may have an intact copy, but none supplied it in time. For a metaserver: 1 if its
    /// records are unreadable.
    pub unrepaired: u64,
    /// `None` if a block was lost, which makes a comparison meaningless.
    pub digest: Option<u64>,
}

/// Result of comparing the replicas' digests at one log index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    Alike,
    /// The replicas have valid checksums but different data; the correct one is unknown.
    Differ,
    /// A replica could not compute its digest, or has lost a block.
    Unknown,
}

impl Default for Scrubs {
    fn default() -> Self {
        Self::load(None, BTreeMap::new(), 1)
    }
}

impl EndedScrub {
    pub fn comparison(&self) -> Comparison {
        // The known digests can differ even if one is missing.
        let digests = self.replicas.values().filter_map(|findings| findings.digest);
        let known: Vec<u64> = digests.collect();
        if known.windows(2).any(|pair| pair[0] != pair[1]) {
            Comparison::Differ
        } else if known.len() == self.replicas.len() && self.lost() == 0 {
            Comparison::Alike
        } else {
            Comparison::Unknown
        }
    }

    /// The replicas whose digest differs from the one that a majority has.
    pub fn minority(&self) -> Vec<DeviceId> {
        let digests = || self.replicas.iter().filter_map(|(id, found)| Some((*id, found.digest?)));
        let count = |digest: u64| digests().filter(|(_, other)| *other == digest).count();
        let majority = digests().find(|(_, digest)| 2 * count(*digest) > self.replicas.len());
        let differs = |digest: u64| majority.is_some_and(|(_, common)| common != digest);
        digests().filter(|(_, digest)| differs(*digest)).map(|(id, _)| id).collect()
    }

    /// The blocks without an intact replica. Every replica counts each of them.
    pub fn lost(&self) -> u64 {
        self.replicas.values().map(|found| found.lost).max().unwrap_or(0)
    }

    /// Sum over all replicas.
    pub fn total(&self, of: impl Fn(&Findings) -> u64) -> u64 {
        self.replicas.values().map(of).sum()
    }
}

impl Scrubs {
    pub(super) fn load(
        schedule: Option<Schedule>,
        copysets: BTreeMap<CopysetId, Scrub>,
        next_number: u64,
    ) -> Self {
        Self { schedule, copysets, next_number }
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    pub fn schedule(&self) -> Option<&Schedule> {
        self.schedule.as_ref()
    }

    /// The cron expression and the length of windows; empty and 0 without a schedule.
    pub fn windows(&self) -> (String, u64) {
        let windows = |schedule: &Schedule| (schedule.text.clone(), schedule.window_secs);
        self.schedule.as_ref().map(windows).unwrap_or_default()
    }

    pub(super) fn set_schedule(&mut self, set: log::SetScrubSchedule) -> Applied {
        let log::SetScrubSchedule { schedule, window_secs } = set;
        self.schedule = match schedule.is_empty() {
            true => None,
            false => Some(Schedule::new(&schedule, window_secs)?),
        };
        done()
    }

    /// A running requested scrub also serves this request. A periodic one restarts, since it may
    /// already have passed the suspect blocks.
    pub(super) fn request(&mut self, ids: Vec<CopysetId>) -> Applied {
        for id in &ids {
            let running = self.copysets.get(id).and_then(|scrub| scrub.running);
            if !running.is_some_and(|running| running.requested) {
                self.restart(*id);
            }
        }
        let ids = ids.into_iter().map(|id| id.0).collect();
        Ok(answer::Kind::Copysets(log::CopysetIds { ids }))
    }

    /// Requests a new scrub. The findings of a running one are discarded.
    pub(super) fn restart(&mut self, id: CopysetId) {
        let scrub = self.copysets.entry(id).or_default();
        scrub.running = None;
        scrub.requested = true;
    }

    pub(super) fn begin(&mut self, id: u32, now_unix_ms: u64) -> Applied {
        let scrub = self.copysets.entry(CopysetId(id)).or_default();
        if scrub.running.is_some() {
            let message = format!("copyset {id} is being scrubbed");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let requested = std::mem::take(&mut scrub.requested);
        let number = self.next_number;
        scrub.running = Some(RunningScrub { number, began_unix_ms: now_unix_ms, requested });
        self.next_number += 1;
        done()
    }

    pub(super) fn end(&mut self, end: log::EndScrub, now_unix_ms: u64) -> Applied {
        let log::EndScrub { copyset, number, index, replicas } = end;
        let scrub = self.copysets.get_mut(&CopysetId(copyset));
        let running = scrub.and_then(|scrub| {
            let running = scrub.running.filter(|running| running.number == number)?;
            Some((scrub, running.began_unix_ms))
        });
        let Some((scrub, began_unix_ms)) = running else {
            let message = format!("scrub {number} is not running on copyset {copyset}");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        let replicas = replicas.into_iter().map(load_findings).collect::<Result<_, _>>()?;
        scrub.running = None;
        scrub.last =
            Some(EndedScrub { began_unix_ms, ended_unix_ms: now_unix_ms, index, replicas });
        done()
    }

    /// Drops the scrub state of deleted copysets.
    pub(super) fn retain(&mut self, exists: impl Fn(&CopysetId) -> bool) {
        self.copysets.retain(|id, _| exists(id));
    }

    pub(super) fn leave_gap(&mut self, gap: u32) {
        self.next_number = self.next_number.saturating_add(gap.into());
    }

    pub(super) fn check_invariants(&self) {
        for RunningScrub { number, .. } in self.copysets.values().filter_map(|scrub| scrub.running)
        {
            assert!(number < self.next_number, "scrub number {number} will be allocated again");
        }
    }
}

pub(super) fn load_findings(stored: log::ReplicaFindings) -> Result<(DeviceId, Findings), Refusal> {
    let log::ReplicaFindings { device, bytes_read, repaired, lost, unrepaired, digest } = stored;
    Ok((device_id(&device)?, Findings { bytes_read, repaired, lost, unrepaired, digest }))
}

pub(super) fn store_findings((device, findings): (&DeviceId, &Findings)) -> log::ReplicaFindings {
    let Findings { bytes_read, repaired, lost, unrepaired, digest } = *findings;
    let device = log::WireId::to_wire(*device);
    log::ReplicaFindings { device, bytes_read, repaired, lost, unrepaired, digest }
}
