//! iSCSI names, addresses and credentials, as the gateway, the operator and the MDS read them.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

pub const ISCSI_PORT: u16 = 3260;
/// The default start of target names.
pub const ISCSI_TARGET_PREFIX: &str = "iqn.2026-12.io.curve";
/// RFC 7143, 4.2.7.1.
const NAME_LEN_MAX: usize = 223;
/// Starts the node name of a gateway's sessions. No Kubernetes node has an underscore in its name.
const NODE_PREFIX: &str = "iscsi_";
/// Keeps that node name within the MDS's 128 bytes.
const HOST_LEN_MAX: usize = 116;
/// RFC 7143, 9.2.1, requires 96 bits on an unencrypted connection.
const PASSWORD_LEN_MIN: usize = 12;
const CHAP_VALUE_LEN_MAX: usize = 255;

/// The name of an initiator or target, in lower case: names are case-insensitive.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct IscsiName(String);

impl IscsiName {
    /// The target `PREFIX:NAME`. Volume names may have underscores, which iSCSI names may not.
    pub fn target(prefix: &str, name: &str) -> Result<Self, String> {
        format!("{prefix}:{}", name.replace('_', "-")).parse()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for IscsiName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.trim().to_lowercase();
        let has_type = ["iqn.", "eui.", "naa."].iter().any(|kind| name.starts_with(kind));
        // Initiators derive their names from host names, underscores included.
        let is_allowed = |c: char| c.is_alphanumeric() || "-.:_".contains(c);
        if has_type && name.len() <= NAME_LEN_MAX && name.chars().all(is_allowed) {
            return Ok(Self(name));
        }
        Err(format!(
            "{text:?} is not an iSCSI name: expected iqn., eui. or naa. and then letters, digits, \
             '-', '.' or ':', at most {NAME_LEN_MAX} bytes"
        ))
    }
}

impl fmt::Display for IscsiName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The address at which initiators reach a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Portal {
    host: String,
    port: u16,
}

impl Portal {
    /// The node name under which this gateway attaches volumes. Other gateways read from it where
    /// to redirect logins, so the encoding must not change.
    pub fn node(&self) -> String {
        format!("{NODE_PREFIX}{}_{}", self.host.replace(':', "_"), self.port)
    }

    /// `None` if the node is not a gateway.
    pub fn of_node(node: &str) -> Option<Self> {
        let (host, port) = node.strip_prefix(NODE_PREFIX)?.rsplit_once('_')?;
        Some(Self { host: host.replace('_', ":"), port: port.parse().ok()? })
    }
}

impl From<SocketAddr> for Portal {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port() }
    }
}

impl FromStr for Portal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let invalid = || {
            format!(
                "{text:?} is not an address that initiators can connect to: expected HOST or \
                 HOST:PORT, with a host of at most {HOST_LEN_MAX} characters"
            )
        };
        let bare =
            text.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| (ip, ISCSI_PORT).into());
        if let Ok(address) = bare.or_else(|_| text.parse::<SocketAddr>()) {
            let is_usable = !address.ip().is_unspecified() && address.port() != 0;
            return is_usable.then(|| address.into()).ok_or_else(invalid);
        }
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| invalid())?),
            None => (text, ISCSI_PORT),
        };
        let is_name = host.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        let is_valid = is_name && (1..=HOST_LEN_MAX).contains(&host.len()) && port != 0;
        is_valid.then(|| Self { host: host.to_lowercase(), port }).ok_or_else(invalid)
    }
}

impl fmt::Display for Portal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[derive(Clone)]
pub struct ChapUser {
    pub name: String,
    pub password: String,
}

#[derive(Clone)]
pub struct ChapSecrets {
    pub initiator: ChapUser,
    /// For mutual CHAP.
    pub target: Option<ChapUser>,
}

impl ChapSecrets {
    /// Reads the keys of a Secret or the files of a directory through `get`. A byte order mark and
    /// surrounding white space are ignored. Errors never show a password.
    pub fn read(get: impl Fn(&str) -> Result<Option<Vec<u8>>, String>) -> Result<Self, String> {
        let value = |key: &str, len_min: usize| -> Result<Option<String>, String> {
            let Some(bytes) = get(key)? else { return Ok(None) };
            let text =
                std::str::from_utf8(&bytes).map(|text| text.trim_start_matches('\u{feff}').trim());
            let text = text.ok().filter(|text| !text.contains(char::is_control));
            let text = text.ok_or_else(|| format!("{key} is not one line of UTF-8 text"))?;
            match text.len() {
                len if (len_min..=CHAP_VALUE_LEN_MAX).contains(&len) => Ok(Some(text.to_owned())),
                len => Err(format!(
                    "{key} has {len} bytes: expected {len_min} to {CHAP_VALUE_LEN_MAX}"
                )),
            }
        };
        let user = |name, password| match (value(name, 1)?, value(password, PASSWORD_LEN_MIN)?) {
            (Some(name), Some(password)) => Ok(Some(ChapUser { name, password })),
            (None, None) => Ok(None),
            _ => Err(format!("only one of {name} and {password} is present: expected both")),
        };
        let initiator = user("username", "password")?.ok_or("username and password are missing")?;
        let target = user("mutualUsername", "mutualPassword")?;
        if target.as_ref().is_some_and(|target| target.password == initiator.password) {
            return Err("mutualPassword equals password: they must differ".to_owned());
        }
        Ok(Self { initiator, target })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portals_keep_their_node_names() {
        for (typed, shown, node) in [
            (" 10.0.0.1 ", "10.0.0.1:3260", "iscsi_10.0.0.1_3260"),
            ("GW-1.example:1", "gw-1.example:1", "iscsi_gw-1.example_1"),
            ("fd00::1", "[fd00::1]:3260", "iscsi_fd00__1_3260"),
            ("[::1]:7", "[::1]:7", "iscsi___1_7"),
        ] {
            let portal: Portal = typed.parse().expect(typed);
            assert_eq!((&*portal.to_string(), &*portal.node()), (shown, node));
            assert_eq!(Portal::of_node(node), Some(portal));
        }
        for bad in ["", "0.0.0.0:3260", "a:0", "a:b", "a b", "iscsi://a"] {
            assert!(bad.parse::<Portal>().is_err(), "{bad}");
        }
    }

    #[test]
    fn chap_secrets_are_read_as_editors_save_them_and_weak_ones_are_refused() {
        let read = |values: &[&str]| {
            let keys = ["username", "password", "mutualUsername", "mutualPassword"];
            let find = |key: &str| keys.iter().zip(values).find(|(own, _)| **own == key);
            ChapSecrets::read(|key| Ok(find(key).map(|(_, value)| value.as_bytes().to_vec())))
        };
        let user = read(&["\u{feff}host\r\n", "twelve bytes\n"]).expect("valid").initiator;
        assert_eq!((&*user.name, &*user.password), ("host", "twelve bytes"));
        for (values, error) in [
            (&[][..], "missing"),
            (&["a", "short"], "password has 5 bytes"),
            (&["a", "twelve bytes", "b"], "expected both"),
            (&["a", "twelve bytes", "b", "twelve bytes"], "must differ"),
        ] {
            assert!(read(values).is_err_and(|found| found.contains(error)), "{error}");
        }
    }
}
