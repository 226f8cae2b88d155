//! Prometheus metrics of open volumes, and the IO rates reported to the MDS.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use curve_wire::proto::IoRates;
use hdrhistogram::Histogram as Percentiles;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use curve_types::VolumeId;
use tokio::time::Instant;

use super::qos::ThrottleMetrics;

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct OpLabels {
    volume: String,
    op: &'static str,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct VolumeLabels {
    volume: String,
}

/// Metrics of all volumes that one process has open. Register once, pass to each `Volume::open`.
#[derive(Clone)]
pub struct VolumeMetrics {
    operations: Family<OpLabels, Counter>,
    errors: Family<OpLabels, Counter>,
    bytes: Family<OpLabels, Counter>,
    latency: Family<OpLabels, Histogram, fn() -> Histogram>,
    retries: Family<VolumeLabels, Counter>,
    in_flight_bytes: Family<VolumeLabels, Gauge>,
    fenced: Family<VolumeLabels, Gauge>,
    throttled: Family<VolumeLabels, Counter>,
    throttled_seconds: Family<VolumeLabels, Counter<f64, AtomicU64>>,
}

impl std::fmt::Debug for VolumeMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("VolumeMetrics(…)")
    }
}

/// Seconds, from a cached read to an IO that waited for an election.
const LATENCY_BOUNDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0, 5.0, 30.0,
];

fn latency_histogram() -> Histogram {
    Histogram::new(LATENCY_BOUNDS)
}

impl Default for VolumeMetrics {
    /// Metrics that are not registered anywhere.
    fn default() -> Self {
        Self {
            operations: Family::default(),
            errors: Family::default(),
            bytes: Family::default(),
            latency: Family::new_with_constructor(latency_histogram),
            retries: Family::default(),
            in_flight_bytes: Family::default(),
            fenced: Family::default(),
            throttled: Family::default(),
            throttled_seconds: Family::default(),
        }
    }
}

impl VolumeMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let Self {
            operations,
            errors,
            bytes,
            latency,
            retries,
            in_flight_bytes,
            fenced,
            throttled,
            throttled_seconds,
        } = &metrics;
        registry.register(
            "curve_volume_operations",
            "Block operations completed",
            operations.clone(),
        );
        registry.register("curve_volume_errors", "Block operations that failed", errors.clone());
        registry.register_with_unit(
            "curve_volume_transferred",
            "Bytes read, written, zeroed or discarded",
            Unit::Bytes,
            bytes.clone(),
        );
        registry.register_with_unit(
            "curve_volume_latency",
            "Block operation latency",
            Unit::Seconds,
            latency.clone(),
        );
        registry.register("curve_volume_retries", "Request retries", retries.clone());
        registry.register_with_unit(
            "curve_volume_in_flight",
            "Bytes of in-flight operations",
            Unit::Bytes,
            in_flight_bytes.clone(),
        );
        registry.register("curve_volume_fenced", "1 once the attachment is fenced", fenced.clone());
        registry.register(
            "curve_volume_throttled_operations",
            "Block operations delayed by the volume's rate limits",
            throttled.clone(),
        );
        registry.register_with_unit(
            "curve_volume_throttled",
            "Time that block operations waited for the volume's rate limits",
            Unit::Seconds,
            throttled_seconds.clone(),
        );
        metrics
    }

    pub(super) fn of(&self, volume: VolumeId) -> OneVolume {
        let name = volume.to_string();
        let op = |op| {
            let labels = OpLabels { volume: name.clone(), op };
            OpMetrics {
                operations: self.operations.get_or_create_owned(&labels),
                errors: self.errors.get_or_create_owned(&labels),
                bytes: self.bytes.get_or_create_owned(&labels),
                latency: self.latency.get_or_create_owned(&labels),
                recent: Mutex::new(Recent::begin()),
            }
        };
        let labels = VolumeLabels { volume: name.clone() };
        OneVolume {
            read: op("read"),
            write: op("write"),
            discard: op("discard"),
            write_zeroes: op("write_zeroes"),
            retries: self.retries.get_or_create_owned(&labels),
            in_flight_bytes: self.in_flight_bytes.get_or_create_owned(&labels),
            fenced: self.fenced.get_or_create_owned(&labels),
            throttled: ThrottleMetrics {
                operations: self.throttled.get_or_create_owned(&labels),
                seconds: self.throttled_seconds.get_or_create_owned(&labels),
            },
            all: self.clone(),
            name,
        }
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

impl OpMetrics {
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
pub(super) struct OneVolume {
    pub read: OpMetrics,
    pub write: OpMetrics,
    pub discard: OpMetrics,
    pub write_zeroes: OpMetrics,
    pub retries: Counter,
    pub in_flight_bytes: Gauge,
    pub fenced: Gauge,
    pub throttled: ThrottleMetrics,
    all: VolumeMetrics,
    name: String,
}

impl OneVolume {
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
        };
        for recent in [&mut read, &mut write, &mut discard, &mut zero] {
            recent.took.reset();
            (recent.since, recent.bytes) = (Instant::now(), 0);
        }
        Some(rates)
    }
}

impl Drop for OneVolume {
    fn drop(&mut self) {
        let VolumeMetrics {
            operations,
            errors,
            bytes,
            latency,
            retries,
            in_flight_bytes,
            fenced,
            throttled,
            throttled_seconds,
        } = &self.all;
        for op in ["read", "write", "discard", "write_zeroes"] {
            let labels = OpLabels { volume: self.name.clone(), op };
            operations.remove(&labels);
            errors.remove(&labels);
            bytes.remove(&labels);
            latency.remove(&labels);
        }
        let labels = VolumeLabels { volume: self.name.clone() };
        retries.remove(&labels);
        in_flight_bytes.remove(&labels);
        fenced.remove(&labels);
        throttled.remove(&labels);
        throttled_seconds.remove(&labels);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rates_cover_the_interval_since_the_last_report() {
        let volume = VolumeMetrics::default().of(VolumeId::default());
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
