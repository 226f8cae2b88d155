//! Several partitions in memory, and mounts that relay messages between them one at a time.

use std::collections::{BTreeSet, VecDeque};

use curve_api::proto::{
    FileRecord, Inos, IntentRecords, MakeFile, Mutation, MutationReply, mutation::Kind,
};
use curve_metaserver::{Errno, Key, ORPHAN_TIMEOUT_NS, orphans, quota_share, unfinished};
use curve_types::Ino;

use crate::tree::memory::{Memory, done, making};

pub const PARTITIONS: u16 = 3;

#[derive(Clone)]
pub struct Cluster(pub Vec<Memory>);

/// A mutation in progress.
pub struct Task {
    session: u64,
    coordinator: u16,
    change: Mutation,
    participants: BTreeSet<u16>,
    /// The next messages and their partitions; `None` for the mutation itself.
    next: VecDeque<(u16, Option<Kind>)>,
}

fn of(partition: u16, intent: u64, records: &[FileRecord]) -> IntentRecords {
    let own = records.iter().filter(|record| Ino(record.ino).partition() == partition);
    IntentRecords { intent, records: own.cloned().collect() }
}

impl Task {
    pub fn new(session: u64, at: Ino, kind: Kind) -> Self {
        let change = Mutation { partitions: PARTITIONS.into(), ..kind.into() };
        let (coordinator, participants) = (at.partition(), BTreeSet::new());
        Self { session, coordinator, change, participants, next: [(coordinator, None)].into() }
    }

    /// Resolves an intent that was found in partition `found_in`.
    pub fn resolving(intent: u64, found_in: u16) -> Self {
        let mut task = Self::new(9, Ino(intent), Kind::ResolveIntent(intent));
        (task.change.intent, task.participants) = (intent, [found_in].into());
        task
    }

    pub fn is_over(&self) -> bool {
        self.next.is_empty()
    }

    /// Sends one message. Returns the reply if that committed or rejected the mutation.
    pub fn step(&mut self, cluster: &mut Cluster) -> Option<MutationReply> {
        let (partition, kind) = self.next.pop_front()?;
        let memory = &mut cluster.0[usize::from(partition)];
        memory.session = self.session;
        let mut reply = memory.execute(kind.clone().map_or(self.change.clone(), Into::into));
        match kind {
            _ if reply.delegated != 0 || reply.locked_by != 0 => self.end(&[]),
            Some(kind) => {
                assert_eq!(reply.errno, 0, "{kind:?}");
                self.participants.insert(partition);
                self.change.remote_records.extend(reply.records);
            }
            None if reply.intent == 0 => {
                self.end(&reply.records);
                return Some(reply);
            }
            None => {
                self.change.intent = reply.intent;
                reply.needs.retain(|need| {
                    self.change.remote_records.iter().all(|has| has.key != need.key)
                });
                assert!(!reply.needs.is_empty());
                let needs =
                    (0..PARTITIONS).map(|other| (other, of(other, reply.intent, &reply.needs)));
                let needs = needs.filter(|(_, needs)| !needs.records.is_empty());
                self.next =
                    needs.map(|(other, needs)| (other, Some(Kind::LockRecords(needs)))).collect();
                self.next.push_back((self.coordinator, None));
            }
        }
        None
    }

    fn end(&mut self, decided: &[FileRecord]) {
        let intent = self.change.intent;
        self.participants.extend(decided.iter().map(|record| Ino(record.ino).partition()));
        let release = |participant: &u16| {
            (*participant, Some(Kind::ReleaseRecords(of(*participant, intent, decided))))
        };
        self.next = self.participants.iter().map(release).collect();
        self.next
            .extend((intent != 0).then_some((self.coordinator, Some(Kind::ForgetIntent(intent)))));
    }

    pub fn finish(&mut self, cluster: &mut Cluster) -> Option<MutationReply> {
        let mut reply = None;
        while !self.is_over() {
            reply = self.step(cluster).or(reply);
        }
        reply
    }
}

/// A mkdir that may be placed in `partition`.
pub fn placing(parent: Ino, name: &str, partition: u16) -> Kind {
    let Kind::Make(request) = making(parent, name, libc::S_IFDIR) else { unreachable!("it makes") };
    Kind::Make(MakeFile { partition: Some(partition.into()), ..request })
}

impl Cluster {
    pub fn new() -> Self {
        Self([Memory::new()].into_iter().chain((1..PARTITIONS).map(Memory::empty)).collect())
    }

    pub fn at(&self, ino: Ino) -> &Memory {
        &self.0[usize::from(ino.partition())]
    }

    pub fn change_as(&mut self, session: u64, at: Ino, kind: Kind) -> Result<MutationReply, Errno> {
        done(Task::new(session, at, kind).finish(self).expect("no lock conflict"))
    }

    pub fn change(&mut self, at: Ino, kind: Kind) -> MutationReply {
        self.change_as(1, at, kind).expect("it is right")
    }

    pub fn make(&mut self, at: Ino, kind: Kind) -> Ino {
        Ino(self.change(at, kind).changed[0].ino)
    }

    /// The unfinished intents, each with the partition that reports it.
    pub fn unfinished(&self) -> Vec<(u64, u16)> {
        let found = self.0.iter().map(|memory| unfinished(memory, i64::MAX).expect("read"));
        found
            .zip(0..)
            .flat_map(|(all, at)| all.into_iter().map(move |intent| (intent, at)))
            .collect()
    }

    pub fn resolve_all(&mut self) {
        for (intent, found_in) in self.unfinished() {
            Task::resolving(intent, found_in).finish(self);
        }
        assert_eq!(self.count(|key| matches!(key, Key::Intent(..) | Key::RecordLocks(_))), 0);
    }

    pub fn pass(&mut self, time_ns: i64) {
        self.0.iter_mut().for_each(|memory| memory.now_ns += time_ns);
    }

    pub fn delete_orphans(&mut self) {
        while self.count(|key| matches!(key, Key::Orphan(..))) > 0 {
            self.pass(ORPHAN_TIMEOUT_NS);
            for at in (0..PARTITIONS).map(|partition| Ino::new(partition, 0)) {
                let found = orphans(self.at(at), at.partition(), 0, 0);
                let inos = found.map(|file| file.expect("read").ino).collect();
                self.change(at, Kind::DeleteOrphans(Inos { inos }));
            }
        }
    }

    pub fn count(&self, is_wanted: fn(&&Key) -> bool) -> usize {
        self.0.iter().flat_map(|memory| memory.records.keys()).filter(is_wanted).count()
    }

    /// Bytes and inodes that count towards a directory's quota.
    pub fn used(&self, directory: Ino) -> (i64, i64) {
        let shares =
            self.0.iter().filter_map(|memory| quota_share(memory, directory).expect("read"));
        shares.fold((0, 0), |sum, share| (sum.0 + share.bytes, sum.1 + share.inodes))
    }

    /// Verifies all counts and returns all paths.
    pub fn paths(&self) -> Vec<(String, (u32, u64))> {
        let (mut all, mut found) = (Memory::empty(0), Default::default());
        all.records = self.0.iter().flat_map(|memory| memory.records.clone()).collect();
        all.walk(Ino::ROOT, "", &mut found);
        found.into_iter().collect()
    }
}
