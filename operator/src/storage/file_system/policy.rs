//! Applies the shared cache, the lifecycle rules, the trash and the schedule of metadata copies of a
//! CurveFileSystem.

use curve_api::policy::{RuleText, parse_age};
use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{DataPolicy, FileSystem, Lifecycle, SharedCache, Trash};
use k8s_openapi::jiff::Timestamp;

use super::copies::plan_schedule;
use crate::api::{ApiError, Target};
use crate::context::Context;
use crate::crd::{CurveFileSystem, CurveFileSystemSpec, CurveFileSystemStatus, Quantity, quantity};
use crate::kubernetes::condition::{ConditionState, set_condition};

const CONDITION: &str = "PolicySet";

/// Returns why a part was refused. That part keeps its previous setting.
pub async fn apply(
    spec: &CurveFileSystemSpec,
    found: &FileSystem,
    target: &Target,
    context: &Context,
) -> Result<Option<String>, ApiError> {
    let (policy, mut refusal) = (found.policy.clone().unwrap_or_default(), None);
    for planned in [
        plan_trash(spec, &policy),
        plan_lifecycle(spec, &policy),
        plan_cache(spec, &policy),
        plan_schedule(spec, found),
    ] {
        let done = match planned {
            // Files must not expire to a trash that keeps them for less than was asked.
            Ok(Some(Change::Lifecycle(new)))
                if refusal.is_some() && new.rules.iter().any(|rule| rule.expires) =>
            {
                Ok(())
            }
            Ok(Some(change)) => context.api.change_policy(target, found, change).await,
            other => other.map(drop).map_err(ApiError::Refused),
        };
        match done {
            Err(ApiError::Refused(reason)) => refusal = refusal.or(Some(reason)),
            done => done?,
        }
    }
    Ok(refusal)
}

fn plan_cache(spec: &CurveFileSystemSpec, policy: &DataPolicy) -> Result<Option<Change>, String> {
    let (old, wanted) = (
        policy.cache.clone().unwrap_or_default(),
        spec.cache.as_ref().and_then(|cache| cache.pool.as_ref()),
    );
    let size = Quantity::of_field("cache.pool.size", wanted.map(|pool| &pool.size))?.unwrap_or(0);
    let new = SharedCache {
        pool: wanted.map(|pool| pool.name.clone()).unwrap_or_default(),
        size,
        ..old.clone()
    };
    Ok((new != old).then_some(Change::Cache(new)))
}

fn plan_lifecycle(
    spec: &CurveFileSystemSpec,
    policy: &DataPolicy,
) -> Result<Option<Change>, String> {
    let wanted = spec.lifecycle.clone().unwrap_or_default();
    let rules = wanted.rules.iter().map(|rule| {
        let since = rule.since.as_deref().unwrap_or("modification");
        RuleText {
            name: &rule.name,
            path: &rule.path,
            after: &rule.after,
            since,
            action: &rule.action,
        }
        .parse()
    });
    let rate = Quantity::of_field("lifecycle.bytesPerSecond", wanted.bytes_per_second.as_ref())?;
    let new =
        Lifecycle { rules: rules.collect::<Result<_, _>>()?, bytes_per_second: rate.unwrap_or(0) };
    Ok((new != policy.lifecycle.clone().unwrap_or_default()).then_some(Change::Lifecycle(new)))
}

fn plan_trash(spec: &CurveFileSystemSpec, policy: &DataPolicy) -> Result<Option<Change>, String> {
    let wanted = spec.trash.clone().unwrap_or_default();
    let old = policy.trash.unwrap_or_default();
    // An omitted field must not purge files, as when a retained file system is applied again.
    let unset = if old.kept_secs() > Trash::default().kept_secs() { old.retention_secs } else { 0 };
    let retention_secs =
        wanted.retention.map_or(Ok(unset), |text| parse_age("trash.retention", &text))?;
    let new = Trash { retention_secs, on_delete: wanted.on_delete };
    Ok((new != old).then_some(Change::Trash(new)))
}

pub fn summarize(
    file_system: &CurveFileSystem,
    found: &FileSystem,
    refusal: Option<&str>,
    status: &mut CurveFileSystemStatus,
    now: Timestamp,
) {
    let (spec, policy) = (&file_system.spec, found.policy.clone().unwrap_or_default());
    let used = quantity(policy.usage.unwrap_or_default().cached_bytes);
    status.cache =
        policy.cache.map(|it| format!("{used} of {}", quantity(it.size))).unwrap_or_default();
    status.lifecycle = policy.last_run.map(|run| run.to_string()).unwrap_or_default();
    let has_cache = spec.cache.as_ref().is_some_and(|cache| cache.pool.is_some());
    let state = match refusal {
        Some(reason) => ConditionState::no("Refused", reason),
        None if has_cache
            || spec.lifecycle.is_some()
            || spec.trash.is_some()
            || spec.metadata_copies.is_some() =>
        {
            ConditionState::yes("Set", "as in the spec")
        }
        None => return status.conditions.retain(|condition| condition.type_ != CONDITION),
    };
    set_condition(&mut status.conditions, CONDITION, state, file_system.metadata.generation, now);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_explicit_retention_shortens_that_of_the_trash() {
        let trash = |days: u64| Trash { retention_secs: days * 86_400, on_delete: false };
        for (days, wanted, expected) in
            [(30, json!(null), None), (30, json!("2d"), Some(2)), (2, json!(null), Some(0))]
        {
            let spec = json!({"cluster": "demo", "trash": {"retention": wanted}});
            let spec = serde_json::from_value(spec).expect("a spec");
            let policy = DataPolicy { trash: Some(trash(days)), ..DataPolicy::default() };
            assert_eq!(plan_trash(&spec, &policy), Ok(expected.map(trash).map(Change::Trash)));
        }
    }
}
