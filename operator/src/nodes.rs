//! The controllers that act on nodes: the rolling update of the agents, and the release of lost nodes.

pub mod agents;
pub mod node_loss;
