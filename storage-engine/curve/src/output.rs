//! Output formatting: tables, JSON and errors.

use anyhow::{Context, Result};
use curve_wire::proto::IoRates;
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

/// Formats a count compactly: 640, 1.1k, 12k.
pub fn count_text(count: u64) -> String {
    match count {
        ..1000 => count.to_string(),
        1000..10_000 => format!("{:.1}k", count as f64 / 1e3),
        10_000..1_000_000 => format!("{}k", count / 1000),
        _ => format!("{:.1}M", count as f64 / 1e6),
    }
}

/// Quotes text for a shell.
pub fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Empty for 0, which means that there was no IO.
pub fn latency_text(micros: u64) -> String {
    if micros == 0 { String::new() } else { format!("{:.1} ms", micros as f64 / 1e3) }
}

pub fn rates_json(rates: &IoRates) -> Value {
    let IoRates { reads, read_bytes, writes, written_bytes, write_us_p99, read_us_p99 } = rates;
    json!({
        "reads": reads,
        "read_bytes": read_bytes,
        "writes": writes,
        "written_bytes": written_bytes,
        "write_us_p99": write_us_p99,
        "read_us_p99": read_us_p99,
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
    match std::io::stdout().write_all(text.as_bytes()) {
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

/// Formats a binary UUID. Returns an empty string if it is nil or malformed.
pub fn id_text(bytes: &[u8]) -> String {
    match uuid::Uuid::from_slice(bytes) {
        Ok(id) if !id.is_nil() => id.to_string(),
        _ => String::new(),
    }
}

/// `2026-01-31T12:34:56Z`
pub fn time_text(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).map_or_else(|_| String::new(), |time| time.to_string())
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
    fn times_read_as_dates() {
        assert_eq!(time_text(0), "1970-01-01T00:00:00Z");
        assert_eq!(time_text(1_769_862_896_789), "2026-01-31T12:34:56Z");
        assert_eq!(time_text(u64::MAX), "");
    }
}
