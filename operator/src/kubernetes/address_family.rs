//! Whether pods have IPv4 or IPv6 addresses.

/// Address family of pods, for listening and for writing `ADDRESS:PORT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressFamily {
    V4,
    V6,
}

impl AddressFamily {
    /// Infers the family from the API server's address as seen by a pod.
    pub fn of_address(address: &str) -> Self {
        if address.contains(':') { Self::V6 } else { Self::V4 }
    }

    /// `ADDRESS:PORT` of all interfaces.
    pub fn listen(self, port: u16) -> String {
        match self {
            Self::V4 => format!("0.0.0.0:{port}"),
            Self::V6 => format!("[::]:{port}"),
        }
    }

    /// `ADDRESS:PORT` for an address that kubelet fills in.
    pub fn with_port(self, address: &str, port: u16) -> String {
        match self {
            Self::V4 => format!("{address}:{port}"),
            Self::V6 => format!("[{address}]:{port}"),
        }
    }
}
