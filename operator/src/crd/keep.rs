//! The retention by periods that both kinds of schedule have.

use curve_backup::Keep;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct KeepPeriods {
    /// Also keep the last one of each of this many hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep_hourly: Option<i32>,

    /// Also keep the last one of each of this many days, in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep_daily: Option<i32>,

    /// Also keep the last one of each of this many weeks, which begin on Monday.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep_weekly: Option<i32>,

    /// Also keep the last one of each of this many months.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep_monthly: Option<i32>,
}

impl KeepPeriods {
    pub fn with_last(&self, last: i32) -> Keep {
        let all =
            [Some(last), self.keep_hourly, self.keep_daily, self.keep_weekly, self.keep_monthly];
        let [last, hourly, daily, weekly, monthly] =
            all.map(|count| count.unwrap_or(0).unsigned_abs() as usize);
        Keep { last, hourly, daily, weekly, monthly }
    }
}
