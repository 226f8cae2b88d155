//! The data policies of file systems: shared cache, warm-ups, lifecycle rules, trash, imports and
//! metadata copies. The MDS stores them; mounts and one metaserver execute them.

mod copies;
mod imports;

use curve_api::feature_level::Feature;
use curve_api::policy::{WARMUP_PATH_BYTES_MAX, check_path, check_rate};
use curve_api::proto::policy_change::Kind;
use curve_api::proto::{DataPolicy, LifecycleRule, SharedCache, Warmup, WarmupProgress};
use curve_types::{ByteSize, VolumeId};

use super::refusal::{Applied, invalid, validate_name, volume_id};
use super::volumes::DATA_SIZE;
use super::{Reason, Refusal, State, Volume, VolumeKind, Volumes};
use crate::log;

/// Room for a few of the largest blocks.
const CACHE_SIZE_MIN: u64 = 16 << 20;
const WARMUPS_MAX: usize = 64;

impl State {
    pub(super) fn change_policy(&mut self, change: log::ChangePolicy, now_ms: u64) -> Applied {
        let id = volume_id(&change.volume_id)?;
        let volume = self.volumes.live(id)?;
        volume.check_format()?;
        let mut policy = volume.policy().cloned().unwrap_or_default();
        let access_before = (policy.is_loading(), policy.is_displaced);
        let kind = change.change.and_then(|change| change.kind);
        match kind.ok_or_else(|| invalid("change is missing".to_owned()))? {
            Kind::Cache(cache) if cache.pool.is_empty() => {
                remove_cache(&mut policy, &mut self.volumes)?
            }
            Kind::Cache(cache) => self.set_cache(id, &mut policy, cache, now_ms)?,
            Kind::Lifecycle(lifecycle) => {
                let can_move =
                    volume.bucket().is_some() && self.volumes.data_volume(volume).is_some();
                lifecycle.validate(can_move).map_err(invalid)?;
                if lifecycle.rules.iter().any(|rule| rule.expires) {
                    policy.trash.get_or_insert_default();
                }
                if !has_rules(&policy, &lifecycle.rules) {
                    policy.cursor = None;
                }
                (policy.lifecycle, policy.last_run) = (Some(lifecycle), None);
            }
            Kind::Trash(trash) => policy.trash = Some(trash),
            Kind::StartWarmup(warmup) => start_warmup(&mut policy, warmup, &self.volumes)?,
            Kind::RemoveWarmup(name) => policy.warmups.retain(|warmup| warmup.name != name),
            Kind::Progress(progress) => record_progress(&mut policy, progress),
            Kind::LifecycleProgress(progress) => {
                if has_rules(&policy, &progress.rules) {
                    policy.cursor = progress.cursor;
                }
            }
            Kind::LastRun(run) => (policy.last_run, policy.cursor) = (Some(run), None),
            Kind::Usage(usage) => policy.usage = Some(usage),
            Kind::Copies(schedule) => copies::set_schedule(volume, &mut policy, schedule)?,
            Kind::RequestCopy(_) => copies::request(volume, &mut policy)?,
            Kind::CopyStatus(status) => policy.copy_status = Some(status),
            Kind::TakeOver(_) => copies::take_over(volume, &mut policy)?,
            Kind::RestoreProgress(progress) => copies::record_progress(&mut policy, progress),
            Kind::Displaced(_) => policy.is_displaced = true,
            Kind::SetImport(import) => {
                let source =
                    change.source.ok_or_else(|| invalid("source is missing".to_owned()))?;
                let import = imports::set(volume, &mut policy, import)?;
                self.volumes.set_source(id, import, *source)?;
            }
            Kind::RefreshImport(import) => imports::refresh(&mut policy, import)?,
            Kind::DeleteImport(import) => imports::delete(&mut policy, import),
            Kind::ForgetImport(import) => imports::forget(&mut policy, import),
            Kind::ImportStatus(status) => imports::record_status(&mut policy, status),
        }
        // Fences a loader that has lost its job, and the mounts that may no longer write.
        if (policy.is_loading(), policy.is_displaced) != access_before {
            self.volumes.end_sessions(id)?;
        }
        self.volumes.set_policy(id, policy)
    }

    /// Keeps the cached data unless the pool changes.
    fn set_cache(
        &mut self,
        id: VolumeId,
        policy: &mut DataPolicy,
        cache: SharedCache,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let file_system = self.volumes.live(id)?;
        let name = file_system.name.clone();
        let tenant = file_system.tenant.clone();
        // It may get an import.
        if file_system.bucket().is_none() && !self.has_feature(Feature::Imports) {
            return Err(invalid(format!("file system {name:?} has no bucket to cache")));
        }
        if cache.size < CACHE_SIZE_MIN {
            let (size, min) = (ByteSize(cache.size), ByteSize(CACHE_SIZE_MIN));
            return Err(invalid(format!("cache size is {size}: expected {min} or more")));
        }
        let pool = self.pools.resolve_replicated(&cache.pool)?;
        if let Some(old) = policy.cache.as_mut().filter(|old| old.pool == cache.pool) {
            if cache.size > old.size {
                self.capacity().check_room(pool, cache.size - old.size)?;
            }
            old.size = cache.size;
            return Ok(());
        }
        let new = volume_id(&cache.volume)?;
        self.capacity().check_ready(pool)?;
        self.capacity().check_room(pool, cache.size)?;
        self.volumes.check_new_ids(&[new])?;
        remove_cache(policy, &mut self.volumes)?;
        let empty = Volume::empty(name, VolumeKind::FileCache, pool, DATA_SIZE, now_ms);
        self.volumes.add(new, Volume { tenant, ..empty });
        policy.cache = Some(SharedCache { generation: self.version, ..cache });
        Ok(())
    }
}

fn remove_cache(policy: &mut DataPolicy, volumes: &mut Volumes) -> Result<(), Refusal> {
    if let Some(old) = policy.cache.take() {
        volumes.begin_deletion(volume_id(&old.volume)?);
    }
    policy.warmups.clear();
    policy.usage.iter_mut().for_each(|usage| usage.cached_bytes = 0);
    Ok(())
}

fn start_warmup(policy: &mut DataPolicy, warmup: Warmup, volumes: &Volumes) -> Result<(), Refusal> {
    if policy.warmups.iter().any(|old| old.id == warmup.id) {
        return Ok(());
    }
    validate_warmup(&warmup)?;
    if policy.cache.is_none() {
        let message = "the file system has no shared cache to warm up";
        return Err(Refusal::new(Reason::Precondition, message));
    }
    let policies = volumes.file_systems_after("").filter_map(|(_, it)| it.policy());
    let all = policies.flat_map(|policy| &policy.warmups).chain([&warmup]);
    let bytes: usize = all.flat_map(|warmup| &warmup.paths).map(|path| path.len()).sum();
    policy.warmups.retain(|old| old.name != warmup.name);
    let message = if bytes > WARMUP_PATH_BYTES_MAX {
        format!(
            "the paths of unfinished warm-ups have {bytes} bytes: expected at most \
             {WARMUP_PATH_BYTES_MAX}; store a longer list in the file system"
        )
    } else if policy.warmups.len() >= WARMUPS_MAX {
        format!("the file system has {WARMUPS_MAX} warm-ups, which is the limit: remove some")
    } else {
        policy.warmups.push(Warmup { progress: None, ..warmup });
        return Ok(());
    };
    Err(Refusal::new(Reason::Exhausted, message))
}

/// A cursor is valid only for the rules of its run: others may apply to files that it has passed.
fn has_rules(policy: &DataPolicy, rules: &[LifecycleRule]) -> bool {
    policy.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.rules == rules)
}

fn validate_warmup(warmup: &Warmup) -> Result<(), Refusal> {
    validate_name("name of the warm-up", &warmup.name)?;
    check_rate("rate", warmup.bytes_per_second).map_err(invalid)?;
    for path in &warmup.paths {
        check_path("path", &String::from_utf8_lossy(path)).map_err(invalid)?;
    }
    match warmup.file_list.as_str() {
        "" if warmup.paths.is_empty() => Err(invalid("expected paths or a file list".to_owned())),
        "" => Ok(()),
        list => check_path("file list", list).map_err(invalid),
    }
}

fn record_progress(policy: &mut DataPolicy, progress: WarmupProgress) {
    let mut running = policy.warmups.iter_mut().filter(|warmup| !warmup.has_ended());
    if let Some(warmup) = running.find(|warmup| warmup.id == progress.id) {
        if progress.has_ended {
            warmup.paths.clear();
        }
        warmup.progress = Some(progress);
    }
}
