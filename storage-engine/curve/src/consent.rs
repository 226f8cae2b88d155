//! The flag with which a user accepts that a command destroys data that is still needed.

use curve_client::MdsClient;

#[derive(clap::Args, Clone, Copy)]
pub struct Consent {
    /// Proceed even if Kubernetes objects or a restore still need the data.
    #[arg(long)]
    pub accept_data_loss: bool,
}

impl Consent {
    /// A client whose deletions and rollbacks the MDS checks, unless the flag is given.
    pub fn client(self, mds: &MdsClient) -> MdsClient {
        mds.with_consent(self.accept_data_loss)
    }
}
