//! Which initiators may log in.

use std::io::ErrorKind;
use std::path::PathBuf;

use curve_types::{ChapSecrets, IscsiName};

pub enum Authentication {
    None,
    /// CHAP, with the credentials in this directory. Each login reads them again.
    Chap(PathBuf),
}

pub struct Access {
    pub authentication: Authentication,
    /// Empty to allow every name.
    pub initiators: Vec<IscsiName>,
}

impl Access {
    /// `None` if logins need no authentication.
    pub fn secrets(&self) -> Result<Option<ChapSecrets>, String> {
        let Authentication::Chap(dir) = &self.authentication else { return Ok(None) };
        let secrets =
            ChapSecrets::read(|file| match curve_wire::input::read_text(dir.join(file)) {
                Ok(text) => Ok(Some(text.into_bytes())),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(format!("read {file}: {error}")),
            });
        secrets.map(Some).map_err(|cause| format!("CHAP credentials in {}: {cause}", dir.display()))
    }

    pub(crate) fn allows(&self, initiator: &str) -> bool {
        self.initiators.is_empty() || self.initiators.iter().any(|name| name.as_str() == initiator)
    }
}
