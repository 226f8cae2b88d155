//! Returns the free space of mounted file systems to the pool: periodically, sooner when the pool
//! fills up, and at an unstage.
//!
//! Every free chunk costs a replicated write, so volumes take turns, one range at a time, and
//! trimming takes at most half of the time. A trim keeps its file system busy, so an unstage ends
//! it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::mounts::{DeviceNumber, Mount, MountTable};
use super::{Context, blocking, filesystem, get_stats};
use crate::attachments::Attachment;
use crate::error::CsiError;
use crate::handle::VolumeHandle;

const POLL_PERIOD: Duration = Duration::from_secs(15);
/// A thousand chunks, which take well under a second.
const RANGE_BYTES: u64 = 4 << 30;
/// The other volumes go on after this time, because this one is slow or unavailable.
const RANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// An unstage, and with it the pod's move, is delayed by this time and one more discard.
const UNSTAGE_TIME_MAX: Duration = Duration::from_secs(5);
/// The interval until a volume's first trim by this process, after a failure, and while the pool
/// fills up.
const SHORT_INTERVAL: Duration = Duration::from_secs(3600);
/// While the pool fills up, a file system is also trimmed once it has freed this part of its size.
const FREED_DIVISOR: u64 = 100;

#[derive(Default)]
pub struct Trimmer {
    /// `None` turns all trimming off.
    interval: Option<Duration>,
    volumes: Mutex<HashMap<VolumeHandle, Arc<Volume>>>,
}

struct Volume {
    /// Locked during a range and an unstage.
    progress: Arc<AsyncMutex<Progress>>,
    /// Ends the range in progress.
    stop: Notify,
}

#[derive(Debug)]
pub struct Progress {
    /// The next range of the pass in progress.
    offset: Option<u64>,
    /// When the last pass began, or the volume was first seen.
    since: Instant,
    is_trimmed: bool,
    /// The most bytes in use since then, as far as known.
    used_max: u64,
}

impl Progress {
    /// Any amount may have been freed before.
    fn new(now: Instant) -> Self {
        Self { offset: None, since: now, is_trimmed: false, used_max: u64::MAX }
    }

    /// Returns whether a pass is due, and then notes its beginning. `used` is known only while the
    /// pool fills up.
    fn begin(&mut self, interval: Duration, size: u64, used: Option<u64>, now: Instant) -> bool {
        let is_hurried = used.is_some() || !self.is_trimmed;
        let interval = if is_hurried { interval.min(SHORT_INTERVAL) } else { interval };
        self.used_max = self.used_max.max(used.unwrap_or(0));
        let has_freed = used.is_some_and(|used| self.used_max - used > size / FREED_DIVISOR);
        let is_due = has_freed || now.duration_since(self.since) >= interval;
        if is_due {
            let used_max = used.unwrap_or(u64::MAX);
            *self = Self { used_max, ..Self::new(now) };
        }
        is_due
    }
}

impl Trimmer {
    pub fn new(interval: Option<Duration>) -> Self {
        Self { interval, volumes: Mutex::default() }
    }

    fn volume(&self, handle: VolumeHandle) -> Arc<Volume> {
        let progress = || Arc::new(AsyncMutex::new(Progress::new(Instant::now())));
        let new = || Arc::new(Volume { progress: progress(), stop: Notify::new() });
        self.volumes.lock().entry(handle).or_insert_with(new).clone()
    }

    /// Ends the range in progress, and keeps others from starting.
    pub async fn pause(&self, handle: VolumeHandle) -> OwnedMutexGuard<Progress> {
        let volume = self.volume(handle);
        let mut locked = std::pin::pin!(volume.progress.clone().lock_owned());
        loop {
            // A range may not be listening yet.
            volume.stop.notify_waiters();
            if let Ok(guard) = timeout(Duration::from_millis(100), &mut locked).await {
                return guard;
            }
        }
    }

    /// Trims a synced file system for as long as time allows. It begins at a random range, so that
    /// a volume that never stays for long is covered over time. A failure is only logged.
    pub async fn before_unmount(&self, volume: &Attachment) {
        let Ok(Some(mount)) = staged_mount(volume).await else { return };
        let deadline = Instant::now() + UNSTAGE_TIME_MAX;
        let ranges = volume.size.div_ceil(RANGE_BYTES).max(1);
        if self.interval.is_none() || ranges > 1 && !honours_ranges(&mount) {
            return;
        }
        if mount.fs_type == "xfs"
            && let Err(error) = filesystem::finish_xfs_deletions(&mount.path).await
        {
            warn(volume.handle, &error.into());
        }
        let first = RandomState::new().hash_one(volume.handle) % ranges;
        for range in (first..ranges).chain(0..first).take_while(|_| Instant::now() < deadline) {
            let (offset, stop) = (range * RANGE_BYTES, sleep_until(deadline));
            if let Err(error) = filesystem::trim(&mount.path, offset, RANGE_BYTES, stop).await {
                return warn(volume.handle, &error.into());
            }
        }
    }
}

/// Never returns.
pub async fn run(context: Arc<Context>) {
    let trimmer = &context.trimmer;
    let Some(interval) = trimmer.interval else { return std::future::pending().await };
    let mut next_poll = Instant::now();
    loop {
        let (began, mut is_busy) = (Instant::now(), false);
        let is_polling = began >= next_poll;
        if is_polling {
            next_poll = began + interval.min(POLL_PERIOD);
        }
        // The readiness probe reports an agent that is down.
        if let Ok(attached) = context.agent.list().await {
            trimmer.volumes.lock().retain(|handle, volume| {
                attached.iter().any(|it| it.handle == *handle)
                    || volume.progress.try_lock().is_err()
            });
            for handle in attached.iter().map(|attachment| attachment.handle) {
                let turn = take_turn(context.clone(), handle, is_polling.then_some(interval));
                is_busy |= matches!(timeout(RANGE_TIMEOUT, tokio::spawn(turn)).await, Ok(Ok(true)));
            }
        }
        match is_busy {
            true => sleep(began.elapsed()).await,
            false => sleep_until(next_poll).await,
        }
    }
}

/// Trims the volume's next range. With `interval`, begins a pass if one is due. Returns whether
/// more ranges follow.
async fn take_turn(
    context: Arc<Context>,
    handle: VolumeHandle,
    interval: Option<Duration>,
) -> bool {
    let volume = context.trimmer.volume(handle);
    let Ok(mut progress) = volume.progress.try_lock() else { return false };
    if progress.offset.is_none() && interval.is_none() {
        return false;
    }
    if let Err(error) = trim_range(&context, handle, &mut progress, interval, &volume.stop).await {
        warn(handle, &error);
    }
    progress.offset.is_some()
}

async fn trim_range(
    context: &Context,
    handle: VolumeHandle,
    progress: &mut Progress,
    interval: Option<Duration>,
    stop: &Notify,
) -> Result<(), CsiError> {
    // A failure or an unmount ends the pass.
    let next = progress.offset.take();
    // Looked up under the lock, because a detached volume's device goes to another one.
    let Some(volume) = context.attachment(handle).await?.filter(|it| !it.fenced) else {
        return Ok(());
    };
    let Some(mount) = staged_mount(&volume).await? else { return Ok(()) };
    if let (None, Some(interval)) = (next, interval) {
        let stats = if volume.is_pool_filling {
            get_stats::at(mount.path.clone()).await.ok()
        } else {
            None
        };
        let used = stats.and_then(|stats| Some(stats.usage.first()?.used.unsigned_abs()));
        if !progress.begin(interval, volume.size, used, Instant::now()) {
            return Ok(());
        }
        if commits_journal(&volume) {
            filesystem::commit_journal(&mount.path).await?;
        }
    }
    let offset = next.unwrap_or(0);
    let len = if honours_ranges(&mount) { RANGE_BYTES } else { volume.size };
    filesystem::trim(&mount.path, offset, len, stop.notified()).await?;
    progress.offset = Some(offset + len).filter(|next| *next < volume.size);
    progress.is_trimmed = progress.offset.is_none();
    Ok(())
}

/// Freed blocks can be trimmed only once the journal has been committed. A routine pass leaves the
/// latest to the next one, and so writes nothing to an idle file system. Neither does a pass on a
/// volume with an IO deadline, whose file system a failed write would make read-only.
fn commits_journal(volume: &Attachment) -> bool {
    volume.is_pool_filling && !volume.has_io_deadline
}

fn warn(volume: VolumeHandle, error: &CsiError) {
    tracing::warn!(%volume, error = with_causes(error), "failed to trim");
}

/// The device's first mount, which is at the staging path, unless that is read-only.
async fn staged_mount(volume: &Attachment) -> Result<Option<Mount>, CsiError> {
    let device = volume.device.clone();
    blocking(move || {
        let Some(number) = DeviceNumber::of(&device)? else { return Ok(None) };
        Ok(MountTable::read()?.of_device(number).next().filter(|it| !it.read_only).cloned())
    })
    .await
}

/// Before Linux 6.10, XFS discards every free extent that overlaps a range in whole, which may be
/// a quarter of the volume.
fn honours_ranges(mount: &Mount) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(['.', '-']).map(|part| part.trim().parse().unwrap_or(0_u32));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    mount.fs_type != "xfs" || version >= (6, 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_whose_writes_cannot_time_out_gets_a_journal_commit() {
        let id = "8da399f2-c211-4722-9018-61318bbae6ac";
        let volume = |is_pool_filling, has_io_deadline| Attachment {
            handle: format!("1/{id}/{id}").parse().unwrap(),
            device: "/dev/nbd0".into(),
            size: 1 << 30,
            fenced: false,
            waits_for_space: false,
            is_pool_filling,
            has_io_deadline,
        };
        assert!(commits_journal(&volume(true, false)));
        assert!(!commits_journal(&volume(true, true)) && !commits_journal(&volume(false, false)));
    }

    #[test]
    fn a_volume_is_due_sooner_while_its_pool_fills_up() {
        let (since, day) = (Instant::now(), 24 * SHORT_INTERVAL);
        let new = || Progress::new(since);
        let trimmed = || Progress { is_trimmed: true, used_max: 500, ..new() };
        for (mut progress, used, hours, is_due) in [
            (new(), None, 0, false),
            (new(), None, 1, true),
            (new(), Some(500), 0, true),
            (trimmed(), None, 23, false),
            (trimmed(), None, 24, true),
            (trimmed(), Some(500), 1, true),
            (trimmed(), Some(490), 0, false),
            (trimmed(), Some(489), 0, true),
        ] {
            let now = since + SHORT_INTERVAL * hours;
            assert_eq!(progress.begin(day, 1000, used, now), is_due, "{used:?} {hours}");
            assert!(!progress.begin(day, 1000, used, now), "a failed pass is not repeated at once");
        }
    }
}
