//! Cron expressions of five numeric fields, in UTC. The parser is our own, because every MDS must
//! validate an expression identically, whatever its version.

const DAY_MINUTES: u64 = 24 * 60;

/// A parsed cron expression: one bit per matching value of each field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cron {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Day of month and weekday are both restricted, so either may match.
    either_day: bool,
}

impl Cron {
    pub fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split_ascii_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else { return None };
        // 7 is Sunday, as 0 is.
        let week = field(weekdays, 0, 7)?;
        Some(Self {
            minutes: field(minutes, 0, 59)?,
            hours: field(hours, 0, 23)?,
            days: field(days, 1, 31)?,
            months: field(months, 1, 12)?,
            weekdays: (week | week >> 7) & 0x7f,
            either_day: !days.starts_with('*') && !weekdays.starts_with('*'),
        })
    }

    /// The latest matching minute since the Unix epoch in `now - back..=now`.
    pub fn last_match(&self, now: u64, back: u64) -> Option<u64> {
        let first = now.saturating_sub(back);
        for day in (first / DAY_MINUTES..=now / DAY_MINUTES).rev() {
            if !self.matches_day(day) {
                continue;
            }
            let until = (now - day * DAY_MINUTES).min(DAY_MINUTES - 1);
            for hour in (0..=until / 60).rev().filter(|hour| has(self.hours, *hour)) {
                let last = if hour == until / 60 { until % 60 } else { 59 };
                if let Some(minute) = (0..=last).rev().find(|minute| has(self.minutes, *minute)) {
                    let found = day * DAY_MINUTES + hour * 60 + minute;
                    return (found >= first).then_some(found);
                }
            }
        }
        None
    }

    fn matches_day(&self, day: u64) -> bool {
        let (month, day_of_month) = month_and_day(day);
        // The epoch began on a Thursday.
        let by_week = has(self.weekdays, (day + 4) % 7);
        let by_month = has(self.days, day_of_month);
        let matches = if self.either_day { by_week || by_month } else { by_week && by_month };
        matches && has(self.months, month)
    }
}

fn has(bits: u64, value: u64) -> bool {
    bits >> value & 1 == 1
}

/// Parses a comma-separated list of `*`, `4` or `1-5`, each with an optional `/STEP`.
fn field(text: &str, min: u64, max: u64) -> Option<u64> {
    let mut bits = 0;
    for part in text.split(',') {
        let (range, step) = part.split_once('/').map_or((part, None), |(r, s)| (r, Some(s)));
        let step = step.map_or(Some(1), number).filter(|step| *step > 0)?;
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (min, max),
            Some((first, last)) => (number(first)?, number(last)?),
            // As in cron, `N/STEP` runs to the end of the range.
            None if part.contains('/') => (number(range)?, max),
            None => (number(range)?, number(range)?),
        };
        if first < min || last > max || first > last {
            return None;
        }
        let step = usize::try_from(step).ok()?;
        (first..=last).step_by(step).for_each(|value| bits |= 1 << value);
    }
    Some(bits)
}

fn number(text: &str) -> Option<u64> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
}

/// Month and day, both 1-based, in the proleptic Gregorian calendar. The algorithm is Howard
/// Hinnant's `civil_from_days`.
fn month_and_day(days_since_epoch: u64) -> (u64, u64) {
    let of_era = (days_since_epoch + 719_468) % 146_097;
    let year = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let month_from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2024-02-29T00:00:00Z.
    const LEAP: u64 = 1_709_164_800;

    #[test]
    fn days_have_the_months_that_the_calendar_says() {
        assert_eq!(month_and_day(0), (1, 1));
        assert_eq!(month_and_day(LEAP / 86_400), (2, 29));
        assert_eq!(month_and_day(LEAP / 86_400 + 1), (3, 1));
        assert_eq!(month_and_day(LEAP / 86_400 + 306), (12, 31));
        // 2100 is not a leap year.
        assert_eq!(month_and_day(4_102_444_800 / 86_400 + 31 + 28), (3, 1));
    }
}
