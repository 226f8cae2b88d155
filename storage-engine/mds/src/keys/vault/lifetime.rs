//! Predicts the end of a token from Vault's replies to `lookup-self` and `renew-self`. Renewals
//! succeed until the last second, so their success says nothing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use curve_types::duration_text;
use serde_json::Value;

use crate::keys::KeyError;

const DAY_SECS: u64 = 86_400;
/// Time to replace a token, even during a holiday.
const NOTICE: Duration = Duration::from_secs(14 * DAY_SECS);
/// Vault's default for the maximum lifetime of a token.
const INCREMENT_SECS_MIN: u64 = 32 * DAY_SECS;
/// Ends the warning with which Vault grants less than the increment or the period.
const CAPPED: &str = "TTL value is capped accordingly";
const REMEDY: &str = "use Kubernetes login, or a token that was created with -orphan and -period";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct TokenReport {
    /// The time until the token expires, if neither a renewal nor a login will prevent that.
    pub remaining: Option<Duration>,
    /// The token will stop working.
    pub problem: Option<String>,
    /// The token can stop working without notice.
    pub warning: Option<String>,
}

/// `None` for 0, which stands for no limit.
fn seconds(value: &Value) -> Option<Duration> {
    value.as_u64().filter(|secs| *secs > 0).map(Duration::from_secs)
}

/// The lifetime that a login or a renewal has granted.
pub fn lease(reply: &Value) -> Option<Duration> {
    seconds(&reply["auth"]["lease_duration"])
}

/// The lifetime to ask for. Vault caps it at the token's end, which reveals that end in time. A
/// periodic token gets its period instead.
pub fn increment_secs(lookup: &Value) -> u64 {
    lookup["creation_ttl"].as_u64().unwrap_or(0).max(INCREMENT_SECS_MIN)
}

/// `lookup` is the `data` of that reply, or null if the policy denies it.
pub fn of_renewed(lookup: &Value, renewal: &Value, now: SystemTime) -> TokenReport {
    let mut warnings = renewal["warnings"].as_array().into_iter().flatten();
    let is_capped = warnings.any(|it| it.as_str().is_some_and(|text| text.contains(CAPPED)));
    // A periodic token is capped only in its last period.
    let explicit = seconds(&lookup["explicit_max_ttl"]).zip(seconds(&lookup["creation_time"]));
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let explicit = explicit.map(|(ttl, created)| created.saturating_add(ttl).saturating_sub(now));
    let remaining = lease(renewal).filter(|_| is_capped).or(explicit);
    report(remaining, &renewal["auth"], "it has a maximum lifetime")
}

pub fn of_unrenewed(lookup: &Value, reason: &str) -> TokenReport {
    let ttl = seconds(&lookup["ttl"]).unwrap_or_default();
    report(lookup["expire_time"].is_string().then_some(ttl), lookup, reason)
}

/// Vault has neither described nor renewed the token.
pub fn unknown(error: &KeyError) -> TokenReport {
    let warning = format!("the Vault token cannot be renewed, and may expire at any time: {error}");
    TokenReport { warning: Some(warning), ..TokenReport::default() }
}

fn report(remaining: Option<Duration>, token: &Value, reason: &str) -> TokenReport {
    let problem = remaining.filter(|it| *it < NOTICE).map(|remaining| {
        // Rounded, because the leader logs every change of a message.
        let unit = if remaining.as_secs() > DAY_SECS { DAY_SECS } else { 3600 };
        let time = duration_text(remaining.as_secs().max(1).next_multiple_of(unit));
        format!("the Vault token expires within {time} ({reason}): {REMEDY}")
    });
    let warning = (token["orphan"] == false && problem.is_none())
        .then(|| format!("the Vault token ends with the token that has created it: {REMEDY}"));
    TokenReport { remaining, problem, warning }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW_SECS: u64 = 1_800_000_000;

    /// The remaining days, and whether there is a problem and a warning.
    fn summary(report: &TokenReport) -> (Option<u64>, bool, bool) {
        let days = report.remaining.map(|it| it.as_secs() / DAY_SECS);
        (days, report.problem.is_some(), report.warning.is_some())
    }

    #[test]
    fn only_a_token_that_can_end_is_reported() {
        let capped = format!("TTL of \"768h\" exceeded the effective max_ttl of \"1h\"; {CAPPED}");
        let long_period = "period of \"2000h\" exceeded the effective max_ttl of \"768h\"; period \
                           value is capped accordingly";
        for (lease_days, warning, explicit_days, orphan, expected) in [
            (1, "", 0, true, (None, false, false)),
            (32, long_period, 0, true, (None, false, false)),
            (1, "", 0, false, (None, false, true)),
            (31, capped.as_str(), 0, true, (Some(31), false, false)),
            (13, capped.as_str(), 0, true, (Some(13), true, false)),
            (1, "", 5, true, (Some(4), true, false)),
        ] {
            let (created, explicit) = (NOW_SECS - DAY_SECS, explicit_days * DAY_SECS);
            let lookup = json!({"creation_time": created, "explicit_max_ttl": explicit});
            let auth = json!({"lease_duration": lease_days * DAY_SECS, "orphan": orphan});
            let renewal = json!({"warnings": [warning], "auth": auth});
            let report = of_renewed(&lookup, &renewal, UNIX_EPOCH + Duration::from_secs(NOW_SECS));
            assert_eq!(summary(&report), expected, "{lookup} {renewal}");
        }
        let root = json!({"ttl": 0, "expire_time": null, "orphan": true});
        assert_eq!(of_unrenewed(&root, ""), TokenReport::default());
        let batch = json!({"ttl": 3598, "expire_time": "2027-01-05T22:37:04Z", "orphan": false});
        let problem = of_unrenewed(&batch, "why").problem.expect("a problem");
        assert!(problem.starts_with("the Vault token expires within 1h (why)"), "{problem}");
    }
}
