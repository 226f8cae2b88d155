//! What a standby keeps in the MDS; see `FORMAT.md`. A state exists once its group's record has it.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use curve_api::proto::StandbyRecord;
use curve_client::MdsClient;
use prost::Message;

use crate::compression::Compressed;
use crate::format::{Format, is_intact, now_unix_ms, random_run, seal, unseal};
use crate::{BackupError, Member};

/// These take the place of a group's name, which never starts with `_`.
pub const STATUS: &str = "_status";
pub const PINS: &str = "_pins";

/// Of one group.
#[derive(Clone, PartialEq, Message)]
pub struct Record {
    /// Oldest first.
    #[prost(message, repeated, tag = "1")]
    pub states: Vec<State>,
    /// What a round has finished before its end, so that the next one goes on from there.
    #[prost(message, repeated, tag = "2")]
    pub staged: Vec<Copy>,
    /// By the name of a member with files.
    #[prost(map = "string, message", tag = "3")]
    pub directories: HashMap<String, Directory>,
    /// The IDs of those that may have directories or snapshots of the group.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub file_systems: Vec<Bytes>,
    /// Why the last round has failed; empty if it has not.
    #[prost(string, tag = "5")]
    pub error: String,
    /// Random. It tells this standby's holds in the bucket from those of others.
    #[prost(fixed64, tag = "6")]
    pub holder: u64,
}

/// A recovery point that is applied completely.
#[derive(Clone, PartialEq, Message)]
pub struct State {
    #[prost(string, tag = "1")]
    pub point: String,
    /// It has everything that the source had written by then.
    #[prost(uint64, tag = "2")]
    pub time_unix_ms: u64,
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    #[prost(fixed64, tag = "4")]
    pub generation: u64,
    #[prost(message, repeated, tag = "5")]
    pub copies: Vec<Copy>,
    /// The time that its round took, and the bytes that it wrote.
    #[prost(uint64, tag = "6")]
    pub duration_ms: u64,
    #[prost(uint64, tag = "7")]
    pub bytes: u64,
}

/// The snapshot that has one backup.
#[derive(Clone, PartialEq, Message)]
pub struct Copy {
    #[prost(message, required, tag = "1")]
    pub member: Member,
    #[prost(bytes = "bytes", tag = "2")]
    pub index_sha256: Bytes,
    /// `VOLUME@SNAPSHOT`, or the name of a snapshot of the file system.
    #[prost(string, tag = "3")]
    pub snapshot: String,
    /// Of the volume's snapshot, or of the file system.
    #[prost(bytes = "bytes", tag = "4")]
    pub id: Bytes,
    #[prost(bool, tag = "5")]
    pub has_files: bool,
}

/// The directory in which a member's files are updated.
#[derive(Clone, PartialEq, Message)]
pub struct Directory {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The snapshot that it equals. Empty once a round may have changed it.
    #[prost(string, tag = "2")]
    pub snapshot: String,
}

/// The points whose states must stay, because claims are being made from them.
#[derive(Clone, PartialEq, Message)]
pub struct Pins {
    #[prost(string, repeated, tag = "1")]
    pub points: Vec<String>,
}

impl Record {
    pub fn copies(&self) -> impl DoubleEndedIterator<Item = &Copy> {
        self.states.iter().flat_map(|state| &state.copies).chain(&self.staged)
    }
}

impl State {
    /// A time in the future counts too, because it tells nothing about the age of the data.
    pub fn lag_ms(&self) -> u64 {
        now_unix_ms().abs_diff(self.time_unix_ms)
    }
}

/// All records of a standby.
#[derive(Clone, Default)]
pub struct Records {
    pub groups: BTreeMap<String, Record>,
    /// Why it cannot search the bucket. `None` until it has tried.
    pub error: Option<String>,
    pub pins: Pins,
    pins_version: u64,
}

fn key(standby: &str, group: &str) -> String {
    format!("{standby}/{group}")
}

fn encode(key: String, value: &impl Message) -> StandbyRecord {
    let value = seal(Format::Compressed, &Compressed::of(value));
    StandbyRecord { key, value, version: random_run().max(1) }
}

fn decode<M: Message + Default>(record: &StandbyRecord) -> Result<M, BackupError> {
    let malformed = || BackupError::Malformed(record.key.clone());
    let sealed = is_intact(&record.value).then_some(&record.value).ok_or_else(malformed)?;
    unseal::<Compressed>(sealed, record.key.clone())?.open().ok_or_else(malformed)
}

impl Records {
    pub fn key_prefix(standby: &str) -> String {
        key(standby, "")
    }

    pub async fn load(mds: &MdsClient, standby: &str) -> Result<Self, BackupError> {
        Self::decode(&mds.standby_records(&Self::key_prefix(standby)).await?)
    }

    /// Takes the records of one standby.
    pub fn decode(records: &[StandbyRecord]) -> Result<Self, BackupError> {
        let mut all = Self::default();
        for record in records {
            match record.key.split_once('/').unwrap_or_default().1 {
                STATUS => all.error = Some(decode::<Record>(record)?.error),
                PINS => (all.pins, all.pins_version) = (decode(record)?, record.version),
                group => _ = all.groups.insert(group.to_owned(), decode(record)?),
            }
        }
        Ok(all)
    }

    /// The record that replaces the pins, and the version that it replaces.
    pub fn change_pins(&self, standby: &str, pins: &Pins) -> (StandbyRecord, u64) {
        (encode(key(standby, PINS), pins), self.pins_version)
    }

    /// The record of a group, as the MDS would return it.
    pub fn encode(standby: &str, group: &str, record: &Record) -> StandbyRecord {
        encode(key(standby, group), record)
    }
}

/// A record that is saved only if no other process has saved it since it was loaded.
pub struct Stored<'a, M> {
    mds: &'a MdsClient,
    key: String,
    version: u64,
    pub value: M,
}

impl<'a, M: Message + Default> Stored<'a, M> {
    pub async fn load(mds: &'a MdsClient, standby: &str, group: &str) -> Result<Self, BackupError> {
        let key = key(standby, group);
        let found = mds.standby_records(&key).await?.into_iter().find(|record| record.key == key);
        let version = found.as_ref().map_or(0, |record| record.version);
        let value = found.as_ref().map(decode).transpose()?.unwrap_or_default();
        Ok(Self { mds, key, version, value })
    }

    pub async fn save(&mut self) -> Result<(), BackupError> {
        let record = encode(self.key.clone(), &self.value);
        let version = record.version;
        self.mds.put_standby_record(record, self.version).await?;
        self.version = version;
        Ok(())
    }

    pub async fn delete(self) -> Result<(), BackupError> {
        let absent = StandbyRecord { key: self.key, ..StandbyRecord::default() };
        Ok(self.mds.put_standby_record(absent, self.version).await?)
    }
}

impl Stored<'_, Record> {
    pub async fn set_error(&mut self, error: String) -> Result<(), BackupError> {
        if self.value.error == error && self.version != 0 {
            return Ok(());
        }
        self.value.error = error;
        self.save().await
    }
}
