//! The data that the dashboard shows, and the polling that keeps it current.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_api::proto::{Backlog, ClusterStatus, Health, IoRates};
use curve_client::MdsClient;
use curve_report::claims::{self, Namespace};
use curve_report::inventory::{self, Entry};
use parking_lot::Mutex;

pub const HISTORY: Duration = Duration::from_secs(300);
const STATUS_PERIOD: Duration = Duration::from_secs(2);
/// Outlasts an MDS election.
const STATUS_DEADLINE: Duration = Duration::from_secs(8);
/// Clients report their rates at this interval.
const VOLUMES_PERIOD: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Model {
    /// How to run the CLI against this cluster.
    pub command: String,
    /// The last reply of the MDS, and its time.
    pub status: Option<(Instant, ClusterStatus)>,
    /// Why the latest poll failed.
    pub error: Option<String>,
    pub history: VecDeque<(Instant, IoRates)>,
    pub rebuild: Progress,
    pub moves: Progress,
    /// The busiest first.
    pub volumes: Vec<Entry>,
    /// Used bytes by volume ID.
    pub usage: HashMap<Bytes, u64>,
    pub namespaces: Vec<Namespace>,
}

#[derive(Default)]
pub struct Progress {
    pub left: Backlog,
    /// The most bytes that were left since the backlog was last empty.
    pub peak: u64,
}

impl Progress {
    fn update(&mut self, left: Backlog) {
        *self = Self { left, peak: if left.replicas == 0 { 0 } else { self.peak.max(left.bytes) } };
    }
}

impl Model {
    fn on_status(&mut self, now: Instant, mut status: ClusterStatus) {
        status.devices.sort_by_cached_key(|device| (device.host.clone(), device.name.clone()));
        if status.health() != Health::Unknown {
            self.rebuild.update(status.rebuild.unwrap_or_default());
            self.moves.update(status.moves.unwrap_or_default());
        }
        self.history.push_back((now, status.rates.unwrap_or_default()));
        self.history.retain(|(at, _)| now - *at <= HISTORY);
        (self.status, self.error) = (Some((now, status)), None);
    }
}

/// Where the model's data comes from.
pub struct Source<P> {
    pub mds: MdsClient,
    pub add_pods: P,
}

impl<P: AsyncFn(&mut [Entry])> Source<P> {
    pub async fn load(&self, command: String) -> Mutex<Model> {
        let model = Mutex::new(Model { command, ..Model::default() });
        self.poll_status(&model).await;
        self.poll_volumes(&model).await;
        model
    }

    /// Runs until dropped.
    pub async fn keep_current(&self, model: &Mutex<Model>) {
        async fn every(period: Duration, poll: impl AsyncFn()) {
            loop {
                tokio::time::sleep(period).await;
                poll().await;
            }
        }
        tokio::join!(
            every(STATUS_PERIOD, || self.poll_status(model)),
            every(VOLUMES_PERIOD, || self.poll_volumes(model))
        );
    }

    async fn poll_status(&self, model: &Mutex<Model>) {
        match self.mds.with_deadline(STATUS_DEADLINE).status().await {
            Ok(status) => model.lock().on_status(Instant::now(), status),
            Err(error) => model.lock().error = Some(error.to_string()),
        }
    }

    /// An unreachable MDS is reported by `poll_status`.
    async fn poll_volumes(&self, model: &Mutex<Model>) {
        if model.lock().error.is_some() {
            return;
        }
        let Ok(mut volumes) = inventory::list_by_claim(&self.mds).await else { return };
        volumes.sort_by_key(|entry| (Reverse(entry.iops()), entry.nodes.is_empty()));
        let attached = volumes.partition_point(|entry| !entry.nodes.is_empty());
        (self.add_pods)(&mut volumes[..attached]).await;
        let usage = inventory::usage(&self.mds).await;
        let namespaces =
            claims::by_namespace(&self.mds, |_| true, &usage).await.unwrap_or_default();
        let mut model = model.lock();
        model.namespaces = namespaces;
        model.volumes = volumes;
        model.usage = usage;
    }
}
