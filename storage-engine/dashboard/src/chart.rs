//! A line chart of the recent reads and writes.

use curve_api::proto::IoRates;
use maud::{Html, html};

use crate::model::{HISTORY, Model};

/// The time axis grows from this length to `HISTORY`.
const SPAN_SECS_MIN: f64 = 30.0;

/// `values` selects the read and the write value, and `format` gives a value its unit.
pub fn chart(
    model: &Model,
    title: &str,
    values: fn(&IoRates) -> [u64; 2],
    format: fn(u64) -> String,
) -> Html {
    let samples = Vec::from_iter(
        model.history.iter().map(|(at, rates)| (at.elapsed().as_secs_f64(), values(rates))),
    );
    let span =
        samples.first().map_or(0.0, |(age, _)| *age).clamp(SPAN_SECS_MIN, HISTORY.as_secs_f64());
    let peak = samples.iter().flat_map(|(_, values)| *values).max().unwrap_or(0);
    let [read, write] = samples.last().map(|(_, values)| *values).unwrap_or_default();
    let points = |series: usize| {
        String::from_iter(samples.iter().map(|(age, values)| {
            let height = values[series] as f64 / peak.max(1) as f64;
            format!("{:.1},{:.1} ", 100.0 * (1.0 - age / span), 98.0 - 90.0 * height)
        }))
    };
    html! {
        section.chart {
            h2 { (title) }
            p {
                span.read { b { (format(read)) } " read" }
                span.write { b { (format(write)) } " write" }
            }
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=(title) {
                polyline.read points=(points(0)) {}
                polyline.write points=(points(1)) {}
            }
            p.muted { span { "last " (span.round()) " s" } span { "peak " (format(peak)) } }
        }
    }
}
