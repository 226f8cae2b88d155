//! pgbench on a database in a directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use xtask::command;

pub const WORKS: [&str; 2] = ["pgbench read-write", "pgbench read-only"];

/// Prints the transactions per second, read-write and then read-only.
const PGBENCH: &str = r#"
PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
export PGDATA=$PWD/postgres PGHOST=@curve-bench-$$
install -d -o postgres "$PGDATA"
run() { runuser -u postgres -- "$@"; }
run initdb --no-sync >&2
run pg_ctl start -s -l "$PGDATA/log" -o "-k $PGHOST -c listen_addresses= -c shared_buffers=64MB"
trap 'run pg_ctl stop -s -m immediate; rm -r "$PGDATA"' EXIT
run pgbench --initialize --quiet --scale 20
for script in tpcb-like select-only; do
  run pgbench -b $script -c 4 -j 2 -T 15 | awk '$1 == "tps" {print $3}'
done
"#;

/// Transactions per second, in the order of `WORKS`.
pub fn rates(directory: &Path) -> Result<[f64; 2]> {
    let text = command::output(Command::new("sh").args(["-ec", PGBENCH]).current_dir(directory))
        .context("run pgbench of Debian's postgresql")?;
    let (first, second) = text.trim().split_once('\n').context("pgbench has failed")?;
    Ok([first.parse()?, second.parse()?])
}
