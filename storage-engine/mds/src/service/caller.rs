//! Authenticates callers by their client certificate and checks their role.

use curve_api::file::host_of;
use curve_types::{ByteSize, Portal, VolumeId};
use curve_wire::nodes::Agent;
use curve_wire::pki::{ANY_NAME, Role, peer_identity, peer_volumes};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tonic::body::Body;
use tonic::{Request, Status};

/// The roles that send copies of the state, or lists of claims.
const LARGE_SENDERS: [Role; 3] = [Role::Admin, Role::Operator, Role::Chunkserver];
/// For all other roles. Their largest request has the 64 KiB of a bucket's CA certificates.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Bounds a request by its sender's role. A service sees the role only after the body is decoded.
pub fn limit_body(request: http::Request<Body>) -> http::Request<Body> {
    let head = Request::from_parts(Default::default(), request.extensions().clone(), ());
    if Caller::require(&head, &LARGE_SENDERS).is_ok() {
        return request;
    }
    let explain = |error: Box<dyn std::error::Error + Send + Sync>| {
        if !error.is::<LengthLimitError>() {
            return Status::from_error(error);
        }
        let limit = ByteSize(REQUEST_BYTES_MAX as u64);
        Status::permission_denied(format!("this role may not send a request of more than {limit}"))
    };
    request.map(|body| Body::new(Limited::new(body, REQUEST_BYTES_MAX).map_err(explain)))
}

pub struct Caller {
    pub role: Role,
    pub name: String,
    /// Those that a gateway may use. A tenant's certificate lists one if it is that of a restore.
    pub volumes: Vec<VolumeId>,
    /// Set for the agent of one node.
    pub agent: Option<Agent>,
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
        let volumes = match role {
            Role::Gateway | Role::Tenant => peer_volumes(certificate).unwrap_or_default(),
            _ => Vec::new(),
        };
        let agent = (role == Role::Agent).then(|| Agent::of(certificate)).flatten();
        Ok(Self { role, name, agent, volumes })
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

    /// A gateway may use only the volumes in its certificate, and act only for the `node` of a
    /// gateway. Other roles pass.
    pub fn confine_gateway(&self, volume: VolumeId, node: Option<&str>) -> Result<(), Status> {
        let message = match node {
            _ if self.role != Role::Gateway => return Ok(()),
            _ if !self.volumes.contains(&volume) => {
                format!("the certificate of {self} does not list volume {volume}")
            }
            Some(node) if Portal::of_node(node).is_none() => {
                format!("node is {node:?}: {self} may act only for iSCSI gateways")
            }
            _ => return Ok(()),
        };
        Err(Status::permission_denied(message))
    }

    /// Whether the caller may renew or close a session of `node`.
    pub fn require_session(&self, volume: VolumeId, node: &str) -> Result<(), Status> {
        match self.role {
            Role::Agent => self.require_name("node of the session", host_of(node)),
            _ => self.confine_gateway(volume, Some(node)),
        }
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
