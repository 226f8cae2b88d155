//! Metrics of the LSM trees, collected at scrape time.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::inline_bytes;
use crate::service::Replicas;

/// Counts per copyset, since its table was opened.
pub struct TableMetrics(pub Replicas);

impl fmt::Debug for TableMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TableMetrics")
    }
}

impl Collector for TableMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, is_hit) in [
            ("curve_metaserver_cache_hits", "LSM tree blocks served from the cache.", true),
            ("curve_metaserver_cache_misses", "LSM tree blocks read from disk.", false),
        ] {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (copyset, replica) in self.0.all() {
                let records = replica.table().records;
                let count = match is_hit {
                    true => records.metrics().block_load_cached_count(),
                    false => records.metrics().block_load_io_count(),
                };
                let labels = [("copyset", copyset.0)];
                ConstCounter::new(count as u64).encode(family.encode_family(&labels)?)?;
            }
        }
        let (name, help) = ("curve_metaserver_inline_bytes", "File data stored in the records.");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (copyset, replica) in self.0.all() {
            let table = replica.table();
            let partitions = table.partitions().unwrap_or_default().into_iter();
            let bytes: u64 = partitions
                .filter_map(|(id, number)| inline_bytes(&table.partition(id, number)).ok())
                .sum();
            ConstGauge::new(bytes as i64)
                .encode(family.encode_family(&[("copyset", copyset.0)])?)?;
        }
        Ok(())
    }
}
