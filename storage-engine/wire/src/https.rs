//! TLS for the servers outside a cluster, which are S3 and Vault.
//!
//! `openssl req -x509` and MinIO's `certgen` make a server's certificate its own CA. Go and OpenSSL
//! clients accept that, but webpki refuses it, so a configured certificate is compared directly.

use std::sync::Arc;

pub use rustls::ClientConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::tls::crypto_provider;

/// The certificates that a user has configured, of CAs or of the server itself.
#[derive(Clone, Debug, Default)]
pub struct Trusted(Vec<CertificateDer<'static>>);

impl Trusted {
    /// `None` unless `pem` is well-formed and has a certificate.
    pub fn from_pem(pem: &[u8]) -> Option<Self> {
        let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok()?;
        (!all.is_empty()).then_some(Self(all))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Trusts only these certificates.
    pub fn alone(&self) -> Result<ClientConfig, Error> {
        crate::tls::install_crypto_provider();
        let mut roots = RootCertStore::empty();
        self.0.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        let chains =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider()).build();
        self.config(chains.map_err(|error| Error::General(error.to_string()))?)
    }

    /// Also trusts the system's CAs, which it reads from disk.
    pub fn with_system_roots(&self) -> Result<ClientConfig, Error> {
        crate::tls::install_crypto_provider();
        let provider = crypto_provider();
        let chains =
            rustls_platform_verifier::Verifier::new_with_extra_roots(self.0.clone(), provider)?;
        self.config(Arc::new(chains))
    }

    fn config(&self, chains: Arc<dyn ServerCertVerifier>) -> Result<ClientConfig, Error> {
        let verifier = Arc::new(Verifier { trusted: self.clone(), chains });
        let builder = ClientConfig::builder_with_provider(crypto_provider());
        let builder = builder.with_safe_default_protocol_versions()?.dangerous();
        let mut config = builder.with_custom_certificate_verifier(verifier).with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }
}

#[derive(Debug)]
struct Verifier {
    trusted: Trusted,
    /// Verifies all other certificates, and every handshake's signature.
    chains: Arc<dyn ServerCertVerifier>,
}

/// A configured certificate needs no chain, but must be valid now and name the server.
fn verify_configured(
    der: &CertificateDer<'_>,
    server: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    let (validity, now) = (parsed.validity(), now.as_secs().cast_signed());
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    // By default, `openssl req` writes only a common name.
    let mut names = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    if matches!(parsed.subject_alternative_name(), Ok(None))
        && names.any(|name| name.eq_ignore_ascii_case(&server.to_str()))
    {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, server)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusted.0.iter().any(|it| it[..] == end_entity[..]) {
            verify_configured(end_entity, server, now)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.chains.verify_server_cert(end_entity, intermediates, server, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};
    use rustls::ServerConfig;
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// A certificate that is its own CA, with the common name `common.test`.
    fn self_signed(names: &[&str], last_year: i32) -> (Trusted, TlsAcceptor) {
        crate::tls::install_crypto_provider();
        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        let mut params = CertificateParams::new(names).expect("names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "common.test");
        params.not_after = date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate().expect("key");
        let certificate = params.self_signed(&key).expect("certificate");
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let server = ServerConfig::builder_with_provider(crypto_provider());
        let server =
            server.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
        let server = server.with_single_cert(vec![certificate.der().clone()], key).expect("TLS");
        (Trusted::from_pem(certificate.pem().as_bytes()).expect("PEM"), Arc::new(server).into())
    }

    async fn connects(trusted: &Trusted, server: &TlsAcceptor, name: &'static str) -> bool {
        let (near, far) = tokio::io::duplex(1 << 16);
        let client = TlsConnector::from(Arc::new(trusted.alone().expect("configuration")));
        let name = ServerName::try_from(name).expect("a name");
        tokio::join!(client.connect(name, near), server.accept(far)).0.is_ok()
    }

    #[tokio::test]
    async fn a_server_may_be_its_own_ca_if_its_certificate_is_configured_and_valid() {
        let (trusted, server) = self_signed(&["s3.test"], 3000);
        assert!(connects(&trusted, &server, "s3.test").await);
        assert!(!connects(&trusted, &server, "common.test").await);
        assert!(!connects(&self_signed(&["s3.test"], 3000).0, &server, "s3.test").await);
        let (trusted, expired) = self_signed(&["s3.test"], 2000);
        assert!(!connects(&trusted, &expired, "s3.test").await);
        let (trusted, plain) = self_signed(&[], 3000);
        assert!(connects(&trusted, &plain, "common.test").await);
        assert!(!connects(&trusted, &plain, "s3.test").await);
    }
}
