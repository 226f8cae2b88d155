//! Detects that the MDS state is older than what the servers know, as after every MDS was started
//! from a backup of its disk. Such a state would have newer copysets deleted, and would reuse ids
//! and epochs, so the leader stops serving for the rest of its term.

use curve_types::CopysetId;
use tokio::sync::watch;
use tonic::Status;

use crate::state::State;

/// What a server of this cluster has learned from its MDS.
pub struct Knowledge<'a> {
    pub server: &'a str,
    /// The version of the newest copy of the state that it knows of.
    pub version: u64,
    /// The highest id among its replicas.
    pub last_copyset: Option<CopysetId>,
}

impl Knowledge<'_> {
    /// Describes what `state` lacks. The server must have reported before the last read barrier.
    fn beyond(&self, state: &State) -> Option<String> {
        let Self { server, version, last_copyset } = self;
        if *version > state.version {
            return Some(format!("{server} knows of {} later changes", version - state.version));
        }
        let unknown = last_copyset.filter(|id| !state.copysets.was_allocated(*id))?;
        Some(format!("{server} has the later copyset {unknown}"))
    }
}

/// The last term in which the state was found to be outdated, and the error for all its requests.
/// A deposed leader that is merely behind therefore serves again once it is re-elected.
#[derive(Default)]
pub struct Outdated(watch::Sender<Option<(u64, String)>>);

impl Outdated {
    /// Fails, now and for the rest of `term`, if a server knows more than `state` does.
    pub fn compare(&self, term: u64, state: &State, known: &Knowledge<'_>) -> Result<(), Status> {
        let Some(evidence) = known.beyond(state) else { return Ok(()) };
        let message = format!(
            "the MDS state is outdated: {evidence}; if the MDS disks were restored from a backup, \
             delete mds.device of every MDS, restart them together, and run `curve cluster restore`"
        );
        self.0.send_if_modified(|found| {
            let is_new = found.as_ref().is_none_or(|(earlier, _)| *earlier < term);
            if is_new {
                tracing::error!(term, error = message, "the MDS leader stops serving");
                *found = Some((term, message.clone()));
            }
            is_new
        });
        Err(Status::unavailable(message))
    }

    /// The error is retryable, so that attached volumes keep working as in any outage of the MDS.
    pub fn check(&self, term: u64) -> Result<(), Status> {
        match &*self.0.borrow() {
            Some((found_in, message)) if *found_in == term => Err(Status::unavailable(message)),
            _ => Ok(()),
        }
    }

    /// Resolves once the state has been found to be outdated in `term`.
    pub async fn wait(&self, term: u64) {
        let mut found = self.0.subscribe();
        // This fails only without a sender, and `self` has it.
        let _ = found.wait_for(|found| found.as_ref().is_some_and(|it| it.0 == term)).await;
    }
}
