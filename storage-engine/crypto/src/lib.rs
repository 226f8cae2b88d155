//! The ciphers for data at rest; see `FORMAT.md`. Nothing here stores or transports a key.
//!
//! [`SectorCipher`] encrypts block volumes without changing their size. [`UnitCipher`] encrypts and
//! authenticates everything else.

mod key;
mod sectors;
mod units;

pub use key::{KEY_LEN, KeyId, SecretKey};
pub use sectors::{SECTOR_LEN, SectorCipher};
pub use units::{Context, UnitCipher};
