//! The feature level of a CurveCluster, by its status.

use curve_api::feature_level::{FLOOR, Feature};

use super::CurveCluster;

impl CurveCluster {
    /// `None` until an MDS has answered. The operator of version 0.1.0 wrote no level.
    pub fn feature_level(&self) -> Option<u32> {
        let status = self.status.as_ref()?;
        status.feature_level.or((!status.cluster_id.is_empty()).then_some(0))
    }

    pub fn has_feature(&self, feature: Feature) -> bool {
        self.feature_level().is_some_and(|level| feature.is_enabled_at(level))
    }

    /// Whether it is below `FLOOR`, or held there. Its servers and agents may then be too old to
    /// work with programs of this version.
    pub fn is_below_level_min(&self) -> bool {
        [self.feature_level(), self.spec.feature_level].iter().flatten().any(|it| *it < FLOOR)
    }
}
