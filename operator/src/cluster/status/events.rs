//! Derives events from the difference between two statuses, so each change is reported once, even
//! across operator restarts.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::{SURVIVES_NODE_LOSS, clock_time, conditions_by_type};
use crate::crd::{
    CopysetCounts, CurveClusterStatus, Operation, OperationKind, OperationState, Phase,
};
use crate::kubernetes::notice::Notice;

/// Condition types and reasons that raise a Warning event when they first appear.
const WARNING_REASONS: [(&str, &str); 16] = [
    (SURVIVES_NODE_LOSS, "FailureDomainDisk"),
    ("Progressing", "ReconcileError"),
    ("Progressing", "NotEnoughNodes"),
    ("Progressing", "DataMissing"),
    ("Progressing", "SearchFailed"),
    (crate::cluster::directories::discovery::CONDITION, "Found"),
    ("Progressing", "PlacementMisfit"),
    ("Progressing", "WaitingForHealth"),
    ("Progressing", "InvalidSpec"),
    ("Progressing", "OfflineUpgrade"),
    ("Progressing", "ScrubRefused"),
    ("Available", "ServersUnreachable"),
    ("Available", "MdsUnreachable"),
    ("Available", "CopysetsUnavailable"),
    ("Degraded", "PoolFillingUp"),
    ("Degraded", "PoolNearlyFull"),
];

/// The events for the transition from `old` to `new`.
pub fn plan_events(old: &CurveClusterStatus, new: &CurveClusterStatus) -> Vec<Notice> {
    let mut notices = Vec::new();
    let degraded = conditions_by_type(&new.conditions).get("Degraded").map(|c| c.message.clone());
    for (name, since) in new.down.iter().filter(|(name, _)| !old.down.contains_key(*name)) {
        let detail = degraded.clone().unwrap_or_default();
        let message = format!(
            "chunkserver {name} is down since {}{}",
            clock_time(since.0),
            detail
                .strip_prefix(&format!("chunkserver {name} is down since {}", clock_time(since.0)))
                .map_or_else(|| format!("; {detail}"), ToOwned::to_owned)
        );
        notices.push(Notice::warning("ChunkserverDown", message));
    }
    let is_removed = |name: &str| {
        old.operations.iter().any(|one| one.name == name && one.kind == OperationKind::Remove)
    };
    for name in old.down.keys().filter(|name| !new.down.contains_key(*name) && !is_removed(name)) {
        notices.push(Notice::normal("ChunkserverUp", format!("chunkserver {name} is up again")));
    }
    notices.extend(copyset_change(old, new));
    notices.extend(alarms(old, new));
    notices.extend(operation_changes(old, new));
    let renewals = [
        ("AuthorityRotated", "a new CA signs", &old.authority_expires, &new.authority_expires),
        (
            "CertificatesRenewed",
            "new certificates",
            &old.certificates_expire,
            &new.certificates_expire,
        ),
    ];
    for (reason, what, before, after) in renewals {
        if let Some(time) = after.as_ref().filter(|_| before.is_some() && before != after) {
            notices.push(Notice::normal(reason, format!("{what}, valid until {}", time.0)));
        }
    }
    if new.phase == Phase::Ready && old.phase != Phase::Ready {
        let message = format!("{} chunkservers are up, {} raw capacity", new.disks, new.capacity);
        notices.push(Notice::normal("Ready", message));
    }
    notices
}

/// An operation as an event or a condition.
pub fn describe_operation(Operation { name, kind, state, message }: &Operation) -> Notice {
    let (reason, verb) = match kind {
        OperationKind::Add => ("ScalingOut", "scale out"),
        OperationKind::Remove => ("ScalingIn", "remove"),
        OperationKind::Replace => ("ReplacingDisk", "replace the disk of"),
        OperationKind::Resize => ("ResizingDisk", "resize"),
        OperationKind::Relocate
            if name.rsplit('-').nth(1) == Some("mds") && *state != OperationState::Waiting =>
        {
            ("MdsReplaced", "relocate")
        }
        OperationKind::Relocate => ("Relocating", "relocate"),
    };
    match state {
        OperationState::Refused => {
            Notice::warning("OperationRefused", format!("cannot {verb} {name}: {message}"))
        }
        _ => Notice::normal(reason, format!("{verb} {name} ({state:?}): {message}")),
    }
}

fn operation_changes(old: &CurveClusterStatus, new: &CurveClusterStatus) -> Vec<Notice> {
    let is_same = |a: &Operation, b: &Operation| (&a.name, a.kind) == (&b.name, b.kind);
    let changed = new.operations.iter().filter(|now| {
        !old.operations.iter().any(|was| is_same(was, now) && was.state == now.state)
    });
    let ended =
        old.operations.iter().filter(|was| !new.operations.iter().any(|now| is_same(was, now)));
    let ended = ended.map(|Operation { name, kind, state, .. }| match state {
        OperationState::Discarding | OperationState::Rebuilding => {
            Notice::normal("OperationDone", format!("{kind:?} {name} is done"))
        }
        OperationState::Waiting if *kind == OperationKind::Resize => {
            Notice::normal("OperationDone", format!("{name} has the size in the spec"))
        }
        _ => Notice::normal("OperationCancelled", format!("{kind:?} {name} is no longer needed")),
    });
    changed.map(describe_operation).chain(ended).collect()
}

fn copyset_change(old: &CurveClusterStatus, new: &CurveClusterStatus) -> Option<Notice> {
    let damaged = |counts: &CopysetCounts| counts.degraded + counts.unavailable;
    let (before, after) = (old.copysets.unwrap_or_default(), new.copysets?);
    let all = after.whole + damaged(&after);
    if damaged(&before) == 0 && damaged(&after) > 0 {
        let CopysetCounts { degraded, unavailable, .. } = after;
        return Some(Notice::warning(
            "CopysetsDegraded",
            format!(
                "{degraded} of {all} copysets are under-replicated, {unavailable} have no quorum"
            ),
        ));
    }
    if damaged(&before) > 0 && damaged(&after) == 0 {
        let gone: Vec<&str> = new.down.keys().map(String::as_str).collect();
        let rebuilt = match gone.is_empty() {
            true => String::new(),
            false => format!("; the replicas of {} were rebuilt elsewhere", gone.join(", ")),
        };
        let message = format!("all {all} copysets are fully replicated again{rebuilt}");
        return Some(Notice::normal("CopysetsWhole", message));
    }
    None
}

fn alarms(old: &CurveClusterStatus, new: &CurveClusterStatus) -> Vec<Notice> {
    let (before, after) =
        (conditions_by_type(&old.conditions), conditions_by_type(&new.conditions));
    let has = |condition: Option<&&Condition>, reason: &str| {
        condition.is_some_and(|condition| condition.reason == reason)
    };
    WARNING_REASONS
        .iter()
        .filter(|(kind, reason)| has(after.get(kind), reason) && !has(before.get(kind), reason))
        .map(|(kind, reason)| Notice::warning(reason, after[kind].message.clone()))
        .collect()
}
