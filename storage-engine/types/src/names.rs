//! Volume handles and cluster names, as exchanged by Kubernetes, the CSI driver and the agent.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{ClusterId, VolumeId};

/// Format version: the first field of every handle.
pub const HANDLE_VERSION: &str = "1";

/// The CSI `volume_id` of a block volume: `1/CLUSTER_UUID/VOLUME_UUID`. Immutable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct VolumeHandle {
    pub cluster: ClusterId,
    pub volume: VolumeId,
}

/// `NAMESPACE/NAME` of a CurveCluster. Parsing accepts only DNS labels, which are safe to use in
/// paths.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ClusterName {
    pub namespace: String,
    pub name: String,
}

/// A malformed handle or cluster name.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{text:?} is not a valid {kind}: expected {expected}")]
pub struct ParseNameError {
    text: String,
    kind: &'static str,
    expected: &'static str,
}

/// Returns `parsed` if `text` is its canonical form. Handles are used as keys, so another spelling
/// of the same UUID would count as a second volume. `kind` and `expected` go into the error.
pub fn require_canonical<T: fmt::Display>(
    parsed: Option<T>,
    text: &str,
    kind: &'static str,
    expected: &'static str,
) -> Result<T, ParseNameError> {
    let error = || ParseNameError { text: text.to_owned(), kind, expected };
    parsed.filter(|parsed| parsed.to_string() == text).ok_or_else(error)
}

impl fmt::Display for VolumeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HANDLE_VERSION}/{}/{}", self.cluster, self.volume)
    }
}

impl FromStr for VolumeHandle {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let fields: Vec<&str> = text.split('/').collect();
        let ids = match fields[..] {
            [HANDLE_VERSION, cluster, volume] => cluster.parse().ok().zip(volume.parse().ok()),
            _ => None,
        };
        let handle = ids.map(|(cluster, volume)| Self { cluster, volume });
        require_canonical(handle, text, "volume handle", "1/CLUSTER_UUID/VOLUME_UUID")
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl ClusterName {
    /// The ServiceAccount that may read a node's connection Secret. Only the node's name can contain
    /// dots, so the chart's admission policy can tell whose account it is.
    pub fn node_account(&self, node: &str) -> String {
        format!("curve.{}.{}.node.{node}", self.namespace, self.name)
    }
}

impl FromStr for ClusterName {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        match text.split_once('/') {
            Some((namespace, name)) if is_dns_label(namespace) && is_dns_label(name) => {
                Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
            }
            _ => Err(ParseNameError {
                text: text.to_owned(),
                kind: "CurveCluster name",
                expected: "NAMESPACE/NAME, for example curve/demo",
            }),
        }
    }
}

pub fn is_dns_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len())
        && text.bytes().all(is_allowed)
        && !text.starts_with('-')
        && !text.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_read_back_and_other_spellings_are_refused() {
        let handle = VolumeHandle { cluster: ClusterId::random(), volume: VolumeId::random() };
        assert_eq!(handle.to_string().parse(), Ok(handle));
        let upper = handle.to_string().to_uppercase();
        for text in ["", "1/a/b", "2/x", &format!("{handle}/"), &upper] {
            assert!(text.parse::<VolumeHandle>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_cluster_name_cannot_leave_its_directory() {
        assert_eq!("curve/demo".parse::<ClusterName>().expect("valid").name, "demo");
        for text in ["", "demo", "../demo", "a/b/c", "a/..", "A/b"] {
            assert!(text.parse::<ClusterName>().is_err(), "{text}");
        }
    }
}
