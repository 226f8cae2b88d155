//! The archive of a support bundle. Everything that enters it is redacted.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use serde_json::Value;

use super::redact;
use crate::progress;

const FETCHES_IN_FLIGHT: usize = 8;
/// Requests to a dead node get no reply.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Bundle {
    archive: tar::Builder<GzEncoder<File>>,
    directory: String,
    failures: Vec<String>,
    bar: ProgressBar,
}

impl Bundle {
    pub fn create(path: &Path, directory: String) -> Result<Self> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = file.with_context(|| format!("create {}", path.display()))?;
        let archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        Ok(Self { archive, directory, failures: Vec::new(), bar: progress::percent("gather") })
    }

    /// Adds a file, or notes why it is missing. Fails only if the archive cannot be written.
    pub fn add(&mut self, name: &str, contents: Result<String>) -> Result<()> {
        self.bar.set_message(name.to_owned());
        let text = match contents {
            Ok(text) => redact::text(&text),
            Err(error) => {
                self.failures.push(format!("{name}: {error:#}\n"));
                return Ok(());
            }
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        let path = format!("{}/{name}", self.directory);
        self.archive.append_data(&mut header, path, text.as_bytes()).context("write the bundle")
    }

    pub fn add_json(&mut self, name: &str, contents: Result<Value>) -> Result<()> {
        self.add(
            name,
            contents.map(|mut value| {
                redact::object(&mut value);
                format!("{value:#}\n")
            }),
        )
    }

    /// Fetches and adds files, several at a time.
    pub async fn add_all(
        &mut self,
        files: impl ExactSizeIterator<Item = (String, impl Future<Output = Result<String>>)>,
    ) -> Result<()> {
        self.bar.set_position(0);
        self.bar.set_length(files.len() as u64);
        let fetches = stream::iter(files)
            .map(async |(name, fetch)| (name, tokio::time::timeout(FETCH_TIMEOUT, fetch).await));
        let mut fetches = fetches.buffer_unordered(FETCHES_IN_FLIGHT);
        while let Some((name, contents)) = fetches.next().await {
            self.add(&name, contents.unwrap_or_else(|_| Err(anyhow!("timed out"))))?;
            self.bar.inc(1);
        }
        Ok(())
    }

    /// Returns the number of files that are missing.
    pub fn finish(mut self) -> Result<usize> {
        self.add("errors.txt", Ok(self.failures.concat()))?;
        self.archive.into_inner().and_then(GzEncoder::finish).context("write the bundle")?;
        Ok(self.failures.len())
    }
}
