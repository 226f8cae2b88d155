//! The log storage and state machine without a cluster, mostly through openraft's own suite.

use std::sync::Arc;

use bytes::Bytes;
use curve_store::{FormatOptions, LogPosition, SimDisk, Store, StoreOptions, format};
use curve_testbed::script;
use curve_types::{ClusterId, CopysetId, DeviceId};
use openraft::StorageError;
use openraft::storage::RaftStateMachine;
use openraft::testing::log::{StoreBuilder, Suite};

use super::key_value::KeyValue;
use crate::StateMachine;
use crate::replication::log::LogStore;
use crate::state_machine::children::Children;
use crate::state_machine::install_gate::InstallGate;
use crate::state_machine::replica::{Machine, Replica, SnapshotData};
use crate::telemetry::metrics::Metrics;
use crate::types::history::History;
use crate::types::{SnapshotMeta, Types, log_id};

fn open() -> (Store, LogStore, Machine, Arc<Replica>) {
    let disk = Arc::new(SimDisk::new(64 << 20));
    let options = FormatOptions {
        cluster: ClusterId::random(),
        device: DeviceId::random(),
        name: "suite".to_owned(),
        size: 64 << 20,
    };
    format(&*disk, &options).expect("format");
    let (store, _) = Store::open(disk, StoreOptions::default()).expect("open");
    let group = store.create_group(CopysetId(1), Box::new(|_| {})).expect("create");
    let machine = || Ok(Box::new(KeyValue::default()) as Box<dyn StateMachine>);
    let replica =
        Replica::new(group.clone(), None, Bytes::new(), Children::default(), |_, _| machine())
            .expect("replica");
    let gate = InstallGate::new();
    let commit =
        crate::replication::group_commit::GroupCommit::new(store.clone(), Default::default());
    let log = LogStore::new(store.clone(), group, commit, gate.clone(), Arc::default(), true);
    let machine = Machine::new(store.clone(), replica.clone(), gate, Metrics::new());
    (store, log, machine, replica)
}

struct Builder;

impl StoreBuilder<Types, LogStore, Machine, Store> for Builder {
    async fn build(&self) -> Result<(Store, LogStore, Machine), StorageError<Types>> {
        let (store, log, machine, _) = open();
        Ok((store, log, machine))
    }
}

#[test]
fn the_storage_keeps_openrafts_contract() {
    script::run(async || {
        if let Err(error) = Suite::test_all(Builder).await {
            panic!("{error}");
        }
    });
}

#[test]
fn a_stopped_replica_refuses_a_queued_snapshot() {
    script::run(async || {
        let (_store, _log, mut machine, replica) = open();
        let last = LogPosition { term: 1, node: DeviceId::random(), index: 9 };
        let meta = SnapshotMeta { last_log_id: Some(log_id(last)), ..SnapshotMeta::default() };
        let install = replica.begin_install().expect("install").install;
        replica.stop();
        let snapshot =
            SnapshotData::Received { state: Bytes::new(), history: History::default(), install };
        let error = machine.install_snapshot(&meta, snapshot).await.expect_err("refused");
        assert_eq!(error.to_string(), "the replica has stopped");
        assert_eq!(replica.applied(), None);
    });
}
