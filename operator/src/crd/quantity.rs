//! Sizes in the CRDs, written like any Kubernetes quantity: `1.5Ti`, `3.84T`, `1e9` or an integer.
//!
//! The CEL rules here belong on the object that has the size field, and parse at most one quantity
//! each. Kubernetes 1.33 ignores `maxLength` when it estimates the cost of an int-or-string, so one
//! parse in a list of 16 node sets takes half of a rule's budget. On the field itself, a type test
//! costs as much as a parse, and the cost of `string(self)` has no bound.

use std::borrow::Cow;
use std::fmt;

use curve_types::{ByteSize, ParseSizeError};
use kube::core::Rule;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// The quantity grammar without negative numbers. Two digits of exponent exceed every size.
const PATTERN: &str =
    r"^\+?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][+-]?[0-9]{1,2})?$";

/// A number of bytes, in the spelling of the manifest.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(untagged)]
pub enum Quantity {
    Integer(i64),
    Text(String),
}

impl Quantity {
    /// Fails for a negative size and for one beyond 64 bits.
    pub fn bytes(&self) -> Result<ByteSize, ParseSizeError> {
        self.to_string().parse()
    }

    /// The bytes of an optional field. The error names it.
    pub fn of_field(field: &str, value: Option<&Self>) -> Result<Option<u64>, String> {
        value
            .map(|value| value.bytes().map(|size| size.0))
            .transpose()
            .map_err(|error| format!("{field}: {error}"))
    }
}

/// Formats bytes as a rounded Kubernetes quantity, for display.
pub fn quantity(bytes: u64) -> String {
    ByteSize(bytes).to_string().replace(' ', "").replace("iB", "i")
}

/// Formats bytes as an exact Kubernetes quantity, with a suffix only if it divides evenly.
pub fn exact_quantity(bytes: u64) -> String {
    let units = [("Ti", 40), ("Gi", 30), ("Mi", 20)];
    let fitting = units.iter().find(|(_, shift)| bytes > 0 && bytes.is_multiple_of(1 << shift));
    fitting.map_or_else(|| bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(bytes) => bytes.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}

impl JsonSchema for Quantity {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "CurveQuantity".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"x-kubernetes-int-or-string": true, "maxLength": 32, "pattern": PATTERN})
    }
}

/// Refuses a `field` below `mebibytes`.
pub(super) fn at_least(field: &str, mebibytes: u64) -> Rule {
    let bytes = mebibytes << 20;
    Rule::new(format!(
        "!has(self.{field}) || (type(self.{field}) == int ? self.{field} >= {bytes} : \
         !quantity(self.{field}).isLessThan(quantity('{mebibytes}Mi')))"
    ))
}
