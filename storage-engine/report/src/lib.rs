//! What the CLI and the dashboard both report about a cluster: its volumes and file systems
//! (`inventory`), and the wording of numbers and states (`text`). Knows nothing of Kubernetes' API.

pub mod inventory;
pub mod text;
