//! The records in which standbys list their snapshots. They are in the MDS so that a failover needs
//! neither the bucket nor the process that follows it.

use std::collections::BTreeMap;

use curve_api::proto::{StandbyRecord, StandbyRecordChange};
use curve_types::ByteSize;

use super::refusal::{Applied, done};
use super::{Reason, Refusal};

/// A record is one log entry.
const RECORD_LEN_MAX: usize = 1 << 20;
/// A quarter of the largest state.
const TOTAL_LEN_MAX: usize = 16 << 20;

#[derive(Clone, PartialEq, Debug, Default)]
pub struct StandbyRecords(BTreeMap<String, StandbyRecord>);

fn len_of(record: &StandbyRecord) -> usize {
    record.key.len() + record.value.len()
}

impl StandbyRecords {
    pub(super) fn load(records: Vec<StandbyRecord>) -> Self {
        Self(records.into_iter().map(|record| (record.key.clone(), record)).collect())
    }

    pub fn with_prefix(&self, prefix: &str) -> Vec<StandbyRecord> {
        let from = self.0.range(prefix.to_owned()..).map(|(_, record)| record);
        from.take_while(|record| record.key.starts_with(prefix)).cloned().collect()
    }

    pub(super) fn put(&mut self, change: StandbyRecordChange) -> Applied {
        let record = change.record.unwrap_or_default();
        let key = &record.key;
        if self.0.get(key).map_or(0, |old| old.version) != change.old_version {
            let message = format!("another process has changed the standby record {key:?}");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        if record.version == 0 {
            self.0.remove(key);
            return done();
        }
        let others: usize = self.0.values().filter(|other| other.key != *key).map(len_of).sum();
        let room = RECORD_LEN_MAX.min(TOTAL_LEN_MAX.saturating_sub(others));
        if len_of(&record) > room {
            let [len, room] = [len_of(&record), room].map(|bytes| ByteSize(bytes as u64));
            let message = format!(
                "the standby record {key:?} has {len}: expected at most {room}; keep fewer states"
            );
            return Err(Refusal::new(Reason::Exhausted, message));
        }
        self.0.insert(key.clone(), record);
        done()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;

    fn put(
        state: &mut State,
        key: &str,
        len: usize,
        [old_version, version]: [u64; 2],
    ) -> Option<Reason> {
        let record = Some(StandbyRecord { key: key.into(), value: vec![7; len].into(), version });
        let change = StandbyRecordChange { record, old_version };
        state.standby_records.put(change).err().map(|refusal| refusal.reason)
    }

    #[test]
    fn a_record_changes_only_from_the_version_that_its_writer_has_read() {
        let mut state = State::default();
        assert_eq!(put(&mut state, "a/x", 1, [0, 5]), None);
        assert_eq!(put(&mut state, "ab/x", 1, [0, 5]), None);
        assert_eq!(put(&mut state, "a/x", 2, [0, 6]), Some(Reason::Precondition));
        assert_eq!(put(&mut state, "a/x", RECORD_LEN_MAX, [5, 6]), Some(Reason::Exhausted));
        assert_eq!(put(&mut state, "a/x", 3, [5, 6]), None);
        let mut state = State::decode(&state.to_copy()).expect("decodes");
        let found = state.standby_records.with_prefix("a/");
        assert!(matches!(&found[..], [only] if only.value.len() == 3), "{found:?}");
        assert_eq!(put(&mut state, "a/x", 0, [6, 0]), None);
        assert_eq!(state.standby_records.with_prefix("").len(), 1);
    }
}
