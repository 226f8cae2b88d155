//! `curve fs gc`.

use std::collections::BTreeMap;

use anyhow::Result;
use curve_client::MdsClient;
use curve_fs::{Garbage, Maintenance};
use curve_types::ByteSize;
use serde_json::{Value, json};

use crate::output::{self, Format, table};

/// One category of garbage.
struct Sort {
    /// Key in JSON output.
    key: &'static str,
    /// Labels for one item in the list and for the category in the summary.
    singular: &'static str,
    plural: &'static str,
    /// Inode or block numbers, each with whether it is due for deletion.
    found: BTreeMap<u64, bool>,
    bytes: Option<u64>,
}

impl Sort {
    fn all(Garbage { orphans, blocks, leaked }: Garbage) -> [Self; 3] {
        let bytes = Some(leaked.values().sum());
        let leaked = leaked.into_keys().map(|block| (block, true)).collect();
        [
            (["unnamed", "inode", "orphan inodes"], orphans, None),
            (["blocks", "block", "unreferenced blocks"], blocks, None),
            (["left_over", "upload", "interrupted uploads"], leaked, bytes),
        ]
        .map(|([key, singular, plural], found, bytes)| Self {
            key,
            singular,
            plural,
            found,
            bytes,
        })
    }

    fn due(&self) -> usize {
        self.found.values().filter(|is_due| **is_due).count()
    }
}

/// Finds garbage and prints a summary. Lists it if `is_dry`; otherwise runs the collector, and
/// counts the items that it has deleted.
pub async fn run(mds: &MdsClient, name: &str, is_dry: bool, format: Format) -> Result<()> {
    let work = async |file_system: &Maintenance| {
        let found = file_system.find_garbage().await?;
        Ok(if is_dry { found } else { file_system.delete_garbage(&found).await? })
    };
    let sorts = Sort::all(super::maintain(mds, name, work).await?);
    output::print(format, || to_json(&sorts, is_dry), || to_text(&sorts, is_dry))
}

fn to_json(sorts: &[Sort], is_dry: bool) -> Value {
    let one = |sort: &Sort| {
        let mut all = json!({"found": sort.found.len(), "bytes": sort.bytes});
        all[if is_dry { "due" } else { "deleted" }] = sort.due().into();
        if is_dry {
            let listed = |(number, is_due)| json!({"number": number, "due": is_due});
            all["list"] = sort.found.iter().map(listed).collect();
        }
        (sort.key, all)
    };
    sorts.iter().map(one).collect()
}

fn to_text(sorts: &[Sort], is_dry: bool) -> String {
    let mut text = String::new();
    for Sort { singular, found, .. } in sorts.iter().filter(|_| is_dry) {
        for (number, is_due) in found {
            text +=
                &format!("{singular} {number}: {}\n", if *is_due { "due" } else { "not due yet" });
        }
    }
    let row = |sort: &Sort| {
        let size = sort.bytes.map(|bytes| ByteSize(bytes).to_string()).unwrap_or_default();
        vec![sort.plural.to_owned(), sort.found.len().to_string(), sort.due().to_string(), size]
    };
    let rows: Vec<_> = sorts.iter().map(row).collect();
    text + &table(&["GARBAGE", "FOUND", if is_dry { "DUE" } else { "DELETED" }, "SIZE"], &rows)
}
