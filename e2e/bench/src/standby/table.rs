//! The table of the standby benchmark: one line for each figure, one column for each system.

use super::playgrounds::THIN_SIZE;
use super::{MODERATE_IOPS, Measured, Round, SCATTERED_WRITES, Setup};
use crate::report::median;

const NOTES: &str = "\
Both sites and the bucket share this machine, so the source's rate also pays for their work.
The full load lasts two periods: a longer lag was measured in part without load.
Shipped: for Curve the objects written to the bucket, for Ceph all that rbd-mirror received.
";

/// Rates are medians of the rounds, and the lag is the longest of any round.
pub(super) fn text(setup: &Setup, systems: &[Measured]) -> String {
    let line = |name: &str, decimals: usize, figure: &dyn Fn(&Measured) -> Option<f64>| {
        let cells = systems.iter().map(|system| match figure(system) {
            Some(value) => format!(" {value:>9.decimals$}"),
            None => format!(" {:>9}", "-"),
        });
        format!("{name:<44}{}\n", String::from_iter(cells))
    };
    let of_rounds = |name, decimals, figure: fn(&Round) -> f64| {
        line(name, decimals, &|system| Some(median(system.rounds.iter().map(figure))))
    };
    let title = format!("{} MiB, a snapshot every {} s", setup.volume_mib, setup.period);
    let heads = String::from_iter(systems.iter().map(|system| format!(" {:>9}", system.name)));
    let lines = [
        format!("{title:<44}{heads}\n"),
        of_rounds("4k write QD32 without replication, IOPS", 0, |it| it.plain_iops),
        of_rounds("4k write QD32 with replication, IOPS", 0, |it| it.replicated.iops),
        of_rounds("  share of the rate without", 2, |it| it.replicated.iops / it.plain_iops),
        match systems {
            [_, ceph] => line("  multiple of Ceph's rate", 2, &|it| Some(multiple(it, ceph))),
            _ => String::new(),
        },
        line("longest lag at full load, s", 1, &|it| {
            it.rounds.iter().map(|round| round.replicated.longest_lag_s).reduce(f64::max)
        }),
        line(&format!("longest lag at {MODERATE_IOPS} IOPS, s"), 1, &|it| {
            Some(it.moderate.longest_lag_s)
        }),
        line(&format!("shipped for {SCATTERED_WRITES} scattered 4k writes, MiB"), 2, &|it| {
            Some(it.scattered_bytes as f64 / f64::from(1 << 20))
        }),
        line("clone or forced promotion, ms", 0, &|it| Some(it.failover_ms)),
        line(&format!("clone of a thin {} TiB volume, ms", THIN_SIZE >> 40), 0, &|it| {
            it.thin_failover_ms
        }),
    ];
    format!("{}\n{NOTES}", lines.concat())
}

/// The median ratio of the rates with replication, round by round.
fn multiple(system: &Measured, other: &Measured) -> f64 {
    let pairs = system.rounds.iter().zip(&other.rounds);
    median(pairs.map(|(own, other)| own.replicated.iops / other.replicated.iops))
}
