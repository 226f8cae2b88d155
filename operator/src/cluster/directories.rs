//! The `hostPath` directories of a cluster. `scan` runs the Jobs that read them; `discovery` finds
//! earlier data in their reports, and `growth` the room for larger devices.

pub mod discovery;
pub mod growth;
pub mod scan;
