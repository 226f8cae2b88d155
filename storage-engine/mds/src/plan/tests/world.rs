//! A simulated cluster: the MDS state, and Raft groups that execute the schedulers' orders.

use super::*;

/// Skipped between two ticks of an idle cluster. Its devices still count as up.
const IDLE_SKIP: Duration = Duration::from_secs(3);

/// The actual state of one copyset's Raft group.
#[derive(Clone, Debug, Default)]
pub struct Group {
    pub voters: Vec<DeviceId>,
    pub learners: BTreeSet<DeviceId>,
    pub config_index: u64,
    /// Incremented whenever the leader changes.
    pub term: u64,
    pub last_leader: Option<DeviceId>,
    /// Target of the last leadership transfer.
    pub chosen: Option<DeviceId>,
    /// Copysets that were split from it.
    pub children: Vec<CopysetId>,
}

/// A cluster that executes every order at once.
pub struct World {
    pub state: State,
    pub soft_state: SoftState,
    pub now: Duration,
    pub alive: BTreeMap<DeviceId, String>,
    /// The replicas on each device.
    pub hosted: BTreeMap<DeviceId, BTreeSet<CopysetId>>,
    /// Replicas that were dropped.
    pub dropped: BTreeSet<(DeviceId, CopysetId)>,
    /// Replicas that take no part in elections.
    pub suspended: BTreeSet<(DeviceId, CopysetId)>,
    pub groups: BTreeMap<CopysetId, Group>,
    /// Bytes of every replica.
    pub replica_bytes: u64,
    /// Commit latencies that differ from the default of 1 ms.
    pub commits: BTreeMap<DeviceId, Duration>,
    pub full_wals: BTreeSet<DeviceId>,
}

pub fn device(n: u8) -> DeviceId {
    DeviceId::from_bytes([n; 16])
}

impl World {
    pub fn new(hosts: &[u8]) -> Self {
        let mut world = Self {
            state: State::default(),
            soft_state: SoftState::begin(Duration::ZERO),
            now: Duration::ZERO,
            alive: BTreeMap::new(),
            hosted: BTreeMap::new(),
            dropped: BTreeSet::new(),
            suspended: BTreeSet::new(),
            groups: BTreeMap::new(),
            replica_bytes: 64 << 20,
            commits: BTreeMap::new(),
            full_wals: BTreeSet::new(),
        };
        world.apply(Kind::FormCluster(log::FormCluster {
            cluster_id: ClusterId::from_bytes([1; 16]).to_wire(),
            name: "demo".to_owned(),
            members: Vec::new(),
        }));
        for (n, host) in hosts.iter().enumerate() {
            world.register(n as u8 + 1, &format!("cs-{n}"), *host);
        }
        world
    }

    pub fn apply(&mut self, kind: Kind) {
        let command = log::Command { kind: Some(kind.clone()), ..Default::default() };
        let answer = self.state.apply(command).kind;
        let refused = matches!(answer, Some(log::answer::Kind::Refused(_)));
        assert!(!refused, "a planner's command is refused: {kind:?}: {answer:?}");
    }

    /// Replaces the MDS with a new one that is restored from `copy`.
    pub fn restore(&mut self, copy: bytes::Bytes) {
        self.state = State::default();
        let (cluster_id, name) = (ClusterId::from_bytes([2; 16]).to_wire(), "new".to_owned());
        let form = log::FormCluster { cluster_id, name, members: Vec::new() };
        self.apply(Kind::FormCluster(form));
        self.apply(Kind::RestoreCluster(copy));
        self.soft_state = SoftState::begin(self.now);
    }

    pub fn register(&mut self, n: u8, name: &str, host: u8) {
        self.register_class(n, name, host, "");
    }

    pub fn register_class(&mut self, n: u8, name: &str, host: u8, class: &str) {
        let info = log::DeviceInfo {
            device_id: device(n).to_wire(),
            name: name.to_owned(),
            host: format!("host-{host}"),
            device_class: class.to_owned(),
            size: 11 << 30,
            capacity: CAPACITY,
            address: "h:1".to_owned(),
            ..Default::default()
        };
        let (blank, cluster_id) = (true, Default::default());
        self.apply(Kind::RegisterDevice(log::RegisterDevice {
            info: Some(info),
            blank,
            cluster_id,
        }));
        self.alive.insert(device(n), name.to_owned());
        self.hosted.entry(device(n)).or_default();
    }

    pub fn view(&self) -> ClusterView<'_> {
        let (state, soft_state, now) = (&self.state, &self.soft_state, self.now);
        ClusterView { state, soft_state, now, now_unix_ms: 0, out_after: OUT_AFTER }
    }

    /// The leader that the group's live members would elect.
    pub fn leader(&self, id: CopysetId) -> Option<DeviceId> {
        let group = self.groups.get(&id)?;
        let ready = |voter: &&DeviceId| {
            self.alive.contains_key(voter)
                && self.hosted[*voter].contains(&id)
                && !self.suspended.contains(&(**voter, id))
        };
        let alive: Vec<_> = group.voters.iter().filter(ready).collect();
        let chosen = group.chosen.filter(|chosen| alive.contains(&chosen));
        (alive.len() > group.voters.len() / 2).then(|| chosen.unwrap_or(*alive[0]))
    }

    pub fn heartbeat(&mut self, id: DeviceId) {
        self.report(id);
        let response = heartbeat_response(self.view(), id, 0, TERM);
        self.obey(id, response);
    }

    /// Sends a heartbeat whose response is lost.
    pub fn report(&mut self, id: DeviceId) {
        let mut replicas = BTreeMap::new();
        let hosted = self.hosted[&id].clone();
        for copyset in &hosted {
            let leads = self.leader(*copyset) == Some(id);
            if leads
                && let Some(group) = self.groups.get_mut(copyset)
                && group.last_leader != Some(id)
            {
                (group.last_leader, group.term) = (Some(id), group.term + 1);
            }
            let group = self.groups.get(copyset);
            let term = group.map_or(0, |group| group.term);
            let votes = group.filter(|group| group.voters.contains(&id));
            let log_end = votes.map(|group| {
                let config_index = group.config_index;
                LogEnd { term, config_index, ..LogEnd::default() }
            });
            let has_other_voters = votes.is_some_and(|group| group.voters.len() > 1);
            let leader_id = votes.and_then(|_| self.leader(*copyset));
            let children = votes.map(|group| group.children.clone()).unwrap_or_default();
            let mut report = Report {
                term,
                leader_id,
                log_end,
                has_other_voters,
                children,
                ..Report::default()
            };
            if leads {
                let group = &self.groups[copyset];
                let members = group.voters.iter().chain(&group.learners);
                let caught_up = members.filter(|m| self.alive.contains_key(m)).copied();
                report = Report {
                    leader: true,
                    voters: group.voters.clone(),
                    learners: group.learners.clone(),
                    caught_up: caught_up.collect(),
                    config_index: group.config_index,
                    ..report
                };
            }
            replicas.insert(*copyset, report);
        }
        let used = self.hosted[&id].len() as u64 * self.replica_bytes;
        let commit = self.commits.get(&id).copied().unwrap_or(Duration::from_millis(1));
        let heard = Heartbeat {
            capacity: CAPACITY,
            used,
            commit: Some(commit),
            is_wal_full: self.full_wals.contains(&id),
            replicas,
            ..Heartbeat::default()
        };
        self.soft_state.on_heartbeat(&self.state, id, self.now, heard);
    }

    pub fn drops(&self, id: DeviceId) -> Vec<u32> {
        heartbeat_response(self.view(), id, 0, TERM).drop
    }

    /// A healthy copyset, its leader, another voter, and a device without a replica of it.
    pub fn any_copyset(&self) -> (CopysetId, DeviceId, DeviceId, DeviceId) {
        let (id, group) = self.groups.iter().next().expect("a group");
        let leader = self.leader(*id).expect("a leader");
        let voter = group.voters.iter().find(|voter| **voter != leader).expect("another");
        let spare = self.alive.keys().find(|device| !group.voters.contains(device));
        (*id, leader, *voter, *spare.expect("a device more than replicas"))
    }

    pub fn obey(&mut self, id: DeviceId, response: proto::HeartbeatResponse) {
        for host in response.host {
            let copyset = CopysetId(host.copyset);
            self.suspended.remove(&(id, copyset));
            let forgot = self.dropped.contains(&(id, copyset));
            assert!(!(forgot && host.first_members), "a replica that forgot its log may vote");
            self.hosted.get_mut(&id).expect("known").insert(copyset);
            if !host.initialize.is_empty() {
                let voters = ids_from_wire(&host.initialize).expect("ids");
                let formed = || Group { voters, config_index: 1, ..Group::default() };
                self.groups.entry(copyset).or_insert_with(formed);
            }
        }
        for copyset in response.drop {
            let copyset = CopysetId(copyset);
            let known = self.state.copysets.contains_key(&copyset);
            let member = self.groups.get(&copyset).is_some_and(|group| group.voters.contains(&id));
            assert!(!(known && member), "a voter is told to drop its replica");
            self.hosted.get_mut(&id).expect("known").remove(&copyset);
            self.dropped.insert((id, copyset));
        }
        for order in response.recover {
            let group = self.groups.get_mut(&CopysetId(order.copyset)).expect("a group");
            assert_eq!(order.mds_term, TERM);
            if group.config_index == order.expected_config_index {
                let config_index = group.config_index + 2;
                let children = std::mem::take(&mut group.children);
                *group = Group { voters: vec![id], config_index, children, ..Group::default() };
            }
        }
        for change in response.changes {
            self.change(id, change);
        }
        for transfer in response.transfers {
            let to = DeviceId::from_wire(&transfer.to).expect("id");
            let group = self.groups.get_mut(&CopysetId(transfer.copyset)).expect("led");
            assert!(group.voters.contains(&to));
            group.chosen = Some(to);
        }
    }

    pub fn change(&mut self, leader: DeviceId, change: proto::ChangeMembership) {
        let id = CopysetId(change.copyset);
        assert_eq!(change.mds_term, TERM);
        assert_eq!(self.leader(id), Some(leader), "orders go to leaders");
        let stays = change.voters.is_empty() || change.voters.contains(&leader.to_wire());
        let is_local = self.state.is_local(&self.state.copysets[&id]);
        assert!(stays || is_local, "no leader is told to take itself out");
        let wanted: Vec<DeviceId> = ids_from_wire(&change.voters).expect("ids");
        let add: Vec<DeviceId> = ids_from_wire(&change.add_learners).expect("ids");
        let group = self.groups.get_mut(&id).expect("led");
        assert_eq!(change.expected_config_index, group.config_index);
        group.config_index += 1;
        if wanted.is_empty() {
            group.learners.extend(add);
            return;
        }
        let new: Vec<_> = wanted.iter().filter(|v| !group.voters.contains(v)).collect();
        if self.state.copysets[&id].recovering.is_none() {
            assert_eq!(wanted.len(), group.voters.len(), "the number of voters never changes");
            assert!(new.len() <= 1, "one replica at a time");
        } else {
            assert!([1, 3].contains(&wanted.len()), "it never needs one of two");
        }
        for voter in new {
            assert!(group.learners.contains(voter), "a voter was a learner before");
            assert!(self.alive.contains_key(voter), "a voter had caught up");
        }
        group.voters = wanted;
        group.learners = add.into_iter().collect();
    }

    /// Restarts a chunkserver on another host.
    pub fn move_to(&mut self, n: u8, host: u8) {
        let found = &self.state.devices[&device(n)];
        let info = log::DeviceInfo {
            device_id: device(n).to_wire(),
            name: found.name.clone(),
            host: format!("host-{host}"),
            address: found.address.clone(),
            capacity: found.capacity,
            ..Default::default()
        };
        self.apply(Kind::ObserveDevice(info));
    }

    /// Advances one second: live devices report, and the schedulers run.
    pub fn tick(&mut self) -> usize {
        let planned = self.pass();
        self.check();
        planned
    }

    pub fn pass(&mut self) -> usize {
        self.now += Duration::from_secs(1);
        for id in self.alive.keys().copied().collect::<Vec<_>>() {
            self.heartbeat(id);
        }
        let due = plan(self.view());
        let count = due.commands.len();
        for command in due.commands {
            self.apply(command);
        }
        for copyset in due.splits {
            self.split(copyset);
        }
        count
    }

    /// Executes a split in both the copyset and the MDS.
    pub fn split(&mut self, id: CopysetId) {
        if self.leader(id).is_none() {
            return;
        }
        let child = self.state.copysets[&id].splitting.expect("begun");
        let finish = Kind::FinishSplit(log::FinishSplit { copyset: id.0, child: child.0 });
        if self.groups[&id].children.contains(&child) {
            return self.apply(finish);
        }
        let group = Group { chosen: None, children: Vec::new(), ..self.groups[&id].clone() };
        self.groups.get_mut(&id).expect("known").children.push(child);
        for (device, hosted) in &mut self.hosted {
            if self.alive.contains_key(device) && hosted.contains(&id) {
                assert!(hosted.insert(child), "a split drops the chunks of an existing replica");
            }
        }
        self.groups.insert(child, group);
        // A device that reports the new copyset before the MDS records it must keep it.
        for device in self.alive.keys().copied().collect::<Vec<_>>() {
            self.report(device);
            // In this model only voters report a log, and a repeated split drops blank replicas.
            let is_blank = self.state.copysets.contains_key(&child)
                && !self.groups[&child].voters.contains(&device);
            assert!(is_blank || !self.drops(device).contains(&child.0));
        }
        self.apply(finish);
    }

    pub fn check(&self) {
        for (id, copyset) in self.state.copysets.iter() {
            let pool = &self.state.pools[&copyset.pool];
            let healthy = copyset.voters.len() == pool.replicas as usize;
            assert!(healthy || copyset.recovering.is_some());
            let known = copyset.voters.iter().filter_map(|v| self.state.devices.get(v));
            let hosts: Vec<_> = known.map(|d| d.domain(FailureDomain::Host)).collect();
            let distinct: BTreeSet<_> = hosts.iter().collect();
            assert_eq!(distinct.len(), hosts.len(), "copyset {id} has two replicas on one host");
        }
        let mut incoming: BTreeMap<DeviceId, usize> = BTreeMap::new();
        for joining in self.state.copysets.values().filter_map(|copyset| copyset.joining) {
            *incoming.entry(joining.add).or_default() += 1;
        }
        assert!(incoming.values().all(|count| *count <= 2), "a device receives too much at once");
    }

    pub fn host_of(&self, id: DeviceId) -> u8 {
        let host = self.state.devices[&id].host.strip_prefix("host-");
        host.and_then(|n| n.parse().ok()).expect("as register named it")
    }

    pub fn conditions(&self) -> Vec<Condition> {
        let all = self.state.copysets.iter();
        all.map(|(id, copyset)| self.view().condition(*id, copyset)).collect()
    }

    pub fn set_admin_state(&mut self, names: &[&str], admin_state: AdminState) {
        let chunkservers = names.iter().map(ToString::to_string).collect();
        self.apply(Kind::SetAdminState(log::SetAdminState {
            chunkservers,
            admin_state: admin_state.code(),
        }));
    }

    pub fn replicas_on(&self, n: u8) -> usize {
        self.state.copysets.on_device(device(n)).count()
    }

    pub fn messages(&self) -> Vec<String> {
        crate::status::health::cluster_status(self.view(), &[]).messages
    }

    /// How many copysets the device leads.
    pub fn led(&self, id: DeviceId) -> usize {
        self.groups.keys().filter(|copyset| self.leader(**copyset) == Some(id)).count()
    }

    /// Ticks for this long. An idle cluster ticks less often, except in the last seconds.
    pub fn settle(&mut self, seconds: usize) {
        let end = self.now + Duration::from_secs(seconds as u64);
        while self.now < end {
            let is_idle = self.tick() == 0 && self.state.copysets.values().all(Copyset::is_stable);
            if is_idle && self.now + 4 * IDLE_SKIP < end {
                self.now += IDLE_SKIP;
            }
        }
    }
}
