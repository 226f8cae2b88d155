//! To the MDS, a file system is a metadata volume and, unless its data is in a bucket, a data
//! volume. These functions apply to both.

use curve_client::{MdsClient, Session};
use curve_types::VolumeId;

use crate::error::{FsError, malformed};

pub fn volume_id(raw: &[u8]) -> Result<VolumeId, FsError> {
    let id = raw.try_into().map_err(|_| malformed())?;
    Ok(VolumeId::from_bytes(id))
}

/// Best effort: a session that is not renewed expires.
pub async fn end_session(mds: &MdsClient, session: &Session) {
    if let Err(error) = mds.detach(session.id, session.volume).await {
        let (volume, session) = (session.volume, session.id);
        tracing::warn!(%error, %volume, %session, "failed to end the session at the MDS");
    }
}
