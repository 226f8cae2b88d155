//! Scripted scenarios on a simulated cluster, one module per subject.

mod power_loss;
