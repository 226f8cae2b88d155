//! Decides when TLS is turned on and becomes required on data and Raft connections. Pure.
//!
//! While the mode is `Enabling`, every process replaces its plain connections. It becomes `Required`
//! once no server has one left, so that the step cuts nothing off.

use curve_api::feature_level::Feature;
use curve_api::proto::{EncryptionMode, EncryptionReport, EncryptionStatus};
use curve_types::abbreviate;

use super::feature_level;
use crate::state::State;
use crate::view::{ClusterView, Member};

pub fn status(view: ClusterView<'_>, mds: &[Member]) -> EncryptionStatus {
    let mode = view.state.encryption;
    let obstacles = match mode {
        EncryptionMode::Disabled => Vec::new(),
        EncryptionMode::Enabling | EncryptionMode::Required => servers(view, mds),
    };
    EncryptionStatus { mode: mode.into(), waiting_for: abbreviate(&obstacles, 3) }
}

/// Whether the cluster is still to get TLS by default.
pub fn is_default(state: &State, mds: &[Member]) -> bool {
    let is_declined = mds.iter().any(|member| member.encryption.is_some_and(|it| it.is_declined));
    !(is_declined || state.encryption.is_on() || state.has_feature(Feature::EncryptionByDefault))
}

/// Whether to turn TLS on by default. That precedes the rise to the level of this default, so it
/// happens once.
pub fn is_due(view: ClusterView<'_>, mds: &[Member]) -> bool {
    is_default(view.state, mds)
        && feature_level::may_reach(view, mds, Feature::EncryptionByDefault.level())
}

/// Whether servers may now refuse plain connections.
pub fn may_require(view: ClusterView<'_>, mds: &[Member]) -> bool {
    view.state.encryption == EncryptionMode::Enabling && status(view, mds).waiting_for.is_empty()
}

fn servers(view: ClusterView<'_>, mds: &[Member]) -> Vec<String> {
    let mode = view.state.encryption;
    let mds = mds.iter().map(|member| ("mds", &member.name, member.encryption));
    let devices = feature_level::devices(view).map(|(id, device)| {
        let report = view.soft_state.device_encryption.get(&id).filter(|_| view.is_up(id));
        (device.component(), &device.name, report.copied())
    });
    let obstacle = |(role, name, report): (&str, &String, Option<EncryptionReport>)| match report {
        // A server learns the mode when it starts, and its peers refuse plain connections by now.
        None if mode == EncryptionMode::Required => None,
        None => Some(format!("{role} {name} has not reported")),
        Some(report) if report.mode() == EncryptionMode::Enabling && report.mode() != mode => {
            Some(format!("{role} {name} uses TLS, and is about to refuse plain connections"))
        }
        Some(report) if report.mode() != mode => Some(format!("{role} {name} has not switched")),
        Some(EncryptionReport { plain_connections: 0, .. }) => None,
        Some(EncryptionReport { plain_connections, .. }) => {
            Some(format!("{role} {name} has {plain_connections} plain connections"))
        }
    };
    mds.chain(devices).filter_map(obstacle).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::command::Kind;
    use crate::plan::feature_level::tests::{Cluster, DEVICE};
    use crate::testing::released;
    use crate::view::DOWN_AFTER;

    fn report(mode: EncryptionMode, plain_connections: u32) -> EncryptionReport {
        EncryptionReport { mode: mode.into(), plain_connections, is_declined: false }
    }

    #[test]
    fn tls_is_turned_on_once_unless_it_was_declined() {
        type Change = fn(&mut Cluster);
        let cases: [(Change, bool); 6] = [
            (|_| {}, true),
            (|c| c.state.feature_level = 3, false),
            (|c| c.state.encryption = EncryptionMode::Required, false),
            (|c| c.mds.hold = Some(2), false),
            (|c| drop(c.soft_state.device_builds.insert(DEVICE, released())), false),
            (|c| c.mds.encryption.get_or_insert_default().is_declined = true, false),
        ];
        for (number, (change, expected)) in cases.into_iter().enumerate() {
            let mut cluster = Cluster::upgraded();
            change(&mut cluster);
            let mds = std::slice::from_ref(&cluster.mds);
            assert_eq!(is_due(cluster.view(), mds), expected, "case {number}");
        }
    }

    #[test]
    fn tls_is_required_only_once_nothing_would_be_cut_off() {
        type Change = fn(&mut Cluster);
        let cases: [(Change, &str); 4] = [
            (|_| {}, ""),
            (|c| c.mds.encryption = Some(Default::default()), "mds mds-0 has not switched"),
            (|c| c.now = DOWN_AFTER * 2, "chunkserver cs-0 has not reported"),
            (
                |c| {
                    _ = c.soft_state.device_encryption.insert(DEVICE, report(c.state.encryption, 2))
                },
                "chunkserver cs-0 has 2 plain connections",
            ),
        ];
        for (change, waiting_for) in cases {
            let mut cluster = Cluster::upgraded();
            let switched = report(EncryptionMode::Enabling, 0);
            cluster.state.encryption = EncryptionMode::Enabling;
            cluster.mds.encryption = Some(switched);
            cluster.soft_state.device_encryption.insert(DEVICE, switched);
            change(&mut cluster);
            let mds = std::slice::from_ref(&cluster.mds);
            assert_eq!(status(cluster.view(), mds).waiting_for, waiting_for);
            assert_eq!(may_require(cluster.view(), mds), waiting_for.is_empty());
        }
    }

    #[test]
    fn the_mode_changes_in_order_and_is_stored() {
        use EncryptionMode::{Disabled, Enabling, Required};
        let mut state = State::default();
        let steps = [
            (Required, Disabled),
            (Enabling, Enabling),
            (Required, Required),
            (Enabling, Required),
            (Disabled, Disabled),
        ];
        for (asked, expected) in steps {
            let kind = Some(Kind::SetEncryption(asked.into()));
            state.apply(crate::log::Command { kind, ..Default::default() });
            assert_eq!(State::decode(&state.encode()).expect("its own bytes").encryption, expected);
        }
        // Format 2 with only field 170.
        assert_eq!(State::decode(b"\x08\x02\xd0\x0a\x02").expect("valid").encryption, Required);
    }
}
