//! Durations in the CRDs, which are strings that match `DURATION_PATTERN`.

use std::ops::RangeInclusive;

use curve_types::DURATION_UNITS;
use kube::core::Rule;

/// A rule for a duration field. CEL's `duration` knows neither days nor weeks, so this adds up the
/// number before each unit. It does not iterate over `findAll`, because the API server finds no
/// bound for the cost of that. It therefore counts a repeated unit once; the operator checks again.
pub(super) fn within(secs: RangeInclusive<u64>) -> Rule {
    let terms = DURATION_UNITS.map(|(length, names)| {
        let number = format!("self.find('[0-9.]+ ?{}').find('[0-9.]+')", names[0]);
        format!("double('0' + {number}) * {length}.0")
    });
    let (min, max) = secs.into_inner();
    Rule::new(format!("[{}].all(secs, secs >= {min}.0 && secs <= {max}.0)", terms.join(" + ")))
}
