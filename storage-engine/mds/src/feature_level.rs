//! Decides when the cluster's feature level rises. Pure.
//!
//! The members are every MDS, every device that may hold data, and every client with a live
//! session. The level rises once all of them have reported support for it and no MDS holds it.

use std::collections::BTreeSet;

use curve_wire::feature_level::SUPPORTED;
use curve_wire::proto::{Build, FeatureStatus, MemberBuild};
use tonic::Status;

use crate::health::Member;
use crate::state::State;
use crate::view::ClusterView;

/// Most members named in one message.
const NAMED_MAX: usize = 3;

pub fn status(view: ClusterView<'_>, mds: &[Member]) -> FeatureStatus {
    let mut status = FeatureStatus {
        level: view.state.feature_level,
        supported: SUPPORTED,
        hold: mds.iter().filter_map(|member| member.hold).min(),
        blocked_by: String::new(),
        members: members(view, mds),
    };
    if status.level < SUPPORTED {
        status.blocked_by = blocker(view.state, &status).unwrap_or_default();
    }
    status
}

/// The level to raise the cluster to now. Levels rise one at a time.
pub fn plan_raise(view: ClusterView<'_>, mds: &[Member]) -> Option<u32> {
    let level = view.state.feature_level;
    (level < SUPPORTED && status(view, mds).blocked_by.is_empty()).then_some(level + 1)
}

/// Refuses a server that could not apply the cluster's logs.
pub fn admit(state: &State, name: &str, build: &Build) -> Result<(), Status> {
    let (level, Build { version, feature_level }) = (state.feature_level, build);
    if *feature_level >= level {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{name} runs version {version}, which supports feature level {feature_level}, but the \
         cluster is at level {level}: upgrade {name}"
    )))
}

/// The reason why the level cannot be raised yet.
fn blocker(state: &State, status: &FeatureStatus) -> Option<String> {
    if let Some(hold) = status.hold.filter(|hold| *hold <= status.level) {
        return Some(format!("held at level {hold}"));
    }
    // The MDS may be about to be restored from a chunkserver's copy, with the level of that copy.
    if state.devices.is_empty() {
        return Some("no chunkserver has registered".to_owned());
    }
    let describe = |MemberBuild { role, name, build }: &MemberBuild| match build {
        None => Some(format!("{role} {name} has not reported")),
        Some(build) if build.feature_level <= status.level => {
            Some(format!("{role} {name} runs {}", build.version))
        }
        Some(_) => None,
    };
    let mut behind: Vec<String> = status.members.iter().filter_map(describe).collect();
    if behind.len() > NAMED_MAX {
        let more = behind.drain(NAMED_MAX..).count();
        behind.push(format!("and {more} more"));
    }
    (!behind.is_empty()).then(|| behind.join(", "))
}

fn members(view: ClusterView<'_>, mds: &[Member]) -> Vec<MemberBuild> {
    let ClusterView { state, soft_state, now, .. } = view;
    let member = |role: &str, name: &str, build: Option<&Build>| MemberBuild {
        role: role.to_owned(),
        name: name.to_owned(),
        build: build.cloned(),
    };
    let mut all: Vec<_> = mds.iter().map(|m| member("mds", &m.name, m.build.as_ref())).collect();
    for (id, device) in state.devices.iter() {
        let is_replaced = view.is_out(*id) && state.copysets.on_device(*id).next().is_none();
        if !device.superseded && !is_replaced {
            // A server that is down may come back with another version.
            let build = soft_state.device_builds.get(id).filter(|_| view.is_up(*id));
            all.push(member(device.component(), &device.name, build));
        }
    }
    let mut listed = BTreeSet::new();
    for (id, session) in state.volumes.values().flat_map(|volume| &volume.sessions) {
        let build = soft_state.session_builds.get(id);
        let identity = build.map(|build| (&build.version, build.feature_level));
        if soft_state.is_live(*id, now) && listed.insert((&session.node, identity)) {
            all.push(member("client", &session.node, build));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use curve_types::{DeviceId, Epoch, PoolId, SessionId, VolumeId};

    use super::*;
    use crate::state::{Device, Session, Volume};
    use crate::view::{DOWN_AFTER, Heartbeat, SESSION_LEASE, SoftState};

    const DEVICE: DeviceId = DeviceId::from_bytes([1; 16]);
    const SESSION: SessionId = SessionId(1);

    struct Cluster {
        state: State,
        soft_state: SoftState,
        mds: Member,
        now: Duration,
    }

    impl Cluster {
        /// One MDS, one chunkserver and one client, all of this build.
        fn upgraded() -> Self {
            let (mut state, mut soft_state) = (State::default(), SoftState::default());
            state.devices.insert(DEVICE, Device { name: "cs-0".into(), ..Device::default() });
            let mut volume = Volume::empty(
                "data".into(),
                crate::state::VolumeKind::Block { source: None },
                PoolId(1),
                1 << 20,
                0,
            );
            let (epoch, node) = (Epoch(1), "node1".to_owned());
            let session =
                Session { epoch, node, read_only: false, shared: false, background: false };
            volume.sessions.insert(SESSION, session);
            state.volumes.insert(VolumeId::random(), volume);
            soft_state.on_heartbeat(&state, DEVICE, Duration::ZERO, Heartbeat::default());
            soft_state.device_builds.insert(DEVICE, Build::own());
            soft_state.session_builds.insert(SESSION, Build::own());
            let (name, build) = ("mds-0".to_owned(), Some(Build::own()));
            let mds = Member { name, device: DEVICE, up: true, leader: true, build, hold: None };
            Self { state, soft_state, mds, now: Duration::ZERO }
        }

        fn evaluate(&self) -> (Option<u32>, String) {
            let Self { state, soft_state, mds, now } = self;
            let out_after = Duration::from_secs(600);
            let view = ClusterView { state, soft_state, now: *now, now_unix_ms: 0, out_after };
            let mds = std::slice::from_ref(mds);
            (plan_raise(view, mds), status(view, mds).blocked_by)
        }
    }

    #[test]
    fn the_level_rises_only_when_every_member_supports_it_and_nothing_holds_it() {
        assert_eq!(Cluster::upgraded().evaluate(), (Some(1), String::new()));
        type Change = fn(&mut Cluster);
        let cases: [(Change, &str); 8] = [
            (|c| c.mds.hold = Some(0), "held at level 0"),
            (|c| c.mds.build = Some(Build::reported(None)), "mds mds-0 runs 0.1.0"),
            (|c| c.mds.build = None, "mds mds-0 has not reported"),
            (|c| c.state.devices.clear(), "no chunkserver has registered"),
            (|c| c.now = DOWN_AFTER * 2, "chunkserver cs-0 has not reported"),
            (
                |c| drop(c.soft_state.device_builds.insert(DEVICE, Build::reported(None))),
                "chunkserver cs-0 runs 0.1.0",
            ),
            (|c| c.soft_state.session_builds.clear(), "client node1 has not reported"),
            (
                |c| drop(c.soft_state.session_builds.insert(SESSION, Build::reported(None))),
                "client node1 runs 0.1.0",
            ),
        ];
        for (change, blocked_by) in cases {
            let mut cluster = Cluster::upgraded();
            change(&mut cluster);
            assert_eq!(cluster.evaluate(), (None, blocked_by.to_owned()));
        }
    }

    #[test]
    fn an_expired_session_and_a_replaced_device_block_nothing() {
        let mut cluster = Cluster::upgraded();
        cluster.soft_state.session_builds.clear();
        cluster.state.devices.insert(DeviceId::from_bytes([2; 16]), Device::default());
        cluster.now = SESSION_LEASE + Duration::from_secs(600);
        cluster.soft_state.on_heartbeat(&cluster.state, DEVICE, cluster.now, Heartbeat::default());
        assert_eq!(cluster.evaluate().0, Some(1));
    }

    #[test]
    fn a_server_below_the_level_is_refused() {
        let mut state = State::default();
        assert!(admit(&state, "cs-0", &Build::reported(None)).is_ok());
        state.feature_level = 1;
        assert!(admit(&state, "cs-0", &Build::own()).is_ok());
        let refused = admit(&state, "cs-0", &Build::reported(None)).expect_err("too old");
        assert!(refused.message().contains("the cluster is at level 1: upgrade cs-0"));
    }
}
