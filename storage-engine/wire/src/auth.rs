//! The handshake that opens every data-plane connection. Both sides prove that they know the key of
//! the caller's claimed principal, and the server identifies its device.
//!
//! | step | bytes |
//! |---|---|
//! | hello, caller to server | magic `CRVH`, version u8, claim (65 bytes), nonce (32 bytes) |
//! | welcome, server to caller | magic `CRVW`, version u8, device id (16), nonce (32), proof (32) |
//! | confirm, caller to server | proof (32) |
//! | accept, server to caller | one byte, 1 |
//!
//! A proof is HMAC-SHA256 under the claim's key over a label ("server" or "client"), the hello and
//! the welcome up to its proof. Keys form a tree under the cluster key: peers use the peer key and
//! a session uses HMAC(peer key, its claim). A chunkserver can thus derive every session key
//! locally, and a session cannot claim more than it was granted.
//!
//! Inside TLS, each proof also covers the session's channel binding, so that it is worthless in any
//! other session. A server that requires TLS answers a plain hello with a welcome that has the magic
//! `CRVT` and is otherwise zero.

use std::time::Duration;

use curve_types::{DeviceId, Epoch, SessionId, VolumeId};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;

use crate::encryption::Encryption;

/// How long a connection may stay unauthenticated.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const HELLO_MAGIC: &[u8; 4] = b"CRVH";
const WELCOME_MAGIC: &[u8; 4] = b"CRVW";
const TLS_REQUIRED_MAGIC: &[u8; 4] = b"CRVT";
const VERSION: u8 = 1;
const CLAIM_LEN: usize = 65;
const HELLO_LEN: usize = 4 + 1 + CLAIM_LEN + 32;
const WELCOME_SIGNED_LEN: usize = 4 + 1 + 16 + 32;
const WELCOME_LEN: usize = WELCOME_SIGNED_LEN + 32;

/// The magic and the version.
type Prefix = [u8; 5];

/// A 32-byte secret, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(pub [u8; 32]);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(…)")
    }
}

impl Key {
    /// Reads the 64 hexadecimal digits of a `cluster.key` file; surrounding white space is ignored.
    pub fn from_hex(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text.trim()).ok().map(Self)
    }

    /// A fresh random key.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The form that `from_hex` reads.
    pub fn to_hex(&self) -> String {
        hex::encode(self.0)
    }

    /// The key for connections between MDS processes.
    pub fn mds_peer_key(&self) -> Self {
        self.derive(&[b"mds peers"])
    }

    /// The key for connections to chunkservers from their peers and the MDS. Issued at
    /// registration.
    pub fn chunkserver_peer_key(&self) -> Self {
        self.derive(&[b"chunkserver peers"])
    }

    fn derive(&self, parts: &[&[u8]]) -> Self {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("any key length is valid");
        for part in parts {
            mac.update(part);
        }
        Self(mac.finalize().into_bytes().into())
    }

    fn verify(&self, parts: &[&[u8]], proof: &[u8]) -> bool {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("any key length is valid");
        for part in parts {
            mac.update(part);
        }
        mac.verify_slice(proof).is_ok()
    }
}

/// The identity of a caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Principal {
    /// A process of the same kind: an MDS to an MDS, a chunkserver to a chunkserver.
    Peer { device: DeviceId },
    /// The MDS, to a chunkserver: may fence and delete.
    Mds { device: DeviceId },
    /// One attachment of one volume. `epoch` has only the upper half, which the MDS assigns; an
    /// agent may raise the lower half on its own.
    Session { session: SessionId, volume: VolumeId, epoch: Epoch, read_only: bool },
}

impl Principal {
    fn encode(&self) -> [u8; CLAIM_LEN] {
        let mut out = [0; CLAIM_LEN];
        match self {
            Self::Peer { device } => {
                out[0] = 1;
                out[1..17].copy_from_slice(&device.to_bytes());
            }
            Self::Mds { device } => {
                out[0] = 2;
                out[1..17].copy_from_slice(&device.to_bytes());
            }
            Self::Session { session, volume, epoch, read_only } => {
                out[0] = 3;
                out[1..17].copy_from_slice(&volume.to_bytes());
                out[17..25].copy_from_slice(&session.0.to_le_bytes());
                out[25..33].copy_from_slice(&epoch.0.to_le_bytes());
                out[33] = u8::from(*read_only);
            }
        }
        out
    }

    fn decode(raw: &[u8; CLAIM_LEN]) -> Option<Self> {
        let id: [u8; 16] = raw[1..17].try_into().expect("16 bytes");
        let u64_at = |at: usize| u64::from_le_bytes(raw[at..at + 8].try_into().expect("8 bytes"));
        match raw[0] {
            1 => Some(Self::Peer { device: DeviceId::from_bytes(id) }),
            2 => Some(Self::Mds { device: DeviceId::from_bytes(id) }),
            3 => Some(Self::Session {
                session: SessionId(u64_at(17)),
                volume: VolumeId::from_bytes(id),
                epoch: Epoch(u64_at(25)),
                read_only: raw[33] != 0,
            }),
            _ => None,
        }
    }
}

/// Derives the key for a claim from the server's peer key.
fn claim_key(peer_key: &Key, claim: &[u8; CLAIM_LEN]) -> Key {
    match claim[0] {
        3 => peer_key.derive(&[b"session", claim]),
        _ => peer_key.derive(&[b"peer", claim]),
    }
}

/// The key that the MDS issues to the owner of a session.
pub fn session_key(peer_key: &Key, principal: &Principal) -> Key {
    claim_key(peer_key, &principal.encode())
}

/// A key that a rotation of the cluster key replaces. Clones share it.
#[derive(Clone, Debug)]
pub struct SharedKey(watch::Sender<Key>);

impl From<Key> for SharedKey {
    fn from(key: Key) -> Self {
        Self(watch::Sender::new(key))
    }
}

impl From<&Key> for SharedKey {
    fn from(key: &Key) -> Self {
        key.clone().into()
    }
}

impl SharedKey {
    pub fn get(&self) -> Key {
        self.0.borrow().clone()
    }

    /// Follows a key from the MDS. An empty one changes nothing.
    pub fn follow(&self, raw: &[u8]) {
        let Ok(key) = raw.try_into().map(Key) else { return };
        if self.0.send_if_modified(|current| std::mem::replace(current, key.clone()) != key) {
            tracing::info!("following a new cluster key");
        }
    }

    /// Resolves once `used` has not been the key for `delay`.
    pub(crate) async fn outdates(&self, used: &Key, delay: Duration) {
        loop {
            // It cannot fail, because `self` is a sender.
            let _ = self.0.subscribe().wait_for(|current| current != used).await;
            tokio::time::sleep(delay).await;
            if self.get() != *used {
                return;
            }
        }
    }
}

/// A caller's identity and key, and whether it uses TLS.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub principal: Principal,
    pub key: SharedKey,
    /// `key` is the peer key, from which the claim's key is derived.
    is_peer_key: bool,
    pub(crate) encryption: Encryption,
}

impl Credentials {
    /// Credentials for a process that knows the peer key.
    pub fn peer(principal: Principal, peer_key: impl Into<SharedKey>) -> Self {
        let key = peer_key.into();
        Self { principal, key, is_peer_key: true, encryption: Encryption::default() }
    }

    /// Credentials for a session, with the key that the MDS issued.
    pub fn session(principal: Principal, key: Key) -> Self {
        Self { principal, key: key.into(), is_peer_key: false, encryption: Encryption::default() }
    }

    fn claim_key(&self) -> Key {
        let key = self.key.get();
        if self.is_peer_key { claim_key(&key, &self.principal.encode()) } else { key }
    }

    /// Whether a new connection would use TLS.
    pub fn uses_tls(&self) -> bool {
        self.encryption.mode().is_on()
    }

    /// Makes connections follow the cluster's encryption mode.
    pub fn with(self, encryption: Encryption) -> Self {
        Self { encryption, ..self }
    }
}

/// Why a connection was not established.
#[derive(Debug, Error)]
pub enum HandshakeError {
    #[error("handshake took longer than {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error("I/O error during the handshake")]
    Io(#[from] std::io::Error),
    #[error("the peer does not speak the Curve handshake, version {VERSION}")]
    Protocol,
    /// The client then reads over its ordinary connection, and asks again after 10 s.
    #[error("a client of version 0.3.0 asked for a short path, which is no longer supported")]
    ShortPath,
    #[error("TLS handshake")]
    Tls(#[source] std::io::Error),
    #[error("the cluster requires TLS, which needs Curve 0.3.0, but the connection is plain")]
    TlsRequired,
    #[error("the peer claims an unknown kind of principal")]
    UnknownPrincipal,
    #[error("authentication of {claim} failed: wrong key")]
    BadProof { claim: &'static str },
    #[error("connected to device {found}, expected {expected}")]
    WrongDevice { found: DeviceId, expected: DeviceId },
}

/// Client side of the handshake. Fails unless the server is device `expected`. `binding` is that of
/// the TLS session, or empty. The caller limits the time.
pub(crate) async fn connect<S>(
    stream: &mut S,
    credentials: &Credentials,
    expected: DeviceId,
    binding: &[u8],
) -> Result<(), HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut hello = [0; HELLO_LEN];
    hello[..4].copy_from_slice(HELLO_MAGIC);
    hello[4] = VERSION;
    hello[5..5 + CLAIM_LEN].copy_from_slice(&credentials.principal.encode());
    hello[5 + CLAIM_LEN..].copy_from_slice(&rand::random::<[u8; 32]>());
    send(stream, &hello).await?;

    let mut welcome = [0; WELCOME_LEN];
    stream.read_exact(&mut welcome).await?;
    if &welcome[..4] == TLS_REQUIRED_MAGIC {
        return Err(HandshakeError::TlsRequired);
    }
    if &welcome[..4] != WELCOME_MAGIC || welcome[4] != VERSION {
        return Err(HandshakeError::Protocol);
    }
    let (signed, proof) = welcome.split_at(WELCOME_SIGNED_LEN);
    let key = credentials.claim_key();
    if !key.verify(&[b"server", &hello, signed, binding], proof) {
        return Err(HandshakeError::BadProof { claim: "the server" });
    }
    let found = DeviceId::from_bytes(signed[5..21].try_into().expect("16 bytes"));
    if found != expected {
        return Err(HandshakeError::WrongDevice { found, expected });
    }
    send(stream, &key.derive(&[b"client", &hello, signed, binding]).0).await?;
    let mut accepted = [0; 1];
    stream.read_exact(&mut accepted).await?;
    if accepted != [1] {
        return Err(HandshakeError::Protocol);
    }
    Ok(())
}

/// Reads the start of a hello, or of a TLS handshake.
pub(crate) async fn read_prefix(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Prefix> {
    let mut prefix = Prefix::default();
    stream.read_exact(&mut prefix).await?;
    Ok(prefix)
}

/// Checks the prefix first, so that a foreign protocol is rejected after its first bytes.
async fn read_hello(
    stream: &mut (impl AsyncRead + Unpin),
    prefix: Prefix,
) -> Result<[u8; HELLO_LEN], HandshakeError> {
    if &prefix[..4] != HELLO_MAGIC || prefix[4] != VERSION {
        return Err(HandshakeError::Protocol);
    }
    let mut hello = [0; HELLO_LEN];
    hello[..5].copy_from_slice(&prefix);
    stream.read_exact(&mut hello[5..]).await?;
    Ok(hello)
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Tells the caller of a plain connection to use TLS.
pub(crate) async fn demand_tls<S>(stream: &mut S, prefix: Prefix) -> Result<(), HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    read_hello(stream, prefix).await?;
    let mut welcome = [0; WELCOME_LEN];
    welcome[..4].copy_from_slice(TLS_REQUIRED_MAGIC);
    Ok(send(stream, &welcome).await?)
}

/// Server side of the handshake, after `read_prefix`. Returns the authenticated caller.
pub(crate) async fn accept<S>(
    stream: &mut S,
    prefix: Prefix,
    device: DeviceId,
    peer_key: &Key,
    binding: &[u8],
) -> Result<Principal, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let hello = read_hello(stream, prefix).await?;
    let claim: [u8; CLAIM_LEN] = hello[5..5 + CLAIM_LEN].try_into().expect("claim length");
    let principal = Principal::decode(&claim).ok_or(HandshakeError::UnknownPrincipal)?;
    let key = claim_key(peer_key, &claim);

    let mut welcome = [0; WELCOME_LEN];
    welcome[..4].copy_from_slice(WELCOME_MAGIC);
    welcome[4] = VERSION;
    welcome[5..21].copy_from_slice(&device.to_bytes());
    welcome[21..WELCOME_SIGNED_LEN].copy_from_slice(&rand::random::<[u8; 32]>());
    let proof = key.derive(&[b"server", &hello, &welcome[..WELCOME_SIGNED_LEN], binding]);
    welcome[WELCOME_SIGNED_LEN..].copy_from_slice(&proof.0);
    send(stream, &welcome).await?;

    let mut confirm = [0; 32];
    stream.read_exact(&mut confirm).await?;
    if !key.verify(&[b"client", &hello, &welcome[..WELCOME_SIGNED_LEN], binding], &confirm) {
        return Err(HandshakeError::BadProof { claim: "the caller" });
    }
    send(stream, &[1]).await?;
    Ok(principal)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shake(
        credentials: Credentials,
        expected: DeviceId,
        device: DeviceId,
        key: &Key,
    ) -> (Result<(), HandshakeError>, Result<Principal, HandshakeError>) {
        let (mut near, mut far) = tokio::io::duplex(1024);
        let client = async move {
            let result = connect(&mut near, &credentials, expected, &[]).await;
            drop(near);
            result
        };
        let server = async move {
            let prefix = read_prefix(&mut far).await?;
            let result = accept(&mut far, prefix, device, key, &[]).await;
            drop(far);
            result
        };
        tokio::join!(client, server)
    }

    fn session(epoch: u64) -> Principal {
        Principal::Session {
            session: SessionId(4),
            volume: VolumeId::from_bytes([7; 16]),
            epoch: Epoch(epoch),
            read_only: false,
        }
    }

    #[tokio::test]
    async fn both_sides_know_who_the_other_is() {
        let (key, device) = (Key::random(), DeviceId::random());
        let principal = Principal::Peer { device: DeviceId::random() };
        let credentials = Credentials::peer(principal, &key);
        let (client, server) = shake(credentials, device, device, &key).await;
        client.expect("client");
        assert_eq!(server.expect("server"), principal);
    }

    #[tokio::test]
    async fn a_session_key_opens_only_its_own_claim() {
        let (key, device) = (Key::random(), DeviceId::random());
        let granted = session_key(&key, &session(1));
        let honest = Credentials::session(session(1), granted.clone());
        assert!(shake(honest, device, device, &key).await.1.is_ok());
        let forged = Credentials::session(session(2), granted.clone());
        assert!(shake(forged, device, device, &key).await.1.is_err());
        let promoted = Principal::Mds { device: DeviceId::random() };
        let forged = Credentials::session(promoted, granted);
        assert!(shake(forged, device, device, &key).await.1.is_err());
    }

    #[tokio::test]
    async fn another_cluster_is_refused_by_both_sides() {
        let device = DeviceId::random();
        let principal = Principal::Peer { device };
        let credentials = Credentials::peer(principal, Key::random());
        let (client, server) = shake(credentials, device, device, &Key::random()).await;
        assert!(matches!(client, Err(HandshakeError::BadProof { .. })));
        assert!(server.is_err());
    }

    #[tokio::test]
    async fn a_device_that_took_over_an_address_is_noticed() {
        let key = Key::random();
        let credentials = Credentials::peer(Principal::Peer { device: DeviceId::random() }, &key);
        let (client, _) = shake(credentials, DeviceId::random(), DeviceId::random(), &key).await;
        assert!(matches!(client, Err(HandshakeError::WrongDevice { .. })));
    }

    #[tokio::test]
    async fn a_stranger_is_refused_at_its_first_bytes() {
        let (mut near, mut far) = tokio::io::duplex(1024);
        near.write_all(b"GET / HTTP/1.1\r\n").await.expect("write");
        let prefix = read_prefix(&mut far).await.expect("read");
        let refused = accept(&mut far, prefix, DeviceId::random(), &Key::random(), &[]).await;
        assert!(matches!(refused, Err(HandshakeError::Protocol)));
    }

    #[test]
    fn keys_read_back_from_hex() {
        let key = Key::random();
        assert_eq!(Key::from_hex(&format!("{}\n", key.to_hex())), Some(key));
        assert_eq!(Key::from_hex("abc"), None);
        assert_eq!(Key::from_hex(&"zz".repeat(32)), None);
    }
}
