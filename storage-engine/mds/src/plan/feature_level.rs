//! Decides when the cluster's feature level rises. Pure.
//!
//! The members are every MDS, every device that may hold data, and every client with a live
//! session. The level rises once all of them have reported support for it and no MDS holds it.

use std::collections::BTreeSet;

use curve_api::feature_level::{FLOOR, SUPPORTED};
use curve_api::proto::{Build, FeatureStatus, MemberBuild};
use curve_types::{DeviceId, abbreviate};
use tonic::Status;

use crate::state::{Device, State};
use crate::view::{ClusterView, Member};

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

/// The level to raise a new cluster to, whose first server runs `server`.
pub fn plan_start(state: &State, mds: &[Member], server: &Build) -> Option<u32> {
    let builds = mds.iter().map(|it| it.build.as_ref().map_or(FLOOR, |build| build.feature_level));
    let limits = builds.chain(mds.iter().filter_map(|it| it.hold));
    let level = limits.fold(server.feature_level.min(SUPPORTED), u32::min);
    (state.devices.is_empty() && level > state.feature_level).then_some(level)
}

/// Whether nothing keeps the cluster from rising to `level`.
pub fn may_reach(view: ClusterView<'_>, mds: &[Member], level: u32) -> bool {
    blocker(view.state, &FeatureStatus { level: level - 1, ..status(view, mds) }).is_none()
}

/// Refuses a server or client from before version 0.3.0.
pub fn admit_program(name: &str, build: &Build) -> Result<(), Status> {
    let refusal = |why| Status::failed_precondition(format!("{why}: upgrade Curve there"));
    build.check_floor(name).map_err(refusal)
}

/// Refuses a server that could not apply the cluster's logs.
pub fn admit(state: &State, name: &str, build: &Build) -> Result<(), Status> {
    admit_program(name, build)?;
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
    let behind: Vec<String> = status.members.iter().filter_map(describe).collect();
    (!behind.is_empty()).then(|| abbreviate(&behind, 3))
}

fn member(role: &str, name: &str, build: Option<&Build>) -> MemberBuild {
    MemberBuild { role: role.to_owned(), name: name.to_owned(), build: build.cloned() }
}

fn members(view: ClusterView<'_>, mds: &[Member]) -> Vec<MemberBuild> {
    let mds = mds.iter().map(|m| member("mds", &m.name, m.build.as_ref()));
    let devices = devices(view).map(|(id, device)| {
        // A server that is down may come back with another version.
        let build = view.soft_state.device_builds.get(&id).filter(|_| view.is_up(id));
        member(device.component(), &device.name, build)
    });
    mds.chain(devices).chain(clients(view)).collect()
}

/// The devices that may hold data.
pub fn devices(view: ClusterView<'_>) -> impl Iterator<Item = (DeviceId, &Device)> {
    let all = view.state.devices.iter().map(|(id, device)| (*id, device));
    all.filter(move |(id, device)| {
        let is_replaced = view.is_out(*id) && view.state.copysets.on_device(*id).next().is_none();
        !device.superseded && !is_replaced
    })
}

/// The clients with a live session, once for each node and build.
fn clients(view: ClusterView<'_>) -> Vec<MemberBuild> {
    let ClusterView { state, soft_state, now, .. } = view;
    let mut all = Vec::new();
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
pub mod tests {
    use std::time::Duration;

    use curve_types::{Epoch, PoolId, SessionId, VolumeId};

    use super::*;
    use crate::state::{Session, Volume};
    use crate::testing::released;
    use crate::view::{DOWN_AFTER, Heartbeat, SESSION_LEASE, SoftState};

    pub const DEVICE: DeviceId = DeviceId::from_bytes([1; 16]);
    const SESSION: SessionId = SessionId(1);

    pub struct Cluster {
        pub state: State,
        pub soft_state: SoftState,
        pub mds: Member,
        pub now: Duration,
    }

    impl Cluster {
        /// One MDS, one chunkserver and one client, all of this build.
        pub fn upgraded() -> Self {
            let (mut state, mut soft_state) = (State::default(), SoftState::default());
            state.feature_level = FLOOR;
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
            let mds = Member {
                name,
                device: DEVICE,
                up: true,
                leader: true,
                build,
                hold: None,
                encryption: None,
                growth: None,
            };
            Self { state, soft_state, mds, now: Duration::ZERO }
        }

        pub fn view(&self) -> ClusterView<'_> {
            let Self { state, soft_state, now, .. } = self;
            let out_after = Duration::from_secs(600);
            ClusterView { state, soft_state, now: *now, now_unix_ms: 0, out_after }
        }

        fn evaluate(&self) -> (Option<u32>, String) {
            let (view, mds) = (self.view(), std::slice::from_ref(&self.mds));
            (plan_raise(view, mds), status(view, mds).blocked_by)
        }
    }

    #[test]
    fn the_level_rises_only_when_every_member_supports_it_and_nothing_holds_it() {
        assert_eq!(Cluster::upgraded().evaluate(), (Some(3), String::new()));
        type Change = fn(&mut Cluster);
        let cases: [(Change, &str); 8] = [
            (|c| c.mds.hold = Some(2), "held at level 2"),
            (|c| c.mds.build = Some(released()), "mds mds-0 runs 0.3.0"),
            (|c| c.mds.build = None, "mds mds-0 has not reported"),
            (|c| c.state.devices.clear(), "no chunkserver has registered"),
            (|c| c.now = DOWN_AFTER * 2, "chunkserver cs-0 has not reported"),
            (
                |c| drop(c.soft_state.device_builds.insert(DEVICE, released())),
                "chunkserver cs-0 runs 0.3.0",
            ),
            (|c| c.soft_state.session_builds.clear(), "client node1 has not reported"),
            (
                |c| drop(c.soft_state.session_builds.insert(SESSION, released())),
                "client node1 runs 0.3.0",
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
        assert_eq!(cluster.evaluate().0, Some(3));
    }

    #[test]
    fn a_new_cluster_starts_at_the_newest_level_that_nothing_limits() {
        let Cluster { state: used, mut mds, .. } = Cluster::upgraded();
        let mut new = State::default();
        new.feature_level = FLOOR;
        let start =
            |state, mds: &Member, server| plan_start(state, std::slice::from_ref(mds), &server);
        assert_eq!(start(&new, &mds, Build::own()), Some(SUPPORTED));
        assert_eq!(start(&used, &mds, Build::own()), None);
        assert_eq!(start(&new, &mds, released()), None);
        mds.hold = Some(FLOOR);
        assert_eq!(start(&new, &mds, Build::own()), None);
        (mds.hold, mds.build) = (None, None);
        assert_eq!(start(&new, &mds, Build::own()), None);
    }

    #[test]
    fn a_server_below_the_level_is_refused() {
        let mut state = State::default();
        let refused = admit(&state, "cs-0", &Build::reported(None)).expect_err("too old");
        assert_eq!(refused.message(), "cs-0 runs a version before 0.3.0: upgrade Curve there");
        assert!(admit(&state, "cs-0", &released()).is_ok());
        state.feature_level = 3;
        assert!(admit(&state, "cs-0", &Build::own()).is_ok());
        let refused = admit(&state, "cs-0", &released()).expect_err("too old");
        assert!(refused.message().contains("the cluster is at level 3: upgrade cs-0"));
    }
}
