//! Metrics whose series or labels are known only at the time of a scrape.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

pub type Labels = Vec<(&'static str, String)>;

/// The reply to one scrape.
pub struct Exposition<'a>(DescriptorEncoder<'a>);

impl Exposition<'_> {
    /// A counter's `name` lacks `_total`.
    pub fn family<M: EncodeMetric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, M)>,
    ) -> fmt::Result {
        let (name, unit) = match name.rsplit_once('_') {
            Some((name, "bytes")) => (name, Some(Unit::Bytes)),
            Some((name, "seconds")) => (name, Some(Unit::Seconds)),
            _ => (name, None),
        };
        let mut encoder = self.0.encode_descriptor(name, help, unit.as_ref(), M::TYPE)?;
        for (labels, metric) in series {
            if labels.is_empty() {
                return metric.encode(encoder);
            }
            metric.encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, u64)>,
    ) -> fmt::Result {
        let gauge = |value| ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
        self.family(
            name,
            help,
            Vec::from_iter(series.into_iter().map(|(labels, value)| (labels, gauge(value)))),
        )
    }

    /// Gauges with one label.
    pub fn gauges_by<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        series: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> fmt::Result {
        self.gauges(
            name,
            help,
            series.into_iter().map(|(text, value)| (vec![(label, text.to_owned())], value)),
        )
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.gauges(name, help, [(Labels::new(), value)])
    }
}

/// Calls `write` for every scrape of `registry`.
pub fn on_scrape(
    registry: &mut Registry,
    write: impl Fn(&mut Exposition<'_>) -> fmt::Result + Send + Sync + 'static,
) {
    registry.register_collector(Box::new(OnScrape(write)));
}

struct OnScrape<F>(F);

impl<F> fmt::Debug for OnScrape<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnScrape")
    }
}

impl<F: Fn(&mut Exposition<'_>) -> fmt::Result + Send + Sync + 'static> Collector for OnScrape<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0(&mut Exposition(encoder))
    }
}
