//! `status.phase` of all Curve resources: an enum in memory and a plain string in the API.

use serde::{Deserialize, Serialize};

/// A one-word summary of a resource's state.
///
/// Fields of this type need `#[schemars(with = "String")]`. The schema lists no values, so that
/// another version of the operator can store a phase that this one does not know.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(from = "String", into = "String")]
pub enum Phase {
    /// No phase has been written yet.
    #[default]
    Unset,
    Pending,
    /// Used only by CurveCluster.
    Progressing,
    Ready,
    /// The resource works, but does only part of what its spec says.
    Degraded,
    Failed,
    Deleting,
    /// A stored value that this version does not know.
    Other(String),
}

impl Phase {
    pub fn is_unset(&self) -> bool {
        *self == Self::Unset
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::Unset => "",
            Self::Pending => "Pending",
            Self::Progressing => "Progressing",
            Self::Ready => "Ready",
            Self::Degraded => "Degraded",
            Self::Failed => "Failed",
            Self::Deleting => "Deleting",
            Self::Other(text) => text,
        }
    }
}

impl From<String> for Phase {
    fn from(text: String) -> Self {
        match text.as_str() {
            "" => Self::Unset,
            "Pending" => Self::Pending,
            "Progressing" => Self::Progressing,
            "Ready" => Self::Ready,
            "Degraded" => Self::Degraded,
            "Failed" => Self::Failed,
            "Deleting" => Self::Deleting,
            _ => Self::Other(text),
        }
    }
}

impl From<Phase> for String {
    fn from(phase: Phase) -> Self {
        phase.as_str().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::crd::{CurvePoolStatus, definitions};

    #[test]
    fn known_unknown_and_absent_phases_round_trip() {
        for (stored, phase) in [
            (json!({}), Phase::Unset),
            (json!({"phase": "Pending"}), Phase::Pending),
            (json!({"phase": "Progressing"}), Phase::Progressing),
            (json!({"phase": "Ready"}), Phase::Ready),
            (json!({"phase": "Degraded"}), Phase::Degraded),
            (json!({"phase": "Failed"}), Phase::Failed),
            (json!({"phase": "Deleting"}), Phase::Deleting),
            (json!({"phase": "Migrating"}), Phase::Other("Migrating".into())),
        ] {
            let status: CurvePoolStatus = serde_json::from_value(stored.clone()).expect("a status");
            assert_eq!(status.phase, phase);
            assert_eq!(json!(status), stored);
        }
    }

    #[test]
    fn the_schema_is_a_plain_string() {
        for (file, definition) in definitions() {
            let schema = json!(definition.spec.versions[0].schema);
            let phase = &schema["openAPIV3Schema"]["properties"]["status"]["properties"]["phase"];
            let expected = json!({"type": "string", "description": phase["description"]});
            assert_eq!(*phase, expected, "{file}");
        }
    }
}
