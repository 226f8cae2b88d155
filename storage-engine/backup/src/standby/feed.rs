//! Finds the recovery point that a standby applies next. A single series counts as a group of one, whose
//! points are its backups and whose generations are its sources.

use curve_bucket::Objects;

use super::State;
use crate::format::short_hash;
use crate::group::latest_complete;
use crate::{Backup, BackupError, Group, Member, Point, PointKey, Series, lineage};

pub enum Feed {
    Group(Box<Group>),
    Series(Box<Series>),
}

/// The latest complete point of a generation.
#[derive(Clone, PartialEq)]
pub struct Candidate {
    pub key: PointKey,
    pub time_unix_ms: u64,
    /// Present if the listing has brought it.
    point: Option<Point>,
}

/// What a standby does about the candidates.
#[derive(Default)]
pub struct Choice {
    /// Absent if it is up to date.
    pub next: Option<(Candidate, Point)>,
    /// The newest point, if that is not the standby's to follow.
    pub refused: Option<String>,
}

impl Feed {
    pub fn name(&self) -> String {
        match self {
            Self::Group(group) => group.name.clone(),
            Self::Series(series) => series.name.to_string(),
        }
    }

    pub fn markers(&self) -> &Objects {
        match self {
            Self::Group(group) => &group.markers,
            Self::Series(series) => &series.markers,
        }
    }

    pub fn series(&self, member: &Member) -> Result<Series, BackupError> {
        match self {
            Self::Group(group) => group.series(member),
            Self::Series(series) => Ok((**series).clone()),
        }
    }

    /// Newest first. Never empty.
    pub async fn candidates(&self) -> Result<Vec<Candidate>, BackupError> {
        let found = match self {
            Self::Group(group) => {
                let of = |key: &PointKey| Candidate {
                    key: key.clone(),
                    time_unix_ms: key.time_unix_ms(),
                    point: None,
                };
                Vec::from_iter(latest_complete(&group.keys().await?).into_iter().map(of))
            }
            Self::Series(series) => {
                let mut backups = series.list().await?.backups;
                backups.retain(|backup| backup.manifest.unreadable_files() == 0);
                let latest = lineage::candidates(&backups).into_iter().rev();
                latest.map(|backup| candidate_of(series.name.last(), backup)).collect()
            }
        };
        match (found.is_empty(), self) {
            (false, _) => Ok(found),
            (true, Self::Group(group)) => {
                Err(BackupError::NoPoint(format!("of {} that is complete", group.name)))
            }
            (true, Self::Series(series)) => {
                Err(BackupError::NotFound(format!("in series {}", series.name)))
            }
        }
    }

    /// A standby stays with the sources that it has copied until they are restored, and never goes back in
    /// time. Like a restore, it does not choose among generations. `applied` is its newest state.
    pub async fn choose(
        &self,
        candidates: &[Candidate],
        applied: Option<&State>,
    ) -> Result<Choice, BackupError> {
        let mut choice = Choice::default();
        for candidate in candidates {
            let key = &candidate.key;
            if applied.is_some_and(|applied| {
                applied.generation == key.generation
                    && (applied.point == key.name || applied.sequence > key.sequence)
            }) {
                break;
            }
            let point = match self {
                Self::Group(group) => group.read(key).await?,
                Self::Series(_) => candidate.point.clone().unwrap_or_default(),
            };
            let is_replaced = |time_unix_ms: u64| time_unix_ms < point.continues_unix_ms;
            let is_next = match applied {
                None => candidates.iter().all(|it| it == candidate || is_replaced(it.time_unix_ms)),
                Some(applied) => {
                    applied.generation == key.generation
                        || is_replaced(applied.time_unix_ms)
                        || point.shares_a_source(applied.copies.iter().map(|copy| &copy.member))
                }
            };
            if is_next {
                choice.next = Some((candidate.clone(), point));
                break;
            }
            choice.refused.get_or_insert_with(|| format!("{}@{}", self.name(), key.name));
        }
        Ok(choice)
    }
}

fn candidate_of(name: &str, backup: &Backup) -> Candidate {
    let time_unix_ms = backup.manifest.created_unix_ms;
    let key = PointKey {
        sequence: time_unix_ms,
        name: backup.name.clone(),
        is_complete: true,
        generation: short_hash(&hex::encode(&backup.manifest.volume_id)),
    };
    let (members, continues_unix_ms) =
        (vec![Member::of(name, backup)], backup.manifest.continues_unix_ms);
    let point = Point { members, continues_unix_ms, ..Point::default() };
    Candidate { key, time_unix_ms, point: Some(point) }
}
