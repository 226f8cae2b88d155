//! Errors of MDS calls.

use curve_api::feature_level::check_cluster_level;
use thiserror::Error;
use tonic::{Code, Status};

/// An error returned by the MDS, or a failure to reach it.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{step}: {message}")]
pub struct MdsError {
    /// The operation, e.g. "create volume".
    pub step: &'static str,
    pub kind: MdsErrorKind,
    /// The server's message or the transport error.
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MdsErrorKind {
    NotFound,
    AlreadyExists,
    FailedPrecondition,
    /// A pool is full or a limit is reached.
    Exhausted,
    InvalidArgument,
    PermissionDenied,
    /// No MDS leader answered in time. The call may or may not have taken effect.
    Unavailable,
    /// The MDS failed, or sent a response that this version does not understand.
    Internal,
}

impl MdsError {
    pub(crate) fn of_status(step: &'static str, status: &Status) -> Self {
        let kind = match status.code() {
            Code::NotFound => MdsErrorKind::NotFound,
            Code::AlreadyExists => MdsErrorKind::AlreadyExists,
            Code::FailedPrecondition => MdsErrorKind::FailedPrecondition,
            Code::ResourceExhausted => MdsErrorKind::Exhausted,
            Code::InvalidArgument | Code::OutOfRange => MdsErrorKind::InvalidArgument,
            Code::PermissionDenied | Code::Unauthenticated => MdsErrorKind::PermissionDenied,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
                MdsErrorKind::Unavailable
            }
            Code::Ok | Code::Unknown | Code::Internal | Code::Unimplemented | Code::DataLoss => {
                MdsErrorKind::Internal
            }
        };
        let message = match status.code() {
            Code::Unimplemented => "this MDS version does not support the call",
            _ => status.message(),
        };
        Self { step, kind, message: message.to_owned() }
    }

    /// Refuses a reply from a cluster whose feature level is below the floor.
    pub(crate) fn check_level(step: &'static str, level: u32) -> Result<(), Self> {
        let kind = MdsErrorKind::FailedPrecondition;
        check_cluster_level(level).map_err(|message| Self { step, kind, message })
    }

    pub(crate) fn malformed(step: &'static str, what: impl std::fmt::Display) -> Self {
        Self { step, kind: MdsErrorKind::Internal, message: what.to_string() }
    }

    pub(crate) fn config(message: String) -> Self {
        Self { step: "connect to the MDS", kind: MdsErrorKind::InvalidArgument, message }
    }

    pub(crate) fn unavailable(step: &'static str, message: String) -> Self {
        Self { step, kind: MdsErrorKind::Unavailable, message }
    }
}
