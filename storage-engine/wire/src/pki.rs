//! The cluster's certificate authority, and the identities it issues.
//!
//! A certificate's organization is the role, its common name the process or node; its DNS name is
//! `ROLE.curve.internal`, which clients verify instead of an address, since pods change theirs.
//! A gateway's certificate has a further DNS name for each of its volumes.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use curve_types::VolumeId;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use thiserror::Error;
use x509_parser::extensions::GeneralName;

/// File names inside a TLS directory, those of a Kubernetes TLS Secret.
pub const CA_FILE: &str = "ca.crt";
pub const CERT_FILE: &str = "tls.crt";
pub const KEY_FILE: &str = "tls.key";
/// In the same directory, for an MDS only: 64 hexadecimal digits.
pub const CLUSTER_KEY_FILE: &str = "cluster.key";
/// File name and Secret key of the master keys, which only the MDS has.
pub const MASTER_KEY_FILE: &str = "master.key";

/// The name in a certificate that all processes of a role share.
pub const ANY_NAME: &str = "*";

/// Certificates are backdated by this much, for machines whose clock is behind.
const BACKDATE: Duration = Duration::from_secs(3600);

/// Follows a volume's id in the DNS names of a gateway's certificate.
const VOLUME_SUFFIX: &str = ".volume.curve.internal";

/// When a certificate was issued, and for how long.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    pub issued: SystemTime,
    pub lifetime: Duration,
}

impl Validity {
    /// Of the first certificate in `pem`; `None` if it cannot be parsed.
    pub fn of(pem: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
        Self::of_der(&pem.contents)
    }

    pub(crate) fn of_der(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let time = |seconds: i64| UNIX_EPOCH + Duration::from_secs(seconds.max(0).unsigned_abs());
        let issued = time(certificate.validity().not_before.timestamp()) + BACKDATE;
        let expires = time(certificate.validity().not_after.timestamp());
        Some(Self { issued, lifetime: expires.duration_since(issued).unwrap_or_default() })
    }

    pub fn issued_unix_secs(self) -> u64 {
        self.issued.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
    }

    pub fn age(self, now: SystemTime) -> Duration {
        now.duration_since(self.issued).unwrap_or_default()
    }

    pub fn remaining(self, now: SystemTime) -> Duration {
        self.lifetime.saturating_sub(self.age(now))
    }

    /// The operator renews a certificate after a third of its lifetime. The rest is for the new one
    /// to reach its process, and for outages of the operator.
    pub fn is_due(self, now: SystemTime) -> bool {
        self.age(now) >= self.lifetime / 3
    }

    fn apply_to(self, params: &mut CertificateParams) {
        let issued =
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(self.issued_unix_secs());
        (params.not_before, params.not_after) = (issued - BACKDATE, issued + self.lifetime);
    }
}

/// The kind of a process, which determines its permissions.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Role {
    Mds,
    Chunkserver,
    Agent,
    Csi,
    Operator,
    /// An administrator using the CLI.
    Admin,
    /// May read the status and list volumes and file systems, but not their data or keys.
    Viewer,
    /// May read metrics, nothing else.
    Metrics,
    /// May use the volumes and file systems of one tenant.
    Tenant,
    /// An iSCSI gateway. May attach the volumes that its certificate lists.
    Gateway,
}

impl Role {
    const ALL: [Self; 10] = [
        Self::Mds,
        Self::Chunkserver,
        Self::Agent,
        Self::Csi,
        Self::Operator,
        Self::Admin,
        Self::Viewer,
        Self::Metrics,
        Self::Tenant,
        Self::Gateway,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mds => "mds",
            Self::Chunkserver => "chunkserver",
            Self::Agent => "agent",
            Self::Csi => "csi",
            Self::Operator => "operator",
            Self::Admin => "admin",
            Self::Viewer => "viewer",
            Self::Metrics => "metrics",
            Self::Tenant => "tenant",
            Self::Gateway => "gateway",
        }
    }

    /// The DNS name in the certificates of this role.
    pub fn server_name(self) -> String {
        format!("{}.curve.internal", self.as_str())
    }
}

impl FromStr for Role {
    type Err = PkiError;

    fn from_str(text: &str) -> Result<Self, PkiError> {
        let found = Self::ALL.into_iter().find(|role| role.as_str() == text);
        found.ok_or_else(|| PkiError::UnknownRole(text.to_owned()))
    }
}

/// Why certificates could not be generated, stored or parsed.
#[derive(Debug, Error)]
pub enum PkiError {
    #[error("generate a certificate")]
    Generate(#[from] rcgen::Error),
    #[error("read {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("write {path}")]
    Write { path: PathBuf, source: std::io::Error },
    #[error("the peer's certificate cannot be parsed")]
    Parse,
    #[error(
        "role {0:?} is not one of mds, chunkserver, agent, csi, operator, admin, viewer, metrics, \
         tenant, gateway"
    )]
    UnknownRole(String),
}

/// A certificate authority. Its key never leaves the process or Secret that holds it.
#[derive(Clone, PartialEq, Eq)]
pub struct Authority {
    cert_pem: String,
    key_pem: String,
}

/// A process's certificate, private key and trusted CAs, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    pub ca_pem: String,
    pub cert_pem: String,
    pub key_pem: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(…)")
    }
}

/// `ring` has assembly for P-256, but not for rcgen's default, P-384, which slows every handshake.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

impl Authority {
    /// A new authority for the cluster of that name.
    pub fn generate(cluster: &str) -> Result<Self, PkiError> {
        Self::generate_for(cluster, None)
    }

    /// Without a `validity`, the authority never expires.
    pub fn generate_for(cluster: &str, validity: Option<Validity>) -> Result<Self, PkiError> {
        let key = new_key()?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::OrganizationName, "curve");
        params.distinguished_name.push(DnType::CommonName, cluster);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        validity.into_iter().for_each(|validity| validity.apply_to(&mut params));
        let cert = params.self_signed(&key)?;
        Ok(Self { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
    }

    /// Loads an existing authority.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Self {
        Self { cert_pem: cert_pem.to_owned(), key_pem: key_pem.to_owned() }
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// A certificate for `name` in `role`, valid for servers and clients.
    pub fn issue(&self, role: Role, name: &str) -> Result<Identity, PkiError> {
        self.issue_for(role, name, None)
    }

    /// Without a `validity`, the certificate never expires.
    pub fn issue_for(
        &self,
        role: Role,
        name: &str,
        validity: Option<Validity>,
    ) -> Result<Identity, PkiError> {
        self.issue_with_volumes((role, name), &[], validity)
    }

    /// As `issue_for`. `volumes` confine the roles `gateway` and `tenant`.
    pub fn issue_with_volumes(
        &self,
        (role, name): (Role, &str),
        volumes: &[VolumeId],
        validity: Option<Validity>,
    ) -> Result<Identity, PkiError> {
        let mut names = vec![role.server_name()];
        if role == Role::Gateway {
            // Scrapers know gateways by this name. It grants no permission.
            names.push(Role::Admin.server_name());
        }
        names.extend(volumes.iter().map(|id| format!("{id}{VOLUME_SUFFIX}")));
        let issuer = Issuer::from_ca_cert_pem(&self.cert_pem, KeyPair::from_pem(&self.key_pem)?)?;
        let key = new_key()?;
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::OrganizationName, role.as_str());
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        validity.into_iter().for_each(|validity| validity.apply_to(&mut params));
        let cert = params.signed_by(&key, &issuer)?;
        Ok(Identity {
            ca_pem: self.cert_pem.clone(),
            cert_pem: cert.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

impl Identity {
    /// Whether the operator should have published a renewed certificate by now.
    pub fn is_due(&self) -> bool {
        Validity::of(&self.cert_pem).is_some_and(|validity| validity.is_due(SystemTime::now()))
    }

    /// Reads `ca.crt`, `tls.crt` and `tls.key` of a directory.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        let read = |name: &str| {
            let path = dir.join(name);
            crate::input::read_text(&path).map_err(|source| PkiError::Read { path, source })
        };
        Ok(Self { ca_pem: read(CA_FILE)?, cert_pem: read(CERT_FILE)?, key_pem: read(KEY_FILE)? })
    }

    /// Inverse of `load`. Creates the directory if needed; only the owner can read the files.
    pub fn save(&self, dir: &Path) -> Result<(), PkiError> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |source| PkiError::Write { path, source }
        };
        std::fs::create_dir_all(dir).map_err(at(dir))?;
        write_private(&dir.join(CA_FILE), &self.ca_pem)?;
        write_private(&dir.join(CERT_FILE), &self.cert_pem)?;
        write_private(&dir.join(KEY_FILE), &self.key_pem)
    }
}

/// Atomically writes a file that only its owner may read.
pub fn write_private(path: &Path, text: &str) -> Result<(), PkiError> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let new = path.with_extension("new");
    options
        .open(&new)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        })
        .and_then(|()| std::fs::rename(&new, path))
        .map_err(|source| PkiError::Write { path: path.to_owned(), source })
}

/// Generates the root of the data-plane keys, in the format of `cluster.key`.
pub fn generate_cluster_key() -> String {
    crate::auth::Key::random().to_hex()
}

/// Returns the role and name in a verified client certificate (DER).
pub fn peer_identity(der: &[u8]) -> Result<(Role, String), PkiError> {
    let (_, cert) = x509_parser::parse_x509_certificate(der).map_err(|_| PkiError::Parse)?;
    let subject = cert.subject();
    let mut organizations = subject.iter_organization();
    let mut names = subject.iter_common_name();
    let organization = organizations.next().and_then(|attribute| attribute.as_str().ok());
    let name = names.next().and_then(|attribute| attribute.as_str().ok());
    let (Some(organization), Some(name)) = (organization, name) else {
        return Err(PkiError::Parse);
    };
    Ok((organization.parse()?, name.to_owned()))
}

/// Returns the volumes that a verified client certificate (DER) lists.
pub fn peer_volumes(der: &[u8]) -> Result<Vec<VolumeId>, PkiError> {
    let (_, cert) = x509_parser::parse_x509_certificate(der).map_err(|_| PkiError::Parse)?;
    let extension = cert.subject_alternative_name().map_err(|_| PkiError::Parse)?;
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    let volume = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => name.strip_suffix(VOLUME_SUFFIX)?.parse().ok(),
        _ => None,
    };
    Ok(names.filter_map(volume).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    #[test]
    fn an_issued_certificate_names_role_and_node() {
        let authority = Authority::generate("demo").expect("authority");
        let again = Authority::from_pem(authority.cert_pem(), authority.key_pem());
        let identity = again.issue(Role::Agent, "node-1").expect("issue");
        let der = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes()).expect("pem");
        let (role, name) = peer_identity(&der).expect("identity");
        assert_eq!((role, name.as_str()), (Role::Agent, "node-1"));
    }

    #[test]
    fn new_keys_are_p256_even_under_an_authority_with_another_curve() {
        let curve = |pem: &str| KeyPair::from_pem(pem).expect("key").algorithm();
        let new = Authority::generate("demo").expect("authority");
        assert_eq!(curve(new.key_pem()), &PKCS_ECDSA_P256_SHA256);

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("key");
        let cert = CertificateParams::default().self_signed(&key).expect("certificate");
        let existing = Authority::from_pem(&cert.pem(), &key.serialize_pem());
        let identity = existing.issue(Role::Agent, "node-1").expect("issue");
        assert_eq!(curve(&identity.key_pem), &PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn roles_read_back_from_their_names() {
        for role in Role::ALL {
            assert_eq!(role.as_str().parse::<Role>().expect("role"), role);
        }
        assert!("root".parse::<Role>().is_err());
    }
}
