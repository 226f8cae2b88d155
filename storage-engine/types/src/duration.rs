//! The one grammar of durations, for flags, mount options, StorageClass parameters and custom
//! resources: numbers with units from seconds to weeks, as in `90s`, `1h30m`, `1.5d` or `2 weeks`.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// The grammar as a regular expression, for schemas. It lets malformed numbers such as `1..5` pass.
pub const DURATION_PATTERN: &str =
    "^([0-9.]+ ?(s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|weeks?) ?)+$";

const DAY_SECS: u64 = 86_400;
const NANOS_PER_SEC: u128 = 1_000_000_000;

/// The seconds and the names of each unit. Months and years are missing, because their length
/// varies.
pub const DURATION_UNITS: [(u64, &[&str]); 5] = [
    (1, &["s", "sec", "secs", "second", "seconds"]),
    (60, &["m", "min", "mins", "minute", "minutes"]),
    (3600, &["h", "hr", "hrs", "hour", "hours"]),
    (DAY_SECS, &["d", "day", "days"]),
    (7 * DAY_SECS, &["w", "week", "weeks"]),
];

/// The text is no duration, or is out of range. The message says what is accepted; the caller puts
/// the field and the value before it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ParseDurationError {
    accepted_secs: RangeInclusive<u64>,
}

impl fmt::Display for ParseDurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.accepted_secs.clone().into_inner() {
            (0, u64::MAX) => write!(f, "expected 0 or a duration")?,
            (min, u64::MAX) => write!(f, "expected {} or more", duration_text(min))?,
            (min, max) => write!(f, "expected {} to {}", duration_text(min), duration_text(max))?,
        }
        write!(f, ", with the units s, m (minutes), h, d or w, such as 10m, 1h30m or 7d")
    }
}

/// Parses a duration, and rounds it down to whole seconds. Only `0` needs no unit.
pub fn parse_duration(
    text: &str,
    accepted_secs: RangeInclusive<u64>,
) -> Result<Duration, ParseDurationError> {
    let nanos = match text.trim() {
        "0" => Some(0),
        text => sum_of_terms(text).or_else(|| other_notation(text)),
    };
    // Zero turns some features off, so a fraction of a second must not become zero.
    let nanos = nanos.filter(|nanos| !(1..NANOS_PER_SEC).contains(nanos));
    match nanos.and_then(|nanos| u64::try_from(nanos / NANOS_PER_SEC).ok()) {
        Some(secs) if accepted_secs.contains(&secs) => Ok(Duration::from_secs(secs)),
        _ => Err(ParseDurationError { accepted_secs }),
    }
}

/// Parses the time after which waiting IO fails.
pub fn parse_io_deadline(text: &str) -> Result<Duration, ParseDurationError> {
    parse_duration(text, 1..=9999 * DAY_SECS)
}

/// Formats seconds for `parse_duration`, in the largest unit up to days that is exact.
pub fn duration_text(secs: u64) -> String {
    let mut units = [(DAY_SECS, 'd'), (3600, 'h'), (60, 'm')].into_iter();
    let (length, unit) = units.find(|(length, _)| secs.is_multiple_of(*length)).unwrap_or((1, 's'));
    format!("{}{unit}", secs / length)
}

/// The nanoseconds of a text that matches `DURATION_PATTERN`.
fn sum_of_terms(mut text: &str) -> Option<u128> {
    let mut sum = 0u128;
    loop {
        let (number, rest) = split_prefix(text, |c| c.is_ascii_digit() || c == '.');
        let (name, rest) = split_prefix(rest, |c| c.is_ascii_lowercase());
        let (secs, _) = DURATION_UNITS.iter().find(|(_, names)| names.contains(&name))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let scale = 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        sum = sum.checked_add(digits.checked_mul(u128::from(*secs) * NANOS_PER_SEC)? / scale)?;
        if rest.is_empty() {
            return Some(sum);
        }
        text = rest;
    }
}

/// Splits off the longest prefix of such characters, and drops the spaces after it.
fn split_prefix(text: &str, is_part: fn(char) -> bool) -> (&str, &str) {
    let (prefix, rest) = text.split_at(text.find(|c| !is_part(c)).unwrap_or(text.len()));
    (prefix, rest.trim_start())
}

/// The nanoseconds of notations such as `P30D` and `01:30:00`, which released flags accept. `jiff`
/// cannot replace `sum_of_terms`, because it rejects `1.5d` and `30m1h`.
fn other_notation(text: &str) -> Option<u128> {
    let span: Span = text.parse().ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.as_nanos().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(text: &str) -> Option<u64> {
        parse_duration(text, 0..=u64::MAX).ok().map(|duration| duration.as_secs())
    }

    #[test]
    fn a_duration_is_a_sum_of_numbers_with_units() {
        for (text, expected) in [
            ("0", 0),
            ("0s", 0),
            ("30s", 30),
            ("010m", 600),
            ("5 h", 18_000),
            ("1d", 86_400),
            ("2w", 1_209_600),
            (" 30 days ", 2_592_000),
            ("1h30m", 5400),
            ("30 mins 1 hour", 5400),
            ("1.5d", 129_600),
            (".5h", 1800),
            ("4.35m", 261),
            ("1.9s", 1),
            ("18446744073709551615s", u64::MAX),
        ] {
            assert_eq!(secs(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn the_notations_of_released_flags_keep_their_meaning() {
        for text in ["+90m", "PT1H30M", "01:30:00", "1h, 30m", "1,5h", "5400000ms"] {
            assert_eq!(secs(text), Some(5400), "{text}");
        }
    }

    #[test]
    fn text_that_could_be_misread_is_refused() {
        let malformed = ["", "5", "h", ".h", "1..5h", "1h30", "5µ", "18446744073709551615m"];
        let ambiguous = ["-1h", "3d ago", "6M", "6mo", "1y", "P1M", "0.5s", "500ms"];
        for text in malformed.into_iter().chain(ambiguous) {
            assert_eq!(secs(text), None, "{text}");
        }
    }

    #[test]
    fn the_pattern_has_the_names_of_all_units() {
        let names = DURATION_PATTERN.split(['(', ')']).nth(2).expect("the units").split('|');
        let names = names.flat_map(|name| match name.strip_suffix("s?") {
            Some(singular) => vec![singular.to_owned(), format!("{singular}s")],
            None => vec![name.to_owned()],
        });
        assert_eq!(Vec::from_iter(names), DURATION_UNITS.map(|(_, names)| names).concat());
    }

    #[test]
    fn the_caller_sets_the_range_and_the_error_states_it() {
        assert_eq!(parse_duration("1w", 10..=604_800), Ok(Duration::from_secs(604_800)));
        for text in ["0", "9s", "1w1s", "soon"] {
            let error = parse_duration(text, 10..=604_800).expect_err(text).to_string();
            assert!(error.starts_with("expected 10s to 7d, with the units"), "{error}");
        }
    }
}
