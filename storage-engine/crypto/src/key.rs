//! A secret key, and the keys that are derived from it with HKDF-SHA256.

use ring::hkdf;
use zeroize::Zeroizing;

pub const KEY_LEN: usize = 32;

/// Identifies a key without revealing it.
pub type KeyId = [u8; 16];

/// A data key, a master key or a cluster key. Ciphers use only keys that are derived from it.
#[derive(Clone)]
pub struct SecretKey(Zeroizing<[u8; KEY_LEN]>);

impl std::fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretKey(…)")
    }
}

impl SecretKey {
    pub fn random() -> Self {
        Self(Zeroizing::new(rand::random()))
    }

    /// `None` unless there are exactly `KEY_LEN` bytes.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Zeroizing::new).map(Self)
    }

    pub fn expose(&self) -> &[u8; KEY_LEN] {
        &self.0
    }

    pub fn id(&self) -> KeyId {
        *self.extract().expand(&[b"curve id"])
    }

    pub(crate) fn extract(&self) -> Derivation {
        Derivation(hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(self.expose()))
    }
}

/// HKDF's pseudorandom key.
pub(crate) struct Derivation(hkdf::Prk);

struct Length(usize);

impl hkdf::KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl Derivation {
    /// `info` is the concatenation of its parts.
    pub fn expand<const LEN: usize>(&self, info: &[&[u8]]) -> Zeroizing<[u8; LEN]> {
        let mut derived = Zeroizing::new([0; LEN]);
        let filled = self.0.expand(info, Length(LEN)).and_then(|okm| okm.fill(&mut *derived));
        filled.expect("HKDF can derive 8,160 bytes");
        derived
    }
}
