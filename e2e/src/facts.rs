//! Sets of one-line facts about a build, compared with those recorded for a release.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

#[derive(Debug, Default)]
pub struct Facts(BTreeSet<String>);

impl Facts {
    pub fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        ensure!(!text.is_empty(), "{} is empty", path.display());
        Ok(Self(text.lines().map(str::to_owned).collect()))
    }

    pub fn write(&self, path: &Path) -> Result<()> {
        let text: String = self.0.iter().map(|fact| format!("{fact}\n")).collect();
        fs::write(path, text).with_context(|| format!("write {}", path.display()))
    }

    pub fn add(&mut self, fact: String) {
        self.0.insert(fact);
    }

    pub fn contains(&self, fact: &str) -> bool {
        self.0.contains(fact)
    }

    /// The facts that begin with `prefix`.
    pub fn only(&self, prefix: &str) -> Self {
        Self(self.0.iter().filter(|fact| fact.starts_with(prefix)).cloned().collect())
    }

    /// Drops the facts that contain `words`.
    pub fn without(mut self, words: &str) -> Self {
        self.0.retain(|fact| !fact.contains(words));
        self
    }

    /// Adds `PATH: TYPE` for every key below `value`. A null records only that the key exists.
    pub fn add_types(&mut self, path: &str, value: &Value) {
        self.add(format!("{path} exists"));
        let kind = match value {
            Value::Null => return,
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(items) => {
                items.iter().for_each(|item| self.add_types(&format!("{path}[]"), item));
                "array"
            }
            Value::Object(fields) => {
                fields
                    .iter()
                    .for_each(|(key, field)| self.add_types(&format!("{path}.{key}"), field));
                "object"
            }
        };
        self.add(format!("{path}: {kind}"));
    }

    /// Fails with each released fact that no longer holds. New facts are accepted.
    pub fn ensure_includes(&self, released: &Facts) -> Result<()> {
        let missing = lines(released, self);
        ensure!(missing.is_empty(), "removed or changed since the release:\n{missing}");
        Ok(())
    }

    pub fn ensure_equal(&self, expected: &Facts) -> Result<()> {
        let (missing, unexpected) = (lines(expected, self), lines(self, expected));
        ensure!(self.0 == expected.0, "missing:\n{missing}unexpected:\n{unexpected}");
        Ok(())
    }
}

/// The facts of `one` that `other` lacks.
fn lines(one: &Facts, other: &Facts) -> String {
    one.0.difference(&other.0).map(|fact| format!("  {fact}\n")).collect()
}
