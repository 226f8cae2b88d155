//! Addresses of the other devices, from the MDS's latest device map.

use std::collections::HashMap;

use curve_raft::Resolve;
use curve_types::DeviceId;
use parking_lot::RwLock;

/// Each newer device map replaces the entire contents.
#[derive(Debug, Default)]
pub struct AddressBook(RwLock<Book>);

#[derive(Debug, Default)]
struct Book {
    version: u64,
    addresses: HashMap<DeviceId, String>,
}

impl AddressBook {
    /// Version of the map in use; 0 before the first.
    pub fn version(&self) -> u64 {
        self.0.read().version
    }

    /// Installs a device map, unless the current one is newer.
    pub fn replace(&self, version: u64, addresses: HashMap<DeviceId, String>) {
        let mut book = self.0.write();
        if version >= book.version {
            *book = Book { version, addresses };
        }
    }
}

impl Resolve for AddressBook {
    fn address(&self, device: DeviceId) -> Option<String> {
        let book = self.0.read();
        book.addresses.get(&device).cloned()
    }
}
