//! The problems that metaservers report about the background jobs of file systems.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::JobProblem;
use curve_types::VolumeId;

use super::Moment;
use crate::log::WireId;

/// A metaserver reports every two seconds. Once it is silent, another one takes its jobs.
const REPORT_LIFETIME: Duration = Duration::from_secs(15);

/// By metaserver, with the time of its report.
#[derive(Clone, Debug, Default)]
pub struct JobProblems(BTreeMap<String, (Moment, BTreeMap<VolumeId, Vec<String>>)>);

impl JobProblems {
    pub fn on_report(&mut self, metaserver: &str, problems: Vec<JobProblem>, now: Moment) {
        self.0.retain(|name, (at, _)| name != metaserver && is_recent(*at, now));
        for JobProblem { file_system, text } in problems {
            let Some(id) = VolumeId::from_wire(&file_system) else { continue };
            let (_, own) = self.0.entry(metaserver.to_owned()).or_insert((now, BTreeMap::new()));
            own.entry(id).or_default().push(text);
        }
    }

    pub fn of(&self, file_system: VolumeId, now: Moment) -> impl Iterator<Item = &String> {
        let recent = self.0.values().filter(move |(at, _)| is_recent(*at, now));
        recent.filter_map(move |(_, all)| all.get(&file_system)).flatten()
    }
}

fn is_recent(at: Moment, now: Moment) -> bool {
    now.saturating_sub(at) <= REPORT_LIFETIME
}
