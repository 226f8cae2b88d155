//! The usage error of a command line that does not select one cluster.

#[derive(Debug)]
pub struct NoCluster(pub String);

impl std::fmt::Display for NoCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoCluster {}
