//! The well-known labels of Kubernetes that several controllers use.

pub const LABEL_COMPONENT: &str = "app.kubernetes.io/component";
pub const LABEL_HOSTNAME: &str = "kubernetes.io/hostname";
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";

/// Selects the agents' DaemonSet, with its pods and revisions.
pub const AGENT_SELECTOR: &str = "app.kubernetes.io/name=curve,app.kubernetes.io/component=agent";
