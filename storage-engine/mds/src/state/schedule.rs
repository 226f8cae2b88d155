//! Scrub windows: a cron expression for their start, in UTC, and their length.

use std::fmt;

use curve_types::Cron;

use super::{Reason, Refusal};

/// Accepted window lengths. A window under a minute would be missed, and one over a week never
/// closes.
const WINDOW_SECS: std::ops::RangeInclusive<u64> = 60..=7 * 24 * 3600;

/// Windows in which scrubs run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule {
    /// The cron expression as entered.
    pub text: String,
    pub window_secs: u64,
    cron: Cron,
}

impl Schedule {
    pub fn new(text: &str, window_secs: u64) -> Result<Self, Refusal> {
        let cron = Cron::parse(text).ok_or_else(|| {
            let message = format!(
                "schedule is {text:?}: expected the five fields MINUTE HOUR DAY MONTH WEEKDAY of \
                 numbers, lists, ranges and steps, such as \"0 1 * * *\" or \"30 22 * * 5-6\""
            );
            Refusal::new(Reason::Invalid, message)
        })?;
        if !WINDOW_SECS.contains(&window_secs) {
            let (min, max) = (WINDOW_SECS.start(), WINDOW_SECS.end());
            let message = format!("window is {window_secs} s: expected {min} to {max} s");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        Ok(Self { text: text.to_owned(), window_secs, cron })
    }

    /// Whether a window is open.
    pub fn is_open(&self, unix_secs: u64) -> bool {
        let last = self.cron.last_match(unix_secs / 60, self.window_secs.div_ceil(60));
        last.is_some_and(|minute| unix_secs - minute * 60 < self.window_secs)
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} for {} s", self.text, self.window_secs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;
    /// 2024-02-29T00:00:00Z, a Thursday.
    const LEAP: u64 = 1_709_164_800;

    fn is_open(text: &str, window: u64, at: u64) -> bool {
        Schedule::new(text, window).expect("valid").is_open(at)
    }

    #[test]
    fn a_window_opens_at_its_minute_and_closes_after_its_length() {
        for (at, open) in [(0, false), (HOUR - 1, false), (HOUR, true), (6 * HOUR - 1, true)] {
            assert_eq!(is_open("0 1 * * *", 5 * HOUR, LEAP + at), open, "{at}");
        }
        assert!(!is_open("0 1 * * *", 5 * HOUR, LEAP + 6 * HOUR));
        // Across midnight, and across a month's end.
        assert!(is_open("30 23 29 2 *", 2 * HOUR, LEAP + 25 * HOUR));
        assert!(!is_open("30 23 29 2 *", 2 * HOUR, LEAP + 26 * HOUR));
        // Windows that open on Friday: one of almost a week, and one of a day.
        assert!(is_open("0 0 * * 5", 7 * 24 * HOUR - 60, LEAP + 3 * HOUR));
        assert!(!is_open("0 0 * * 5", 24 * HOUR, LEAP + 3 * HOUR));
        assert!(is_open("0 0 * * 5", 24 * HOUR, LEAP + 27 * HOUR));
    }

    #[test]
    fn fields_are_lists_of_ranges_with_steps() {
        let open = |text: &str, at: u64| is_open(text, 60, LEAP + at);
        assert!(open("*/15 0-3,22 * * *", 45 * 60));
        assert!(!open("*/15 0-3,22 * * *", 44 * 60));
        assert!(open("5/20 * * * *", 45 * 60) && !open("5/20 * * * *", 20 * 60));
        assert!(open("0 22 * * 4", 22 * HOUR));
        // Sunday has two numbers.
        let sunday = 3 * 24 * HOUR;
        assert!(open("0 0 * * 0", sunday) && open("0 0 * * 7", sunday));
        // With both day fields restricted, either matches.
        assert!(open("0 0 1 * 4", 0) && open("0 0 1 * 4", 24 * HOUR));
        assert!(!open("0 0 1 * 4", 2 * 24 * HOUR));
    }

    #[test]
    fn an_invalid_schedule_is_refused_with_the_expected_format() {
        let bad =
            ["", "0 1 * *", "0 1 * * * *", "60 1 * * *", "0 24 * * *", "0 1 0 * *", "0 1 * 13 *"];
        let more =
            ["0 1 * * 8", "a 1 * * *", "*/0 1 * * *", "5-1 1 * * *", "+1 1 * * *", "1,, 1 * * *"];
        for text in bad.into_iter().chain(more) {
            let refusal = Schedule::new(text, 3600).expect_err(text);
            assert!(refusal.message.contains("MINUTE HOUR DAY MONTH WEEKDAY"), "{text}");
        }
        for window in [0, 59, 7 * 24 * HOUR + 1] {
            let refusal = Schedule::new("0 1 * * *", window).expect_err("window");
            assert!(refusal.message.contains("expected 60 to 604800 s"), "{}", refusal.message);
        }
    }
}
