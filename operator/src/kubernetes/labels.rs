//! The well-known labels of Kubernetes that several controllers use.

pub const LABEL_COMPONENT: &str = "app.kubernetes.io/component";
pub const LABEL_HOSTNAME: &str = "kubernetes.io/hostname";
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
