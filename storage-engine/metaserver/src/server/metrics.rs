//! Metrics of the LSM trees, collected at scrape time.

use std::fmt;

use curve_types::CopysetId;
use curve_wire::telemetry::{Exposition, Labels};
use prometheus_client::metrics::counter::ConstCounter;

use crate::inline_bytes;
use crate::replica::Replicas;
use crate::table::Tables;

/// The counts of a copyset begin when its table is opened.
pub fn write_metrics(
    tables: &Tables,
    replicas: &Replicas,
    out: &mut Exposition<'_>,
) -> fmt::Result {
    let cached = tables.cache_bytes();
    out.gauge("curve_metaserver_cache_bytes", "Size of the LSM tree blocks in the cache.", cached)?;
    let labels = |copyset: CopysetId| -> Labels { vec![("copyset", copyset.0.to_string())] };
    for (name, help, is_hit) in [
        ("curve_metaserver_cache_hits", "LSM tree blocks served from the cache.", true),
        ("curve_metaserver_cache_misses", "LSM tree blocks read from disk.", false),
    ] {
        let series = replicas.all().into_iter().map(|(copyset, replica)| {
            let count = replica.table().block_loads(is_hit);
            (labels(copyset), ConstCounter::new(count as u64))
        });
        out.family(name, help, series)?;
    }
    let series = replicas.all().into_iter().map(|(copyset, replica)| {
        let table = replica.table();
        let partitions = table.partitions().unwrap_or_default().into_iter();
        let sizes =
            partitions.filter_map(|(id, number)| inline_bytes(&table.partition(id, number)).ok());
        (labels(copyset), sizes.sum())
    });
    out.gauges("curve_metaserver_inline_bytes", "File data stored in the records.", series)
}
