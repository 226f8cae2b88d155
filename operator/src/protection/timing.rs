//! When a schedule is due, what its snapshots are called, and which of them have expired. Pure.

use curve_backup::Keep;
use curve_types::Cron;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::civil::DateTime;
use k8s_openapi::jiff::tz::Offset;

use crate::kubernetes::object::short_hash;

const ALIASES: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
/// Four years, which include every date.
const LEAP_CYCLE_MINUTES: u64 = 1461 * 24 * 60;
/// Leaves room for the schedule's name and the time in an object's name.
const CLAIM_NAME_MAX: usize = 180;
const STAMP_FORMAT: &str = "%Y%m%d-%H%M";
const STAMP_LEN: usize = "YYYYMMDD-HHMM".len();

/// Accepts the names and aliases that a CronJob does.
pub fn parse(text: &str) -> Result<Cron, String> {
    let lower = text.trim().to_ascii_lowercase();
    let alias = ALIASES.iter().find(|(alias, _)| *alias == lower);
    let expanded = alias.map_or(lower.as_str(), |(_, expanded)| expanded).replace('?', "*");
    let mut fields: Vec<String> = expanded.split_ascii_whitespace().map(str::to_owned).collect();
    if let [_, _, _, months, weekdays] = &mut fields[..] {
        (1..).zip(MONTHS).for_each(|(n, name)| *months = months.replace(name, &format!("{n}")));
        *weekdays = weekdays.replace("-sun", "-7");
        (0..)
            .zip(WEEKDAYS)
            .for_each(|(n, name)| *weekdays = weekdays.replace(name, &format!("{n}")));
    }
    let ever_matches =
        |cron: &Cron| cron.last_match(LEAP_CYCLE_MINUTES, LEAP_CYCLE_MINUTES).is_some();
    Cron::parse(&fields.join(" ")).filter(ever_matches).ok_or_else(|| {
        format!(
            "spec.schedule is {text:?}: expected MINUTE HOUR DAY MONTH WEEKDAY of a date that \
             exists, such as \"0 2 * * *\", or @hourly, @daily, @weekly or @monthly"
        )
    })
}

/// The latest scheduled time after `last`. Runs that were missed before it are skipped.
pub fn due(cron: &Cron, last: Timestamp, now: Timestamp) -> Option<Timestamp> {
    let [last, now] = [last, now].map(|time| time.as_second().max(0).unsigned_abs() / 60);
    let minute = cron.last_match(now, now.checked_sub(last + 1)?)?;
    Timestamp::from_second(minute.cast_signed() * 60).ok()
}

/// The end of the names of one run's snapshots.
pub fn stamp(time: Timestamp) -> String {
    time.strftime(STAMP_FORMAT).to_string()
}

pub fn snapshot_name(claim: &str, schedule: &str, time: Timestamp) -> String {
    let claim = if claim.len() > CLAIM_NAME_MAX { &short_hash(claim) } else { claim };
    format!("{claim}-{schedule}-{}", stamp(time))
}

/// The scheduled time in the name of a snapshot, in Unix milliseconds.
pub fn time_of(snapshot: &str) -> Option<u64> {
    let stamp = snapshot.get(snapshot.len().checked_sub(STAMP_LEN)?..)?;
    let time = Offset::UTC.to_timestamp(DateTime::strptime(STAMP_FORMAT, stamp).ok()?).ok()?;
    time.as_millisecond().try_into().ok()
}

/// Takes the time and the readiness of one claim's snapshots, newest first, and returns the positions
/// of those to delete. One that is not ready never displaces one that is.
pub fn expired(snapshots: &[(u64, bool)], keep: &Keep) -> Vec<usize> {
    let ready = snapshots.iter().filter(|(_, is_ready)| *is_ready);
    let mut kept = keep.select(ready.map(|(time, _)| *time)).into_iter();
    let newest_unready = snapshots.iter().take_while(|(_, is_ready)| !is_ready).count();
    let is_expired = |position: &usize| match snapshots[*position] {
        (_, true) => kept.next() == Some(false),
        (_, false) => *position >= newest_unready.min(keep.last),
    };
    (0..snapshots.len()).filter(is_expired).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_accepted_as_for_a_cron_job() {
        for (text, same) in [
            (" @Daily\n", "0 0 * * *"),
            ("0 2 ? * MON-FRI", "0 2 * * 1-5"),
            ("0 2 * jan,Dec sat-sun", "0 2 * 1,12 6-7"),
            ("0  0\t29 2 *", "0 0 29 2 *"),
        ] {
            assert_eq!(parse(text).ok(), Cron::parse(same), "{text}");
        }
        for text in ["", "@every 1h", "0 2 * *", "0 0 30 2 *", "mon 2 * * *"] {
            assert!(parse(text).is_err_and(|error| error.contains("MINUTE HOUR")), "{text}");
        }
    }

    #[test]
    fn only_the_latest_missed_run_is_due_and_only_once() {
        let at = |time: &str| format!("2026-03-01T{time}Z").parse::<Timestamp>().expect("a time");
        let due = |last, now| due(&parse("@hourly").expect("valid"), at(last), at(now));
        assert_eq!(due("01:00:30", "01:59:59"), None);
        assert_eq!(due("01:00:30", "05:10:00"), Some(at("05:00:00")));
        assert_eq!(due("05:00:00", "05:00:40"), None);
        assert_eq!(due("05:00:00", "04:00:00"), None, "the clock went back");
        assert_eq!(snapshot_name("db", "hourly", at("05:00:00")), "db-hourly-20260301-0500");
    }

    #[test]
    fn the_last_snapshot_of_each_day_stays() {
        let names = [
            "db-a-20260302-0100",
            "db-a-20260302-0000",
            "db-a-20260301-2300",
            "db-a-20260301-2200",
        ];
        let snapshots = names.map(|name| (time_of(name).expect("a time"), true));
        assert_eq!(expired(&snapshots, &Keep { last: 1, daily: 2, ..Keep::default() }), [1, 3]);
    }

    #[test]
    fn failing_snapshots_neither_displace_good_ones_nor_pile_up() {
        let expired = |readiness: &[bool], last| {
            let snapshots = Vec::from_iter(readiness.iter().map(|is_ready| (0, *is_ready)));
            expired(&snapshots, &Keep { last, ..Keep::default() })
        };
        assert_eq!(expired(&[false, true, true], 2), [] as [usize; 0]);
        assert_eq!(expired(&[true, false, true, true], 2), [1, 3]);
        assert_eq!(expired(&[false, false, false, true, true], 2), [2]);
    }
}
