//! The credentials of the nodes' agents, and the list of nodes that the MDS enforces.
//!
//! A node's Secret has the UID of its Node, and the time of its first certificate. A Node that
//! registers again under the same name gets a new certificate, and the earlier ones are refused.

use std::collections::BTreeMap;

use curve_api::feature_level::Feature;
use curve_api::proto::{ListedNode, Nodes};
use curve_wire::pki::{Identity, Validity};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::cluster::names::ClusterKey;
use crate::cluster::observe::target::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::certificates::{CredentialsError, identity_in, tls_data};

/// Keys of a node's Secret. Version 0.3.0 wrote neither.
const NODE_UID: &str = "node-uid";
const VALID_FROM: &str = "valid-from";
/// One list is faster than more reads than this.
const SINGLE_READS_MAX: usize = 20;

#[derive(Debug)]
pub struct AgentCredential {
    pub identity: Identity,
    pub node_uid: String,
    pub valid_from_unix_secs: u64,
}

impl AgentCredential {
    /// `keep_or_issue` gets the node's Secret, unless an earlier Node has left it.
    pub fn of(
        node: &Node,
        secret: Option<&Secret>,
        keep_or_issue: impl FnOnce(Option<&Secret>) -> Result<Identity, CredentialsError>,
    ) -> Result<Self, CredentialsError> {
        let secret = secret.filter(|secret| belongs_to(secret, node));
        let identity = keep_or_issue(secret)?;
        Ok(Self {
            node_uid: node.uid().unwrap_or_default(),
            valid_from_unix_secs: secret.map_or_else(|| issued(&identity), valid_from),
            identity,
        })
    }

    pub fn data(&self) -> BTreeMap<String, ByteString> {
        let mut data = tls_data(&self.identity);
        data.insert(NODE_UID.into(), bytes(&self.node_uid));
        data.insert(VALID_FROM.into(), bytes(&self.valid_from_unix_secs.to_string()));
        data
    }
}

fn belongs_to(secret: &Secret, node: &Node) -> bool {
    match (text(secret, NODE_UID), secret.creation_timestamp().zip(node.creation_timestamp())) {
        (Some(uid), _) => Some(uid) == node.uid(),
        (None, created) => created.is_none_or(|(secret, node)| secret.0 >= node.0),
    }
}

fn issued(identity: &Identity) -> u64 {
    Validity::of(&identity.cert_pem).map_or(0, Validity::issued_unix_secs)
}

/// Never later than the current certificate, even if the clock has stepped back.
fn valid_from(secret: &Secret) -> u64 {
    let first = text(secret, VALID_FROM).and_then(|text| text.parse().ok()).unwrap_or(0);
    identity_in(secret).map_or(0, |identity| issued(&identity).min(first))
}

/// Reads the current Secrets of the nodes that have none of their own in `known`, by name.
pub async fn read_missing(
    key: &ClusterKey,
    nodes: &[Node],
    known: &BTreeMap<String, Secret>,
    context: &Context,
) -> Result<BTreeMap<String, Secret>, kube::Error> {
    let missing = Vec::from_iter(nodes.iter().filter_map(|node| {
        let name = key.node_secret(&node.name_any());
        known.get(&name).is_none_or(|secret| !belongs_to(secret, node)).then_some(name)
    }));
    let api = Api::<Secret>::namespaced(context.client.clone(), &context.settings.namespace);
    let mut found = Vec::new();
    if missing.len() > SINGLE_READS_MAX {
        let labels = format!("{},{LABEL_COMPONENT}=connection", key.selector());
        found = api.list(&ListParams::default().labels(&labels)).await?.items;
    } else {
        for name in missing {
            found.extend(api.get_opt(&name).await?.filter(|secret| key.owns(secret)));
        }
    }
    Ok(found.into_iter().map(|secret| (secret.name_any(), secret)).collect())
}

/// Tells the MDS which nodes exist. A failure is only logged, because the next round repeats it.
pub async fn publish(
    cluster: &CurveCluster,
    (nodes, read_at): (&[Node], Timestamp),
    secrets: &BTreeMap<String, Secret>,
    context: &Context,
) {
    if cluster.has_feature(Feature::NodeList)
        && let Err(error) = send(cluster, (nodes, read_at), secrets, context).await
    {
        let error = curve_wire::with_causes(&*error);
        tracing::warn!(error, "failed to send the list of nodes; will retry");
    }
}

async fn send(
    cluster: &CurveCluster,
    (nodes, read_at): (&[Node], Timestamp),
    secrets: &BTreeMap<String, Secret>,
    context: &Context,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let key = ClusterKey::of(cluster);
    let of = |node: &Node, secrets: &BTreeMap<String, Secret>| {
        let secret = secrets.get(&key.node_secret(&node.name_any()));
        secret.filter(|secret| belongs_to(secret, node)).map(valid_from)
    };
    // Only a certificate that has been stored may replace its predecessors.
    let written = read_missing(&key, nodes, secrets, context).await?;
    let listed = |node: &Node| ListedNode {
        name: node.name_any(),
        valid_from_unix_secs: of(node, secrets).or_else(|| of(node, &written)).unwrap_or(0),
    };
    let listed_unix_secs = read_at.as_second().unsigned_abs();
    let nodes = Nodes { nodes: nodes.iter().map(listed).collect(), listed_unix_secs };
    Ok(context.api.set_nodes(&find_target(cluster, context).await?, nodes).await?)
}
