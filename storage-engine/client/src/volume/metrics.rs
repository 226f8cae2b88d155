//! Prometheus metrics of open volumes, and the IO rates reported to the MDS.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::proto::{IoRates, VolumeClaim};
use curve_types::VolumeId;
use curve_wire::telemetry::{Exposition, Labels, Registry, on_scrape};
use hdrhistogram::Histogram as Percentiles;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use super::qos::ThrottleMetrics;

/// Metrics of all volumes that one process has open. Register once, pass to each `Volume::open`.
#[derive(Clone, Debug, Default)]
pub struct VolumeMetrics(Arc<Mutex<BTreeMap<String, Weak<OneVolume>>>>);

/// Seconds, from a cached read to an IO that waited for an election.
const LATENCY_BOUNDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0, 5.0, 30.0,
];

impl VolumeMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let all = Self::default();
        let own = all.clone();
        on_scrape(registry, move |out| own.write(out));
        all
    }

    /// `path` is that of a file system's directory, and otherwise empty.
    pub(super) fn of(&self, volume: VolumeId, path: &str) -> Arc<OneVolume> {
        let (mut all, new) = (self.0.lock(), Arc::default());
        all.retain(|_, open| open.strong_count() > 0);
        all.insert(format!("{volume}{path}"), Arc::downgrade(&new));
        new
    }

    fn write(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let open = Vec::from_iter(self.0.lock().iter().filter_map(|(id, it)| {
            let volume = it.upgrade()?;
            let VolumeClaim { namespace, name, .. } = volume.claim.lock().clone();
            Some((vec![("volume", id.clone()), ("namespace", namespace), ("claim", name)], volume))
        }));
        let volumes = || open.iter().cloned();
        let ops = || open.iter().flat_map(|(labels, volume)| volume.operations(labels));
        out.family(
            "curve_volume_operations",
            "Operations completed.",
            ops().map(|(labels, it)| (labels, it.operations.clone())),
        )?;
        out.family(
            "curve_volume_errors",
            "Operations that failed.",
            ops().map(|(labels, it)| (labels, it.errors.clone())),
        )?;
        out.family(
            "curve_volume_transferred_bytes",
            "Bytes read, written, zeroed or discarded.",
            ops().map(|(labels, it)| (labels, it.bytes.clone())),
        )?;
        out.family(
            "curve_volume_latency_seconds",
            "Operation latency.",
            ops().map(|(labels, it)| (labels, it.latency.clone())),
        )?;
        out.family(
            "curve_volume_follower_read_bytes",
            "Bytes read from a follower that is nearer than the leader.",
            volumes().map(|(labels, it)| (labels, it.follower_read_bytes.clone())),
        )?;
        out.family(
            "curve_volume_retries",
            "Request retries.",
            volumes().map(|(labels, it)| (labels, it.retries.clone())),
        )?;
        out.family(
            "curve_volume_in_flight_bytes",
            "Bytes of in-flight operations.",
            volumes().map(|(labels, it)| (labels, it.in_flight_bytes.clone())),
        )?;
        out.family(
            "curve_volume_writes_waiting_for_space",
            "Writes that wait because the pool is full.",
            volumes().map(|(labels, it)| (labels, it.waiting_for_space.clone())),
        )?;
        out.family(
            "curve_volume_fenced",
            "1 once the attachment is fenced.",
            volumes().map(|(labels, it)| (labels, it.fenced.clone())),
        )?;
        out.family(
            "curve_volume_throttled_operations",
            "Operations delayed by the volume's rate limits.",
            volumes().map(|(labels, it)| (labels, it.throttled.operations.clone())),
        )?;
        out.family(
            "curve_volume_throttled_seconds",
            "Time that operations waited for the volume's rate limits.",
            volumes().map(|(labels, it)| (labels, it.throttled.seconds.clone())),
        )
    }
}

pub(super) struct OpMetrics {
    operations: Counter,
    errors: Counter,
    bytes: Counter,
    latency: Histogram,
    recent: Mutex<Recent>,
}

/// Statistics since the last `take_rates`.
struct Recent {
    since: Instant,
    bytes: u64,
    /// Latency of each operation, in microseconds.
    took: Percentiles<u32>,
}

/// Rates over a shorter interval are too noisy.
const RATE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Longer latencies are clamped to this.
const LATENCY_US_MAX: u64 = 60_000_000;

impl Recent {
    fn begin() -> Self {
        let took = Percentiles::new_with_max(LATENCY_US_MAX, 2).expect("valid histogram bounds");
        Self { since: Instant::now(), bytes: 0, took }
    }

    /// Converts `count` to a per-second rate.
    fn rate(&self, count: u64) -> u64 {
        (count as f64 / self.since.elapsed().as_secs_f64()).round() as u64
    }
}

impl Default for OpMetrics {
    fn default() -> Self {
        let (operations, errors, bytes) = Default::default();
        Self {
            operations,
            errors,
            bytes,
            latency: Histogram::new(LATENCY_BOUNDS),
            recent: Mutex::new(Recent::begin()),
        }
    }
}

impl OpMetrics {
    pub fn errors(&self) -> u64 {
        self.errors.get()
    }

    pub fn record(&self, ok: bool, bytes: u64, took: Duration) {
        self.operations.inc();
        match ok {
            true => self.bytes.inc_by(bytes),
            false => self.errors.inc(),
        };
        self.latency.observe(took.as_secs_f64());
        let mut recent = self.recent.lock();
        recent.bytes += if ok { bytes } else { 0 };
        recent.took.saturating_record(took.as_micros() as u64);
    }
}

/// The time series of one volume; removed on drop.
#[derive(Default)]
pub(super) struct OneVolume {
    pub read: OpMetrics,
    pub write: OpMetrics,
    pub discard: OpMetrics,
    pub write_zeroes: OpMetrics,
    pub retries: Counter,
    pub follower_read_bytes: Counter,
    pub in_flight_bytes: Gauge,
    pub waiting_for_space: Gauge,
    pub fenced: Gauge,
    pub throttled: ThrottleMetrics,
    claim: Mutex<VolumeClaim>,
}

impl OneVolume {
    /// Keeps the previous claim if the MDS knows none, as after its restart.
    pub fn set_claim(&self, claim: Option<&VolumeClaim>) {
        if let Some(claim) = claim {
            self.claim.lock().clone_from(claim);
        }
    }

    fn operations(&self, labels: &Labels) -> [(Labels, &OpMetrics); 4] {
        [
            ("read", &self.read),
            ("write", &self.write),
            ("discard", &self.discard),
            ("write_zeroes", &self.write_zeroes),
        ]
        .map(|(op, metrics)| {
            ([&labels[..1], &[("op", op.to_owned())], &labels[1..]].concat(), metrics)
        })
    }

    /// Returns and resets the rates since the last call; `None` if that was too recent.
    pub fn take_rates(&self) -> Option<IoRates> {
        let [mut read, mut write, mut discard, mut zero] =
            [&self.read, &self.write, &self.discard, &self.write_zeroes].map(|op| op.recent.lock());
        if write.since.elapsed() < RATE_INTERVAL_MIN {
            return None;
        }
        let rates = IoRates {
            reads: read.rate(read.took.len()),
            read_bytes: read.rate(read.bytes),
            // Discards and write-zeroes count as writes, as in the rate limits.
            writes: write.rate(write.took.len() + discard.took.len() + zero.took.len()),
            written_bytes: write.rate(write.bytes),
            write_us_p99: write.took.value_at_quantile(0.99),
            read_us_p99: read.took.value_at_quantile(0.99),
            ..IoRates::default()
        };
        for recent in [&mut read, &mut write, &mut discard, &mut zero] {
            recent.took.reset();
            (recent.since, recent.bytes) = (Instant::now(), 0);
        }
        Some(rates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rates_cover_the_interval_since_the_last_report() {
        let volume = VolumeMetrics::default().of(VolumeId::default(), "");
        for ms in 1..=100 {
            volume.write.record(true, 4096, Duration::from_millis(ms));
        }
        volume.write.record(false, 4096, Duration::from_secs(3600));
        volume.read.record(true, 512, Duration::from_millis(1));
        assert_eq!(volume.take_rates(), None, "no time has passed");
        tokio::time::advance(Duration::from_secs(10)).await;
        let rates = volume.take_rates().expect("ten seconds have");
        assert_eq!((rates.reads, rates.read_bytes), (0, 51));
        assert_eq!((rates.writes, rates.written_bytes), (10, 40960));
        assert!((99_000..102_000).contains(&rates.write_us_p99), "{rates:?}");
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(volume.take_rates(), Some(IoRates::default()));
    }
}
