//! Tests of the chart and the CRDs.

mod chart;
mod crds;
mod rules;
