//! The wall clock of the metaserver that leads the root's partition, and so runs the jobs.

use std::time::Duration;

use curve_api::file::query;
use curve_client::Files;
use curve_types::Ino;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{FsError, malformed};

/// Bounds how long a step of that clock goes unnoticed.
const READING_VALID_FOR: Duration = Duration::from_secs(5);

/// The last reading, and when it arrived.
#[derive(Default)]
pub struct ServerClock(Mutex<Option<(Timestamp, Instant)>>);

impl ServerClock {
    pub async fn now(&self, files: &Files) -> Result<Timestamp, FsError> {
        if let Some((reading, at)) = *self.0.lock()
            && at.elapsed() < READING_VALID_FOR
        {
            return reading.checked_add(at.elapsed()).map_err(|_| malformed());
        }
        let now_ns = files.query(Ino::ROOT.partition(), query::Clock).await??;
        let reading = Timestamp::from_nanosecond(now_ns.into()).map_err(|_| malformed())?;
        *self.0.lock() = Some((reading, Instant::now()));
        Ok(reading)
    }
}
