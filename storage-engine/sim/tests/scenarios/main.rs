//! Scripted scenarios on a simulated cluster, one module per subject.

mod budgets;
mod mount_timers;
mod power_loss;
