//! Which agents' certificates are valid. The operator lists the Kubernetes nodes, and the MDS and
//! the data ports refuse the agents of all others. Pure.

use crate::pki::{ANY_NAME, Role, Validity, peer_identity};
use crate::proto::Nodes;

/// What an agent's certificate says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Agent {
    pub node: String,
    pub issued_unix_secs: u64,
}

impl Agent {
    /// Reads a verified certificate (DER). `None` unless it is that of one node's agent.
    pub fn of(der: &[u8]) -> Option<Self> {
        let (role, node) = peer_identity(der).ok()?;
        if role != Role::Agent || node == ANY_NAME {
            return None;
        }
        Some(Self { node, issued_unix_secs: Validity::of_der(der)?.issued_unix_secs() })
    }
}

impl Nodes {
    /// A certificate that is newer than the list is valid, so that a new node waits for no update.
    /// An empty list, as without Kubernetes, therefore refuses nothing.
    pub fn refuses(&self, agent: &Agent) -> bool {
        match self.valid_from(&agent.node) {
            Some(valid_from) => agent.issued_unix_secs < valid_from,
            None => agent.issued_unix_secs <= self.listed_unix_secs,
        }
    }

    /// `None` if the node is not listed.
    pub fn valid_from(&self, node: &str) -> Option<u64> {
        let at = self.nodes.binary_search_by(|listed| listed.name.as_str().cmp(node)).ok()?;
        Some(self.nodes[at].valid_from_unix_secs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::ListedNode;

    #[test]
    fn only_certificates_of_deleted_nodes_are_refused() {
        let listed = ListedNode { name: "a".into(), valid_from_unix_secs: 10 };
        let nodes = Nodes { nodes: vec![listed], listed_unix_secs: 20 };
        for (node, issued_unix_secs, is_refused) in
            [("a", 9, true), ("a", 10, false), ("b", 20, true), ("b", 21, false)]
        {
            let agent = Agent { node: node.into(), issued_unix_secs };
            assert_eq!(nodes.refuses(&agent), is_refused, "{agent:?}");
            assert!(!Nodes::default().refuses(&agent));
        }
    }
}
