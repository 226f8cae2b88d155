//! The progress of a move to another pool, as users read it.

use std::fmt;

use curve_types::ByteSize;

use crate::proto::PoolMove;

impl fmt::Display for PoolMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pool, host, round, percent, write_limit, problem } = self;
        write!(f, "moving to {pool}")?;
        if !host.is_empty() {
            write!(f, " on {host}")?;
        }
        match (round, write_limit) {
            _ if !problem.is_empty() => write!(f, ": {problem}"),
            (0, _) => write!(f, ": waiting to start"),
            (_, 0) => write!(f, ": round {round}, {percent} %"),
            _ => write!(
                f,
                ": round {round}, {percent} %, writes limited to {}/s",
                ByteSize(*write_limit)
            ),
        }
    }
}
