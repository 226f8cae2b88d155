//! Lists a build's public interface as facts, in one file for each kind.

mod help;
mod running;
mod schemas;

use std::path::Path;

use anyhow::Result;
use curve_e2e::facts::Facts;

pub use self::running::observed;

/// What `--help` and the source tree at `source` declare.
pub fn declared(source: &Path) -> Result<Vec<(&'static str, Facts)>> {
    Ok(vec![
        ("commands.txt", help::commands()?),
        ("crds.txt", schemas::crds(source)?),
        ("chart.txt", schemas::chart_values(source)?),
        ("protobuf.txt", schemas::protobuf(source)?),
        ("reference.txt", schemas::reference(source)?),
    ])
}
