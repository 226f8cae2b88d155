//! Everything that a cluster can wait for, and which of it the condition `Progressing` names. Pure.

use super::describe_operation;
use crate::crd::{Operation, OperationKind, OperationState};
use crate::kubernetes::condition::ConditionState;

/// Why a cluster is not as its spec says. Each text is a message for the user.
#[derive(Clone, Debug, PartialEq)]
pub enum Blocker {
    /// The nodes have only part of an earlier cluster's data.
    DataMissing(String),
    /// A node cannot be searched for earlier data.
    SearchFailed(String),
    /// A set lacks nodes.
    NotEnoughNodes(String),
    SearchingForData,
    /// A set's new placement excludes nodes that store its data.
    ExcludedNodes(String),
    /// The MDS has rejected `spec.scrub`.
    ScrubRefused(String),
    /// The StatefulSet controller has not yet seen the current templates.
    Applying,
    /// The rolling update has evicted this pod.
    Restarting(String),
    /// The rolling update waits for the pod that it has just restarted, as it does after each.
    RolloutPacing(String),
    RolloutPaused(String),
    /// A change of servers or their storage that is unfinished or refused.
    Operation(Operation),
    MdsDown,
    /// Some servers have yet to register.
    Unregistered(String),
    EncryptionPending(String),
    KeyRotationPending(String),
    /// The operator cannot connect to a running server. This affects the cluster's health instead of
    /// its progress.
    Unreachable(String),
}

impl Blocker {
    /// The rank, reason and message for `Progressing`. A lower rank explains more.
    fn describe(&self) -> Option<(u8, &'static str, String)> {
        Some(match self {
            Self::DataMissing(why) => (0, "DataMissing", why.clone()),
            Self::SearchFailed(why) => (0, "SearchFailed", why.clone()),
            // Before the search, which is repeated for as long as the shortage lasts.
            Self::NotEnoughNodes(why) => (1, "NotEnoughNodes", why.clone()),
            Self::SearchingForData => {
                (2, "SearchingForData", "the nodes are being searched for earlier data".into())
            }
            Self::ExcludedNodes(why) => (3, "PlacementMisfit", why.clone()),
            Self::ScrubRefused(why) => (4, "ScrubRefused", format!("spec.scrub: {why}")),
            Self::Applying => (5, "Applying", "the StatefulSets are being updated".into()),
            Self::Restarting(pod) => (5, "RollingUpdate", format!("restarting {pod}")),
            Self::RolloutPacing(why) => {
                (5, "RollingUpdate", format!("rolling update paused: {why}"))
            }
            Self::RolloutPaused(why) => {
                (5, "WaitingForHealth", format!("rolling update paused: {why}"))
            }
            // Waiting for a free node is no change of the spec; Degraded reports the missing server.
            Self::Operation(Operation {
                kind: OperationKind::Relocate,
                state: OperationState::Waiting,
                ..
            })
            | Self::Unreachable(_) => return None,
            Self::Operation(operation) => {
                let notice = describe_operation(operation);
                (6, notice.reason, notice.message)
            }
            Self::MdsDown => (7, "Starting", "the MDS is not up".into()),
            Self::Unregistered(why) => (7, "Creating", why.clone()),
            Self::EncryptionPending(why) => (8, "EncryptionPending", why.clone()),
            Self::KeyRotationPending(why) => (9, "KeyRotationPending", why.clone()),
        })
    }

    pub fn operation(&self) -> Option<&Operation> {
        match self {
            Self::Operation(operation) => Some(operation),
            _ => None,
        }
    }
}

/// Names all blockers of the lowest rank, but only one operation: the status lists the others.
pub fn progressing(blockers: &[Blocker]) -> ConditionState {
    let described = || blockers.iter().filter_map(|it| Some((it.describe()?, it.operation())));
    let first =
        described().min_by_key(|((rank, ..), operation)| (*rank, operation.map(|it| it.state)));
    match first {
        None => ConditionState::no("UpToDate", "all pods run the current spec"),
        Some(((_, reason, message), Some(_))) => ConditionState::yes(reason, message),
        Some(((_, reason, _), None)) => {
            let same = described().filter(|((_, other, _), _)| *other == reason);
            let messages = Vec::from_iter(same.map(|((.., message), _)| message));
            ConditionState::yes(reason, messages.join("; "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_blockers_that_explain_most_are_named_in_any_order() {
        let operation = |kind, state| {
            Blocker::Operation(Operation { name: "a-0".into(), kind, state, message: "why".into() })
        };
        let shown = |blockers: &[Blocker]| {
            let mut conditions = Vec::new();
            let (state, now) = (progressing(blockers), crate::testing::fixtures::at(0));
            crate::kubernetes::condition::set_condition(
                &mut conditions,
                "Progressing",
                state,
                None,
                now,
            );
            format!("{}: {}", conditions[0].reason, conditions[0].message)
        };
        let mut all = vec![
            Blocker::Unreachable("firewall".into()),
            operation(OperationKind::Relocate, OperationState::Waiting),
        ];
        assert!(shown(&all).starts_with("UpToDate"));
        for (blocker, expected) in [
            (Blocker::EncryptionPending("a".into()), "EncryptionPending: a"),
            (Blocker::MdsDown, "Starting"),
            (operation(OperationKind::Remove, OperationState::Draining), "ScalingIn"),
            (Blocker::Restarting("a-0".into()), "RollingUpdate: restarting a-0"),
            (Blocker::SearchingForData, "SearchingForData"),
            (Blocker::NotEnoughNodes("a".into()), "NotEnoughNodes: a"),
            (Blocker::NotEnoughNodes("b".into()), "NotEnoughNodes: a; b"),
            (Blocker::Applying, "NotEnoughNodes: a; b"),
            (Blocker::DataMissing("a".into()), "DataMissing: a"),
        ] {
            all.push(blocker);
            assert!(shown(&all).starts_with(expected), "{}", shown(&all));
        }
    }
}
