//! What the CLI and the dashboard both report about a cluster: its volumes and file systems
//! (`inventory`), its claims (`claims`), and the wording of numbers and states (`text`). Knows nothing
//! of Kubernetes' API.

pub mod claims;
pub mod inventory;
pub mod text;
