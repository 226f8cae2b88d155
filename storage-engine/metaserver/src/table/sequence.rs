//! Works around the recovery of sequence numbers in fjall 3.1.
//!
//! fjall recovers its counter from the live keyspaces alone and ignores its catalog, in which each
//! deleted keyspace leaves a tombstone. It also reuses keyspace ids. A keyspace created after a
//! restart can therefore rank below the tombstone of its id, and the next recovery deletes it.

use std::io;
use std::path::Path;

use fjall::{AbstractTree, Database};
use lsm_tree::{Config, SequenceNumberCounter};

/// The catalog is keyspace 0.
const CATALOG_DIR: &str = "keyspaces/0";

/// Raises the counter of a database that was just opened in `dir` above every catalog entry.
pub(super) fn recover(database: &Database, dir: &Path) -> io::Result<()> {
    // fjall does not expose the catalog. A second handle is safe here: the database holds the
    // directory's lock, and writes the catalog only when a keyspace is created or deleted.
    let unused = SequenceNumberCounter::default;
    let catalog = Config::new(dir.join(CATALOG_DIR), unused(), unused()).open();
    if let Some(highest) = catalog.map_err(io::Error::other)?.get_highest_seqno() {
        database.supervisor.seqno.fetch_max(highest + 1);
    }
    Ok(())
}
