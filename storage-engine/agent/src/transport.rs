//! Chooses how a volume becomes a block device on this node.

use std::path::Path;
use std::str::FromStr;

use curve_attach::nbd::NbdDriver;

use crate::AgentError;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// NBD where it is available, else FUSE and loop.
    Auto,
    Nbd,
    FuseLoop,
}

impl Transport {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Nbd => "nbd",
            Self::FuseLoop => "fuse-loop",
        }
    }
}

impl FromStr for Transport {
    type Err = AgentError;

    fn from_str(text: &str) -> Result<Self, AgentError> {
        let mut all = [Self::Auto, Self::Nbd, Self::FuseLoop].into_iter();
        let found = all.find(|transport| transport.as_str().eq_ignore_ascii_case(text.trim()));
        found.ok_or_else(|| AgentError::UnknownTransport(text.to_owned()))
    }
}

/// The agent's setting, and what the kernel offers.
pub(crate) struct Transports {
    setting: Transport,
    /// The driver, or why it is unavailable.
    nbd: Result<NbdDriver, String>,
}

impl Transports {
    /// Blocks. A loaded driver is opened under any setting, because it may have devices to resume.
    pub fn detect(setting: Transport, host_network: Option<&Path>) -> Self {
        let nbd = match setting == Transport::FuseLoop && !NbdDriver::is_loaded() {
            true => Err("the agent runs with --transport fuse-loop".to_owned()),
            false => NbdDriver::open(host_network).map_err(|error| error.to_string()),
        };
        if let Err(cause) = &nbd {
            tracing::info!(cause, "the kernel's NBD driver is not used");
        }
        Self { setting, nbd }
    }

    pub fn nbd(&self) -> Result<&NbdDriver, AgentError> {
        self.nbd.as_ref().map_err(|cause| AgentError::NoNbd(cause.clone()))
    }

    /// The transport of new attachments. Never `Auto`.
    pub fn preferred(&self) -> Transport {
        resolve(self.setting, self.nbd.is_ok())
    }

    /// The driver for a new attachment; `None` for FUSE and loop.
    pub fn choose(&self, requested: Option<Transport>) -> Result<Option<&NbdDriver>, AgentError> {
        match resolve(requested.unwrap_or(self.setting), self.nbd.is_ok()) {
            Transport::Nbd => self.nbd().map(Some),
            Transport::Auto | Transport::FuseLoop => Ok(None),
        }
    }
}

fn resolve(wanted: Transport, has_nbd: bool) -> Transport {
    match wanted {
        Transport::Auto if has_nbd => Transport::Nbd,
        Transport::Auto => Transport::FuseLoop,
        explicit => explicit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nbd_needs_the_driver() {
        assert_eq!(resolve(Transport::Auto, true), Transport::Nbd);
        assert_eq!(resolve(Transport::Auto, false), Transport::FuseLoop);
        assert_eq!(resolve(Transport::FuseLoop, true), Transport::FuseLoop);
        let node = Transports { setting: Transport::Nbd, nbd: Err("no module".into()) };
        let error = node.choose(None).expect_err("no driver").to_string();
        assert!(error.contains("no module"), "{error}");
    }
}
