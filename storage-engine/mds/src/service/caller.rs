//! Authenticates callers by their client certificate and checks their role.

use curve_wire::pki::{Role, peer_identity};
use tonic::{Request, Status};

/// Wildcard name in a certificate that is shared by all processes of a role.
const ANY_NAME: &str = "*";

pub struct Caller {
    pub role: Role,
    pub name: String,
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.role.as_str(), self.name)
    }
}

impl Caller {
    /// The caller of a request made over mutual TLS.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let certificates = request.peer_certs();
        let first = certificates.as_ref().and_then(|certificates| certificates.first());
        let certificate =
            first.ok_or_else(|| Status::unauthenticated("a client certificate is required"))?;
        let (role, name) = peer_identity(certificate)
            .map_err(|error| Status::unauthenticated(error.to_string()))?;
        Ok(Self { role, name })
    }

    /// Like `of`, but fails unless the caller has one of `roles`.
    pub fn require<T>(request: &Request<T>, roles: &[Role]) -> Result<Self, Status> {
        let caller = Self::of(request)?;
        if roles.contains(&caller.role) {
            return Ok(caller);
        }
        let allowed: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
        let message = format!(
            "role {} may not make this request: allowed roles are {}",
            caller.role.as_str(),
            allowed.join(", ")
        );
        Err(Status::permission_denied(message))
    }

    /// A process may act only under its own name, and an agent only for its own node.
    pub fn require_name(&self, field: &str, name: &str) -> Result<(), Status> {
        if self.name == name || self.name == ANY_NAME {
            return Ok(());
        }
        let (role, own) = (self.role.as_str(), &self.name);
        let message = format!("{field} is {name:?}, but the certificate belongs to {role} {own:?}");
        Err(Status::permission_denied(message))
    }
}
