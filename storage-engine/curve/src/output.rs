//! Output formatting: tables, JSON and errors, all with control characters escaped.

use anyhow::{Context, Result};
use curve_api::proto::{IoRates, Stall};
use curve_report::inventory::Entry;
use curve_report::text::id_text;
use curve_wire::terminal::{escape, escape_line};
use serde_json::{Value, json};

/// How results are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Table,
    /// Machine-readable JSON.
    Json,
}

/// Selects the output format.
#[derive(clap::Args, Debug)]
pub struct OutputArgs {
    /// Output format.
    #[arg(short, long, value_enum, default_value_t, global = true)]
    pub output: Format,
}

/// Columns as wide as their widest cell; the last one is not padded.
pub fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let escape_row = |row: &Vec<String>| Vec::from_iter(row.iter().map(|cell| escape_line(cell)));
    let rows = &Vec::from_iter(rows.iter().map(escape_row));
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([head[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |cells: Vec<&str>| {
        let padded = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        padded.collect::<Vec<_>>().join("  ").trim_end().to_owned() + "\n"
    };
    let mut text = line(head.to_vec());
    for row in rows {
        text += &line(row.iter().map(String::as_str).collect());
    }
    text
}

/// Quotes text for a shell.
pub fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

pub fn rates_json(rates: &IoRates) -> Value {
    let IoRates { reads, read_bytes, writes, written_bytes, write_us_p99, read_us_p99, .. } = rates;
    let stall = match rates.stall() {
        Stall::None => None,
        Stall::FileData => Some("file_data"),
        Stall::Space => Some("space"),
        Stall::Copyset => Some("copyset"),
    };
    json!({
        "stall": stall,
        "reads": reads,
        "read_bytes": read_bytes,
        "writes": writes,
        "written_bytes": written_bytes,
        "write_us_p99": write_us_p99,
        "read_us_p99": read_us_p99,
    })
}

pub fn entry_json(entry: &Entry) -> Value {
    let claims =
        entry.claims.iter().map(|claim| json!({"namespace": claim.namespace, "name": claim.name}));
    json!({
        "name": entry.name,
        "id": id_text(&entry.id),
        "kind": entry.kind(),
        "store": entry.store,
        "size": entry.size,
        "claims": Value::from_iter(claims),
        "pods": entry.pods,
        "nodes": entry.nodes,
        "rates": entry.rates.as_ref().map(rates_json),
    })
}

/// Prints `json` or `text`, depending on `format`. A broken pipe is not an error.
pub fn print(
    format: Format,
    json: impl FnOnce() -> Value,
    text: impl FnOnce() -> String,
) -> Result<()> {
    use std::io::Write;
    let text = match format {
        Format::Json => serde_json::to_string_pretty(&json()).context("encode JSON")? + "\n",
        Format::Table => text(),
    };
    match std::io::stdout().write_all(escape(&text).as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).context("write to stdout")
        }
        _ => Ok(()),
    }
}

/// `error: what failed: why`.
pub fn print_error(error: &anyhow::Error) {
    eprintln!("error: {error:#}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [vec!["a".into(), "10 GiB".into()], vec!["longer".into(), String::new()]];
        assert_eq!(table(&["NAME", "SIZE"], &rows), "NAME    SIZE\na       10 GiB\nlonger\n");
    }

    #[test]
    fn foreign_text_stays_in_its_cell_and_json_keeps_its_value() {
        let name = "\u{1b}[2J\n\u{9b}";
        assert_eq!(table(&["NAME"], &[vec![name.into()]]), "NAME\n\\u001b[2J\\u000a\\u009b\n");
        let printed = escape(&json!(name).to_string());
        assert!(printed.is_ascii());
        assert_eq!(serde_json::from_str::<Value>(&printed).expect("JSON"), name);
    }
}
