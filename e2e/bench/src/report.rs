//! Medians and their table.

use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::fio::{Figures, Work};

/// One round: the raw file and the volume, measured one right after the other.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Round {
    pub raw: Figures,
    pub curve: Figures,
    /// CPU time of all Curve processes per IO.
    pub cpu_us_per_io: f64,
    /// The shares of the chunkservers and of the volume's client.
    pub chunkservers_cpu_us_per_io: f64,
    pub client_cpu_us_per_io: f64,
    /// Write amplification: bytes that a chunkserver wrote to disk per byte written; 0 for reads.
    pub amplification: f64,
}

/// All rounds of one workload, and their medians.
#[derive(Debug, Serialize)]
pub struct Row {
    pub work: Work,
    pub rounds: Vec<Round>,
    pub median_ratio: f64,
}

/// Column headings and widths.
const COLUMNS: [(&str, usize); 14] = [
    ("IOPS", 8),
    ("MiB/s", 8),
    ("p50 us", 7),
    ("p99 us", 7),
    ("p99.9", 7),
    ("CPU us", 7),
    ("servers", 8),
    ("client", 7),
    ("written", 8),
    ("raw IOPS", 9),
    ("raw p50", 8),
    ("raw p99", 8),
    ("raw 99.9", 9),
    ("ratio", 7),
];

impl Row {
    pub fn new(work: Work, rounds: Vec<Round>) -> Self {
        let median_ratio = median(rounds.iter().map(|r| r.curve.iops / r.raw.iops));
        Self { work, rounds, median_ratio }
    }

    fn median_of(&self, figure: impl Fn(&Round) -> f64) -> f64 {
        median(self.rounds.iter().map(figure))
    }

    /// One line of the table.
    pub fn line(&self) -> String {
        let figures = [
            (self.median_of(|r| r.curve.iops), 0),
            (self.median_of(|r| r.curve.mib_per_s), 1),
            (self.median_of(|r| r.curve.p50_us), 0),
            (self.median_of(|r| r.curve.p99_us), 0),
            (self.median_of(|r| r.curve.p999_us), 0),
            (self.median_of(|r| r.cpu_us_per_io), 0),
            (self.median_of(|r| r.chunkservers_cpu_us_per_io), 0),
            (self.median_of(|r| r.client_cpu_us_per_io), 0),
            (self.median_of(|r| r.amplification), 2),
            (self.median_of(|r| r.raw.iops), 0),
            (self.median_of(|r| r.raw.p50_us), 0),
            (self.median_of(|r| r.raw.p99_us), 0),
            (self.median_of(|r| r.raw.p999_us), 0),
            (self.median_ratio, 3),
        ];
        let cells = figures
            .into_iter()
            .zip(COLUMNS)
            .map(|((figure, decimals), (_, width))| format!(" {figure:>width$.decimals$}"));
        format!("{:<14}{}", self.work.name, cells.collect::<String>())
    }
}

/// The table's header line.
pub fn head() -> String {
    let cells = COLUMNS.map(|(name, width)| format!(" {name:>width$}"));
    format!("{:<14}{}", "work", cells.concat())
}

/// Writes all rounds as JSON.
pub fn write(path: &Path, rows: &impl Serialize) -> Result<()> {
    let text = serde_json::to_vec_pretty(rows).context("encode the report")?;
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

/// Middle value; the mean of the middle two for an even count, 0 for none.
pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => 0.0,
        n if n % 2 == 1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_ignore_order() {
        assert_eq!(median([3.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0].into_iter()), 2.5);
        assert_eq!(median(std::iter::empty()), 0.0);
    }
}
