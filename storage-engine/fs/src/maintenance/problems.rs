//! The problems of a metaserver's background jobs, which it reports to the MDS for the cluster's
//! health. A problem ends with the job's next success, or with the job.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::JobProblem;
use curve_types::VolumeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::FsError;

/// A job that fails for less than this may have met an election or a restart.
const FAILING_MIN: Duration = Duration::from_secs(30);
/// These bound a report.
const PROBLEMS_MAX: usize = 1024;
const TEXT_CHARS_MAX: usize = 600;

/// All jobs of a process.
#[derive(Clone, Default)]
pub struct Problems(Arc<Mutex<Vec<Weak<Mutex<State>>>>>);

/// One job of one file system.
#[derive(Clone)]
pub struct JobHealth(Arc<Mutex<State>>);

struct State {
    file_system: VolumeId,
    /// The start of the first attempt that has failed since the last success.
    failing_since: Option<Instant>,
    problem: Option<String>,
}

impl Problems {
    pub fn register(&self, file_system: VolumeId) -> JobHealth {
        let state = Arc::new(Mutex::new(State { file_system, failing_since: None, problem: None }));
        self.0.lock().push(Arc::downgrade(&state));
        JobHealth(state)
    }

    pub fn current(&self) -> Vec<JobProblem> {
        let problem = |job: Arc<Mutex<State>>| {
            let job = job.lock();
            let text = job.problem.as_ref()?.chars().take(TEXT_CHARS_MAX).collect();
            let file_system = Bytes::copy_from_slice(&job.file_system.to_bytes());
            Some(JobProblem { file_system, text })
        };
        let mut jobs = self.0.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.iter().filter_map(Weak::upgrade).filter_map(problem).take(PROBLEMS_MAX).collect()
    }
}

impl JobHealth {
    /// Runs one attempt, and logs its failure. `action` follows "file system NAME cannot".
    pub async fn attempt<T>(
        &self,
        action: &str,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Option<T> {
        let began = Instant::now();
        let done = work.await;
        let mut state = self.0.lock();
        let Err(error) = done else {
            (state.failing_since, state.problem) = (None, None);
            return done.ok();
        };
        tracing::warn!(file_system = %state.file_system, action, %error, "background job failed");
        // A job yields to the mounts, so a conflict with them is no failure.
        let is_conflict = matches!(error, FsError::Refused(libc::EAGAIN | libc::EBUSY));
        if !is_conflict && state.failing_since.get_or_insert(began).elapsed() >= FAILING_MIN {
            state.problem = Some(format!("cannot {action}: {error}"));
        }
        None
    }

    /// `text` follows "file system NAME".
    pub fn report(&self, text: String) {
        self.0.lock().problem = Some(text);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lasting_failure_is_reported_until_the_job_succeeds_or_ends() {
        let problems = Problems::default();
        let texts = || Vec::from_iter(problems.current().into_iter().map(|problem| problem.text));
        let job = problems.register(VolumeId::random());
        let fail = async |errno| {
            job.attempt("purge its trash", ready(Err::<(), _>(FsError::Refused(errno)))).await;
            tokio::time::sleep(FAILING_MIN).await;
        };
        for errno in [libc::EBUSY, libc::EAGAIN, libc::EIO] {
            fail(errno).await;
            assert_eq!(texts(), [""; 0]);
        }
        fail(libc::EIO).await;
        assert!(texts()[0].starts_with("cannot purge its trash: refused: Input/output error"));
        job.attempt("purge its trash", ready(Ok(()))).await;
        fail(libc::EIO).await;
        assert_eq!(texts(), [""; 0]);
        fail(libc::EIO).await;
        assert_eq!(texts().len(), 1);
        drop(job);
        assert_eq!(texts(), [""; 0]);
    }
}
