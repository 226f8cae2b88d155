//! The labels that several controllers use.

pub const LABEL_COMPONENT: &str = "app.kubernetes.io/component";
pub const LABEL_HOSTNAME: &str = "kubernetes.io/hostname";
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";

/// Selects the agents' DaemonSet, with its pods and revisions.
pub const AGENT_SELECTOR: &str = "app.kubernetes.io/name=curve,app.kubernetes.io/component=agent";

/// On a node with local volumes that must move away before a drain may evict its chunkservers.
pub const LABEL_DRAIN_WAITS: &str = "curve.io/drain-waits-for-volumes";
