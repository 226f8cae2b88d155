//! Reports the usage and the snapshots of each claim's directory, which the MDS shows to its clients.

use std::collections::HashMap;
use std::time::Duration;

use curve_api::claims::split_path;
use curve_api::proto::DirectoryUsage;
use tokio::time::sleep;

use super::{COUNT_PAUSE, PERIOD, Runner};
use crate::error::{FsError, if_exists};
use crate::metadata::snapshots;

/// Between two reports. Each claim and each snapshot adds `COUNT_PAUSE`.
const PAUSE_MIN: Duration = Duration::from_secs(5);

impl Runner {
    pub(super) async fn report_directories(&self) {
        let mut paths = Vec::new();
        loop {
            let has_claims = self.jobs.borrow().has_claims && !self.policy().is_loading();
            let reported = if has_claims { Some(self.report_usage(&paths).await) } else { None };
            match reported {
                None => sleep(PERIOD).await,
                Some(Ok((next, count))) if next == paths => {
                    sleep(PAUSE_MIN + COUNT_PAUSE * count).await
                }
                Some(Ok((next, _))) => paths = next,
                Some(Err(error)) => {
                    tracing::warn!(%error, "failed to report the usage of claims");
                    sleep(PAUSE_MIN).await;
                }
            }
        }
    }

    /// Returns the paths that are claimed now, and how many directories and snapshots it has read.
    async fn report_usage(&self, paths: &[String]) -> Result<(Vec<String>, u32), FsError> {
        let (all, mut counts) = (self.client.snapshots().await?, HashMap::<u64, u64>::new());
        for snapshot in all.iter().filter(|it| snapshots::is_for_users(it)) {
            *counts.entry(snapshot.directory).or_default() += 1;
        }
        let mut by_path = HashMap::new();
        for path in paths.iter().filter(|path| split_path(path).0.is_none()) {
            let Some(directory) = if_exists(self.client.directory(path).await)? else { continue };
            let bytes =
                if_exists(self.client.quota(directory).await)?.flatten().map(|quota| quota.bytes);
            let snapshots = counts.get(&directory.0).copied().unwrap_or(0);
            by_path.insert(path.clone(), DirectoryUsage { bytes, snapshots });
        }
        let next = self.mds.report_directories(self.file_system, by_path).await?;
        Ok((next, (paths.len() + all.len()) as u32))
    }
}
