//! Metrics of the operator.

mod resources;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_wire::telemetry::{Registry, on_scrape};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

pub use self::resources::Resources;

/// A controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Controller {
    Cluster,
    Pool,
    FileSystem,
    IscsiTarget,
    BackupSchedule,
    SnapshotSchedule,
    Restore,
    NamespaceRestore,
    Standby,
    Tenant,
    Warmup,
    Import,
    Export,
    Agents,
    NodeLoss,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    controller: Controller,
}

/// Counters of all controllers of this process.
#[derive(Clone)]
pub struct Metrics {
    reconciles: Family<Labels, Counter>,
    failures: Family<Labels, Counter>,
    seconds: Family<Labels, Histogram>,
    leading: Gauge,
    /// Set once this replica is the leader.
    resources: Arc<OnceLock<Resources>>,
}

impl Metrics {
    /// Registers everything in a new registry.
    pub fn register() -> (Self, Registry) {
        let metrics = Self {
            reconciles: Family::default(),
            failures: Family::default(),
            seconds: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.01, 4.0, 8))
            }),
            leading: Gauge::default(),
            resources: Arc::default(),
        };
        let (mut all, resources) = (Registry::default(), metrics.resources.clone());
        on_scrape(&mut all, move |out| resources.get().map_or(Ok(()), |known| known.write(out)));
        let registry = all.sub_registry_with_prefix("curve_operator");
        registry.register("reconciles", "Reconciliations run", metrics.reconciles.clone());
        registry.register("failures", "Reconciliations that failed", metrics.failures.clone());
        let help = "Duration of reconciliations";
        registry.register("reconcile_seconds", help, metrics.seconds.clone());
        registry.register("leading", "1 if this replica is the leader", metrics.leading.clone());
        (metrics, all)
    }

    /// Counts one reconciliation.
    pub fn observe(&self, controller: Controller, took: Duration, failed: bool) {
        let labels = Labels { controller };
        self.reconciles.get_or_create(&labels).inc();
        self.seconds.get_or_create(&labels).observe(took.as_secs_f64());
        if failed {
            self.failures.get_or_create(&labels).inc();
        }
    }

    pub fn report(&self, resources: Resources) {
        let _ = self.resources.set(resources);
    }

    /// A replica leads until it exits.
    pub fn set_leading(&self) {
        self.leading.set(1);
    }
}
