//! Which backups or snapshots a retention policy keeps. Pure.

use jiff::Timestamp;
use jiff::tz::Offset;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The epoch was a Thursday, and a week begins on Monday.
const EPOCH_WEEKDAY: u64 = 3;

/// Keeps the `last` ones, and the newest one of each of the latest hours, days, weeks and months that
/// have any. These are in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    pub last: usize,
    pub hourly: usize,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
}

fn month_of(unix_ms: u64) -> u64 {
    let time = Timestamp::from_millisecond(unix_ms.cast_signed()).unwrap_or(Timestamp::MAX);
    let date = Offset::UTC.to_datetime(time);
    u64::from(date.year().unsigned_abs()) * 12 + u64::from(date.month().unsigned_abs())
}

impl Keep {
    /// Whether each of these times stays. They are in Unix milliseconds, newest first. The first
    /// always stays.
    pub fn select(&self, times: impl IntoIterator<Item = u64>) -> Vec<bool> {
        let mut left = [self.hourly, self.daily, self.weekly, self.monthly];
        let mut previous = [None; 4];
        let is_kept = |(position, time): (usize, u64)| {
            let day = time / DAY_MS;
            let periods = [time / HOUR_MS, day, (day + EPOCH_WEEKDAY) / 7, month_of(time)];
            let mut is_kept = position < self.last.max(1);
            for ((period, previous), left) in periods.into_iter().zip(&mut previous).zip(&mut left)
            {
                if *left > 0 && previous.replace(period) != Some(period) {
                    *left -= 1;
                    is_kept = true;
                }
            }
            is_kept
        };
        times.into_iter().enumerate().map(is_kept).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_after_each_backup_leaves_the_newest_of_each_period() {
        let keep = Keep { last: 2, hourly: 3, daily: 2, weekly: 3, monthly: 3 };
        let start = "2026-01-01T00:00:00Z".parse::<Timestamp>().expect("a time").as_millisecond();
        let mut times = Vec::new();
        // Every half hour, until noon on Wednesday, March 4.
        for step in 0..=62 * 48 + 24 {
            times.insert(0, start.unsigned_abs() + step * HOUR_MS / 2);
            let mut kept = keep.select(times.clone()).into_iter();
            times.retain(|_| kept.next() == Some(true));
        }
        let shown = |time: &u64| {
            let time = Timestamp::from_millisecond(time.cast_signed()).expect("a time");
            time.strftime("%m-%d %H:%M").to_string()
        };
        let expected = [
            "03-04 12:00",
            "03-04 11:30",
            "03-04 10:30",
            "03-03 23:30",
            "03-01 23:30",
            "02-28 23:30",
            "02-22 23:30",
            "01-31 23:30",
        ];
        assert_eq!(Vec::from_iter(times.iter().map(shown)), expected);
        assert_eq!(Keep::default().select([2, 1]), [true, false]);
    }
}
