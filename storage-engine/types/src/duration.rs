//! Durations as users write them: `30s`, `10m`, `5h`, `1d`.

use std::ops::RangeBounds;
use std::time::Duration;

const UNITS: [(char, u64); 4] = [('s', 1), ('m', 60), ('h', 3600), ('d', 24 * 3600)];

/// Parses an integer within `counts`, followed by one of the letters in `units`, a subset of
/// `"smhd"`. `None` for any other text, and on overflow.
pub fn parse_duration(text: &str, counts: impl RangeBounds<u64>, units: &str) -> Option<Duration> {
    let (digits, seconds) = UNITS
        .into_iter()
        .filter(|(unit, _)| units.contains(*unit))
        .find_map(|(unit, seconds)| Some((text.strip_suffix(unit)?, seconds)))?;
    let count = digits.parse::<u64>().ok().filter(|count| counts.contains(count))?;
    count.checked_mul(seconds).map(Duration::from_secs)
}

/// Parses the time after which waiting block IO fails. The error says what is accepted.
pub fn parse_io_deadline(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text, 1..=9999, "smhd").ok_or("expected 1 to 9999 and s, m, h or d, such as 10m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_an_integer_and_a_unit() {
        for (text, seconds) in
            [("0s", 0), ("30s", 30), ("10m", 600), ("5h", 18_000), ("1d", 86_400)]
        {
            assert_eq!(parse_duration(text, .., "smhd"), Some(Duration::from_secs(seconds)));
        }
        for text in
            ["", "5", "h", "5 h", "-1h", "1.5h", "1h30m", "5w", "5µ", "18446744073709551615m"]
        {
            assert_eq!(parse_duration(text, .., "smhd"), None, "{text}");
        }
    }

    #[test]
    fn the_caller_restricts_counts_and_units() {
        assert_eq!(parse_duration("9h", 1..=9, "smh"), Some(Duration::from_secs(9 * 3600)));
        for text in ["0s", "10s", "1d"] {
            assert_eq!(parse_duration(text, 1..=9, "smh"), None, "{text}");
        }
    }
}
