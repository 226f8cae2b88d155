//! Moves a block volume to another pool while it is in use. `state::volumes::moves` has the steps,
//! `copy` transfers the blocks of a round, and `pace` decides when the rounds end.
//!
//! An attempt may be dropped at any point. `plan::moves` then unseals the volume if necessary, and starts
//! another attempt, which continues the recorded round.

mod copy;
mod pace;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use curve_api::feature_level::Feature;
use curve_types::{CopysetId, Epoch, VolumeId};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use self::copy::{COPIER, Copier};
use self::pace::{Pace, Round};
use super::{commit_status, wait_for_splits};
use crate::log::{self, Empty, WireId, move_step::Kind};
use crate::node::Node;
use crate::node::chunkservers::{self, Chunkservers, CommitError};
use crate::plan::moves::step_command;
use crate::state::{Move, Volume};
use crate::view::moves::Progress;

/// How soon an attempt ends after its move was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Makes one attempt, and records its failure for the status.
pub async fn run(node: &Arc<Node>, volume: VolumeId, target: VolumeId) -> Result<(), Status> {
    let attempt = Attempt { node, volume, target, connections: node.chunkservers.separate() };
    let ended = async {
        while attempt.current().is_ok() {
            sleep(CANCEL_POLL_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        biased;
        result = attempt.run() => result,
        () = ended => Ok(()),
    };
    result.inspect_err(|status| {
        attempt.report(|progress| {
            status.message().clone_into(&mut progress.problem);
            // Slowing the writers down does not help a move that copies nothing.
            progress.write_limit = None;
        })
    })
}

struct Attempt<'a> {
    node: &'a Arc<Node>,
    volume: VolumeId,
    target: VolumeId,
    connections: Chunkservers,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.report(|progress| progress.is_switching = false);
        self.node.wake.notify_one();
    }
}

impl Attempt<'_> {
    fn current(&self) -> Result<(Volume, Move), Status> {
        let volume = self.node.state.read().volumes.get(&self.volume).cloned();
        let moving = volume.as_ref().and_then(|it| it.moving).filter(|it| it.target == self.target);
        volume.zip(moving).ok_or_else(|| Status::aborted("the move was cancelled"))
    }

    fn report(&self, change: impl FnOnce(&mut Progress)) {
        change(self.node.soft_state().moves.entry(self.target).or_default());
    }

    async fn log(&self, kind: Kind) -> Result<(), Status> {
        let (_, moving) = self.current()?;
        self.node.command(step_command(self.volume, moving, kind)).await.map(drop)
    }

    async fn run(&self) -> Result<(), Status> {
        let (volume, moving) = self.current()?;
        if volume.seal.is_closed() {
            return Ok(());
        }
        // Its duration does not tell how much was written since its snapshot.
        if moving.snapshot.is_some() {
            self.finish_round().await?;
        }
        let mut pace =
            Pace::new(self.node.soft_state().moves.get(&self.target).and_then(|it| it.write_limit));
        loop {
            let began = Instant::now();
            self.begin_round(false).await?;
            let bytes = self.finish_round().await?;
            let round = Round { bytes, took: began.elapsed() };
            match pace.on_round(Instant::now(), round) {
                Some(pause_max) => return self.switch(pause_max).await,
                None => self.report(|progress| progress.write_limit = pace.write_limit()),
            }
        }
    }

    async fn begin_round(&self, seals: bool) -> Result<(), Status> {
        let snapshot_id = VolumeId::random_colocated_with(self.volume).to_wire();
        self.log(Kind::BeginRound(log::BeginRound { snapshot_id, seals })).await
    }

    /// Returns the bytes that it has copied.
    async fn finish_round(&self) -> Result<u64, Status> {
        self.fence_writes_before(self.current()?.1.round).await?;
        let lock = self.node.lock_volume(self.volume).await;
        self.take_snapshot().await?;
        drop(lock);
        self.copy().await
    }

    /// Keeps the delayed writes of earlier rounds from overwriting newer data. Within a round, each
    /// block is written with only one content.
    async fn fence_writes_before(&self, round: u64) -> Result<(), Status> {
        let revoke = || chunkservers::revoke(self.node, self.target, COPIER, Epoch(round));
        self.in_all_copysets(self.target, revoke).await
    }

    /// The caller has locked the volume.
    async fn take_snapshot(&self) -> Result<(), Status> {
        let pair = &Vec::from_iter(self.current()?.1.snapshot.map(|it| (self.volume, it)));
        let take = || async move {
            let frozen = chunkservers::freeze(self.node, pair).await;
            chunkservers::thaw(self.node, pair).await;
            frozen
        };
        self.in_all_copysets(self.volume, take).await
    }

    /// Repeats a command if a copyset was split meanwhile, because the new one may lack it. Blocking
    /// splits instead would hold up the balancer for as long as a move takes.
    async fn in_all_copysets<F>(&self, id: VolumeId, commit: impl Fn() -> F) -> Result<(), Status>
    where
        F: Future<Output = Result<(), CommitError>>,
    {
        let mut committed = BTreeSet::<CopysetId>::new();
        loop {
            let volume = wait_for_splits(self.node, id).await?;
            let copysets = self.node.state.read().copysets.of_volume(id, &volume);
            if copysets == committed {
                return Ok(());
            }
            commit().await.map_err(commit_status)?;
            committed = copysets;
        }
    }

    async fn copy(&self) -> Result<u64, Status> {
        // After the snapshot, so that the size covers all of its writes.
        let (volume, moving) = self.current()?;
        let bytes = Copier::new(self, moving)?.copy(&volume).await?;
        self.log(Kind::EndRound(Empty {})).await?;
        self.report(|progress| {
            progress.percent = 0;
            progress.problem.clear();
        });
        Ok(bytes)
    }

    /// Runs the last round, unless it would pause the IO for longer than `pause_max`.
    async fn switch(&self, pause_max: Duration) -> Result<(), Status> {
        let _lock = self.node.lock_volume(self.volume).await;
        self.check_clients()?;
        self.report(|progress| progress.is_switching = true);
        self.begin_round(true).await?;
        let (volume, moving) = self.current()?;
        let began = Instant::now();
        let last_round = async {
            self.fence_writes_before(moving.round).await?;
            let seal = || chunkservers::seal(self.node, self.volume, volume.seal);
            self.in_all_copysets(self.volume, seal).await?;
            self.take_snapshot().await?;
            self.copy().await?;
            self.fence_writes_before(moving.round + 1).await
        };
        let Ok(copied) = timeout(pause_max, last_round).await else {
            tracing::info!(?pause_max, "the last round takes too long; resuming the volume's IO");
            return Ok(());
        };
        copied?;
        self.log(Kind::Switch(Empty {})).await?;
        let (rounds, pause) = (moving.round, began.elapsed());
        tracing::info!(rounds, ?pause, "moved a volume to another pool");
        Ok(())
    }

    /// A client of version 0.3.0 could not follow the volume.
    fn check_clients(&self) -> Result<(), Status> {
        let (volume, _) = self.current()?;
        let (soft_state, now) = (self.node.soft_state(), self.node.now());
        let can_follow = |id| {
            let build = soft_state.session_builds.get(id);
            build.is_some_and(|build| Feature::PoolMoves.is_enabled_at(build.feature_level))
        };
        let mut live = volume.sessions.iter().filter(|(id, _)| soft_state.is_live(**id, now));
        match live.find(|(id, _)| !can_follow(id)) {
            None => Ok(()),
            Some((_, session)) => Err(Status::unavailable(format!(
                "its client on {} has not reported version 0.4.0 or later",
                session.node
            ))),
        }
    }
}
