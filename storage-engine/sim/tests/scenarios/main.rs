//! Scripted scenarios on a simulated cluster, one module per subject.

mod budgets;
mod power_loss;
