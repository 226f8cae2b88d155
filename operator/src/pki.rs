//! Certificate authorities, the certificates that they issue, and the Secrets that store both.

pub mod authority;
pub mod certificates;
