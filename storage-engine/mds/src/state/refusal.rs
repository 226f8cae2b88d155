//! The results of commands, and the validation of the names and ids in them.

use bytes::Bytes;
use curve_types::{DeviceId, VolumeId};

use crate::log::{Empty, WireId, answer};

/// Maximum length of any name, in bytes.
const NAME_LEN_MAX: usize = 128;

/// The result of applying a command.
pub(super) type Applied = Result<answer::Kind, Refusal>;

/// Why a command was rejected, leaving the state unchanged. The message is shown to users.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub reason: Reason,
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    Invalid = 1,
    NotFound = 2,
    AlreadyExists = 3,
    Precondition = 4,
    Exhausted = 5,
    Forbidden = 6,
    /// The same request may succeed later.
    NotReady = 7,
}

impl Refusal {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

impl Reason {
    /// Inverse of `self as u32`.
    pub fn from_code(code: u32) -> Self {
        let all = [
            Self::NotFound,
            Self::AlreadyExists,
            Self::Precondition,
            Self::Exhausted,
            Self::Forbidden,
            Self::NotReady,
        ];
        all.into_iter().find(|reason| *reason as u32 == code).unwrap_or(Self::Invalid)
    }
}

pub(super) fn done() -> Applied {
    Ok(answer::Kind::Done(Empty {}))
}

pub(super) fn invalid(message: String) -> Refusal {
    Refusal::new(Reason::Invalid, message)
}

pub(super) fn malformed(field: &str) -> Refusal {
    Refusal::new(Reason::Invalid, format!("{field} must be 16 bytes that are not all zero"))
}

pub(super) fn device_id(raw: &Bytes) -> Result<DeviceId, Refusal> {
    DeviceId::from_wire(raw).ok_or_else(|| malformed("device_id"))
}

pub(super) fn volume_id(raw: &Bytes) -> Result<VolumeId, Refusal> {
    VolumeId::from_wire(raw).ok_or_else(|| malformed("volume id"))
}

/// Names appear in addresses, labels and file names: letters, digits, `-`, `_` and `.`, beginning
/// and ending with a letter or digit.
pub fn validate_name(field: &str, name: &str) -> Result<(), Refusal> {
    let inner = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let valid = name.len() <= NAME_LEN_MAX
        && name.chars().all(inner)
        && edge(name.chars().next())
        && edge(name.chars().next_back());
    if valid {
        return Ok(());
    }
    let shown: String = name.chars().take(NAME_LEN_MAX).collect();
    let message = format!(
        "{field} is {shown:?}: expected 1 to {NAME_LEN_MAX} letters, digits, '-', '_' or '.', \
         beginning and ending with a letter or digit"
    );
    Err(Refusal::new(Reason::Invalid, message))
}
