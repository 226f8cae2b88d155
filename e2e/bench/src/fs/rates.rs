//! Results of the file system benchmark, and their table.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::report::median;

/// One round: Curve's rate, and the baseline measured right after it.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Round {
    pub curve: f64,
    pub beside: f64,
}

/// All rounds of one workload.
#[derive(Debug, Serialize)]
pub struct Row {
    work: String,
    unit: &'static str,
    /// Keyed by the number of concurrent processes.
    rounds: BTreeMap<usize, Vec<Round>>,
}

impl Row {
    pub fn new(work: impl Into<String>, unit: &'static str) -> Self {
        Self { work: work.into(), unit, rounds: BTreeMap::new() }
    }

    pub fn add(&mut self, processes: usize, round: Round) {
        self.rounds.entry(processes).or_default().push(round);
    }

    /// One table row: the medians, and the speedup from the fewest to the most processes.
    fn line(&self) -> String {
        let curve = |rounds: &[Round]| median(rounds.iter().map(|round| round.curve));
        let cells = self.rounds.values().map(|rounds| {
            let beside = median(rounds.iter().map(|round| round.beside));
            let ratio = median(rounds.iter().map(|round| round.curve / round.beside));
            format!(" {:>9.0} {beside:>9.0} {ratio:>7.3}", curve(rounds))
        });
        let gain = match self.rounds.values().collect::<Vec<_>>()[..] {
            [few, .., many] => format!(" {:>7.2}", curve(many) / curve(few)),
            _ => String::new(),
        };
        format!("{:<32}{}{gain}", self.work, cells.collect::<String>())
    }
}

/// Prints rows that share a unit and the same process counts.
pub fn print(rows: &[Row]) {
    let Some(Row { unit, rounds, .. }) = rows.first() else { return };
    let heads = rounds.keys().map(|processes| {
        let by = format!("by {processes}");
        format!(" {by:>9} {:>9} {:>7}", "beside", "ratio")
    });
    let gain = match rounds.keys().collect::<Vec<_>>()[..] {
        [fewest, .., most] => format!(" {:>7}", format!("{most}/{fewest}")),
        _ => String::new(),
    };
    println!("\n{unit:<32}{}{gain}", heads.collect::<String>());
    rows.iter().for_each(|row| println!("{}", row.line()));
    println!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_medians_and_the_speedup() {
        let mut row = Row::new("work", "per second");
        for curve in [100.0, 300.0, 200.0] {
            row.add(1, Round { curve, beside: 400.0 });
            row.add(8, Round { curve: 3.0 * curve, beside: 1200.0 });
        }
        let line = row.line();
        let cells: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(cells, ["work", "200", "400", "0.500", "600", "1200", "0.500", "3.00"]);
    }
}
