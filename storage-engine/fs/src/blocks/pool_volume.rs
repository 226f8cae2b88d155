//! The hidden volume with a file system's blocks in a pool.

use std::time::Duration;

use curve_client::{BlockError, MdsClient, Session, Volume};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// As long as IO to an open volume waits.
const OPEN_WAIT: Duration = Duration::from_secs(60);
const OPEN_PAUSE: Duration = Duration::from_secs(1);

pub struct PoolVolume {
    pub session: Session,
    /// `None` while the volume is being opened.
    opened: watch::Receiver<Option<Result<Volume, BlockError>>>,
}

impl PoolVolume {
    pub async fn open(mds: &MdsClient, session: Session) -> Result<Self, BlockError> {
        let volume = Volume::open(mds.clone(), session.clone()).await?;
        Ok(Self { session, opened: watch::channel(Some(Ok(volume))).1 })
    }

    /// Opens the volume in the background, because that needs every copyset of the pool. Meanwhile
    /// the mount must answer the kernel, and keep its locks and open orphans alive.
    pub fn resume(mds: &MdsClient, session: Session) -> Self {
        let (sender, opened) = watch::channel(None);
        let (mds, own) = (mds.clone(), session.clone());
        // A failed attempt has sent only no-ops, so the next can use the same incarnation.
        let open = async move {
            loop {
                match Volume::open(mds.clone(), own.clone()).await {
                    Err(BlockError::Unavailable { .. }) => sleep(OPEN_PAUSE).await,
                    done => return done,
                }
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                done = open => drop(sender.send(Some(done))),
                () = sender.closed() => {}
            }
        });
        Self { session, opened }
    }

    async fn opened(&self) -> Result<Volume, BlockError> {
        let mut opened = self.opened.clone();
        let done = opened.wait_for(Option::is_some).await.ok().and_then(|done| done.clone());
        done.unwrap_or(Err(BlockError::Closed))
    }

    pub async fn volume(&self) -> Result<Volume, BlockError> {
        timeout(OPEN_WAIT, self.opened()).await.unwrap_or_else(|_| {
            Err(BlockError::Unavailable { last: "the data volume is not open yet".to_owned() })
        })
    }

    pub fn is_ended(&self) -> bool {
        let opened = self.opened.borrow();
        opened.as_ref().is_some_and(|done| done.as_ref().map_or(true, Volume::is_ended))
    }

    pub async fn ended(&self) -> BlockError {
        match self.opened().await {
            Ok(volume) => volume.ended().await,
            Err(error) => error,
        }
    }
}
