//! Scripted scenarios on a simulated cluster, one module per subject.

mod budgets;
mod chunkserver;
mod metaserver;
mod power_loss;
mod probes;
