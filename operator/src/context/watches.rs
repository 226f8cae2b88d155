//! The collections that grow with the number of nodes or claims, and are therefore read from watches.

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::ObjectMeta;
use kube::{Api, Client};

use crate::kubernetes::cluster_key::LABEL_CLUSTER;
use crate::kubernetes::labels::{AGENT_SELECTOR, LABEL_COMPONENT};
use crate::kubernetes::node;
use crate::kubernetes::watched::Watched;

/// All but the Nodes and the claims are in the operator's namespace.
pub(crate) struct Watches {
    pub nodes: Watched<Node>,
    /// Those without a `dataSourceRef` have only their names.
    pub claims: Watched<PersistentVolumeClaim>,
    pub agents: Watched<Pod>,
    /// The connection Secrets of all clusters, and the objects that grant access to them.
    pub connections: Watched<Secret>,
    pub accounts: Watched<ServiceAccount>,
    pub roles: Watched<Role>,
    pub role_bindings: Watched<RoleBinding>,
}

impl Watches {
    pub fn new(client: &Client, namespace: &str) -> Self {
        let (client, connections) = (|| client.clone(), format!("{LABEL_COMPONENT}=connection"));
        Self {
            nodes: Watched::new(Api::all(client()), "", node::strip),
            claims: Watched::new(Api::all(client()), "", strip_claim),
            agents: Watched::new(Api::namespaced(client(), namespace), AGENT_SELECTOR, |_| ()),
            connections: Watched::new(Api::namespaced(client(), namespace), &connections, |_| ()),
            accounts: Watched::new(Api::namespaced(client(), namespace), LABEL_CLUSTER, |_| ()),
            roles: Watched::new(Api::namespaced(client(), namespace), LABEL_CLUSTER, |_| ()),
            role_bindings: Watched::new(
                Api::namespaced(client(), namespace),
                LABEL_CLUSTER,
                |_| (),
            ),
        }
    }

    /// Never returns.
    pub async fn follow(&self) {
        let Self { nodes, claims, agents, connections, accounts, roles, role_bindings } = self;
        tokio::join!(
            nodes.follow(),
            claims.follow(),
            agents.follow(),
            connections.follow(),
            accounts.follow(),
            roles.follow(),
            role_bindings.follow(),
        );
    }
}

fn strip_claim(claim: &mut PersistentVolumeClaim) {
    if claim.spec.as_ref().is_none_or(|spec| spec.data_source_ref.is_none()) {
        let ObjectMeta { name, namespace, .. } = std::mem::take(claim).metadata;
        claim.metadata = ObjectMeta { name, namespace, ..ObjectMeta::default() };
    }
}
