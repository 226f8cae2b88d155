//! AES-256-GCM over units of 4 KiB, so that any range can be read and verified alone.
//!
//! Nonces are random, because block numbers are reused. One GCM key is good for only 2^32 random
//! nonces, so each message has a key of its own, which is derived with a random salt.

use std::ops::Range;

use curve_types::ciphertext::{self, PAYLOAD_LEN, UNIT_LEN};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use crate::key::Derivation;
use crate::{KEY_LEN, SecretKey};

const SALT_LEN: usize = 12;
const _: () = assert!(SALT_LEN + NONCE_LEN + MAX_TAG_LEN == ciphertext::OVERHEAD);

type Salt = [u8; SALT_LEN];

/// What a message is. Its ciphertext decrypts in no other context.
#[derive(Clone, Copy)]
pub enum Context<'a> {
    /// The file block with this number.
    Block(u64),
    /// File data in a metaserver's record. Metaservers drop its leading units, so they have no
    /// numbers.
    Inline,
    /// The object of a backup or a metadata copy with this key.
    Object(&'a str),
    /// A key or a credential, with a label for its purpose.
    Secret(&'a str),
}

/// The associated data of a message's units.
struct Associated {
    bytes: Vec<u8>,
    is_numbered: bool,
}

impl Associated {
    fn new(context: Context<'_>) -> Self {
        let (kind, name): (u8, &[u8]) = match &context {
            Context::Block(number) => (b'B', &number.to_le_bytes()),
            Context::Inline => (b'I', &[]),
            Context::Object(key) => (b'O', key.as_bytes()),
            Context::Secret(label) => (b'S', label.as_bytes()),
        };
        let bytes = [&[0; size_of::<u64>()][..], &[kind], name].concat();
        Self { bytes, is_numbered: !matches!(context, Context::Inline) }
    }

    fn of_unit(&mut self, number: usize) -> Aad<&[u8]> {
        if self.is_numbered {
            self.bytes[..size_of::<u64>()].copy_from_slice(&(number as u64).to_le_bytes());
        }
        Aad::from(&self.bytes[..])
    }
}

pub struct UnitCipher {
    derivation: Derivation,
}

impl UnitCipher {
    pub fn new(key: &SecretKey) -> Self {
        Self { derivation: key.extract() }
    }

    /// HMAC-SHA256. Unlike a plain hash, it lets no one without the key confirm a guess of the data.
    pub fn digest(&self, data: &[u8]) -> Vec<u8> {
        let key = self.derivation.expand::<KEY_LEN>(&[b"curve digest"]);
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*key), data).as_ref().to_vec()
    }

    pub fn encrypt(&self, context: Context<'_>, plain: &[u8]) -> Vec<u8> {
        self.seal(context, plain, 0)
    }

    /// Pads the last unit with zeroes, so that a reader need not know where the message ends.
    pub fn encrypt_padded(&self, context: Context<'_>, plain: &[u8]) -> Vec<u8> {
        self.seal(context, plain, PAYLOAD_LEN)
    }

    /// Decrypts a whole message. `None` if any unit is not authentic.
    pub fn decrypt(&self, context: Context<'_>, units: &[u8]) -> Option<Vec<u8>> {
        let (plain, is_authentic) = self.open(context, 0, units);
        is_authentic.then_some(plain)
    }

    /// Decrypts a range of a message from the units of `ciphertext::span(range)`. Returns the plain
    /// text of those units, and where the range is in it. `None` if they are not authentic, or end
    /// before the range does.
    pub fn decrypt_range(
        &self,
        context: Context<'_>,
        range: &Range<usize>,
        units: &[u8],
    ) -> Option<(Vec<u8>, Range<usize>)> {
        let (plain, is_authentic) = self.open(context, range.start / PAYLOAD_LEN, units);
        let start = range.start % PAYLOAD_LEN;
        let within = start..start + range.len();
        (is_authentic && within.end <= plain.len()).then_some((plain, within))
    }

    /// Like `decrypt_range`, for a caller that verifies the result piece by piece. A unit that is not
    /// authentic becomes zeroes, and the result is cut at the end of the message.
    pub fn salvage_range(
        &self,
        context: Context<'_>,
        range: &Range<usize>,
        units: &[u8],
    ) -> Vec<u8> {
        let (mut plain, _) = self.open(context, range.start / PAYLOAD_LEN, units);
        plain.drain(..plain.len().min(range.start % PAYLOAD_LEN));
        plain.truncate(range.len());
        plain
    }

    fn key(&self, salt: &Salt) -> LessSafeKey {
        let key = self.derivation.expand::<KEY_LEN>(&[b"curve gcm", salt]);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key).expect("32 bytes"))
    }

    fn seal(&self, context: Context<'_>, plain: &[u8], payload_len_min: usize) -> Vec<u8> {
        let salt: Salt = rand::random();
        let key = self.key(&salt);
        let mut associated = Associated::new(context);
        let len = ciphertext::len_of(plain.len().next_multiple_of(payload_len_min.max(1)));
        let mut units = Vec::with_capacity(len);
        for (number, payload) in plain.chunks(PAYLOAD_LEN).enumerate() {
            let nonce: [u8; NONCE_LEN] = rand::random();
            units.extend_from_slice(&salt);
            units.extend_from_slice(&nonce);
            let start = units.len();
            units.extend_from_slice(payload);
            units.resize(start + payload.len().max(payload_len_min), 0);
            let nonce = Nonce::assume_unique_for_key(nonce);
            let aad = associated.of_unit(number);
            let tag = key.seal_in_place_separate_tag(nonce, aad, &mut units[start..]);
            units.extend_from_slice(tag.expect("a unit is far below GCM's limit").as_ref());
        }
        assert_eq!(units.len(), len, "the ciphertext has another length than its layout");
        units
    }

    /// Returns the plain text, and whether all units are authentic. The others become zeroes.
    fn open(&self, context: Context<'_>, first: usize, units: &[u8]) -> (Vec<u8>, bool) {
        let mut associated = Associated::new(context);
        let mut plain = Vec::with_capacity(units.len());
        let mut last_key: Option<(&Salt, LessSafeKey)> = None;
        let mut is_authentic = true;
        for (number, unit) in (first..).zip(units.chunks(UNIT_LEN)) {
            let Some(Unit { salt, nonce, payload, tag }) = Unit::parse(unit) else {
                return (plain, false);
            };
            last_key.take_if(|(last_salt, _)| *last_salt != salt);
            let (_, key) = last_key.get_or_insert_with(|| (salt, self.key(salt)));
            let start = plain.len();
            plain.extend_from_slice(payload);
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let aad = associated.of_unit(number);
            let payload = &mut plain[start..];
            if key.open_in_place_separate_tag(nonce, aad, (*tag).into(), payload, 0..).is_err() {
                payload.fill(0);
                is_authentic = false;
            }
        }
        (plain, is_authentic)
    }
}

struct Unit<'a> {
    salt: &'a Salt,
    nonce: &'a [u8; NONCE_LEN],
    payload: &'a [u8],
    tag: &'a [u8; MAX_TAG_LEN],
}

impl<'a> Unit<'a> {
    fn parse(unit: &'a [u8]) -> Option<Self> {
        let (salt, rest) = unit.split_first_chunk()?;
        let (nonce, rest) = rest.split_first_chunk()?;
        let (payload, tag) = rest.split_last_chunk()?;
        Some(Self { salt, nonce, payload, tag })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> (UnitCipher, Vec<u8>) {
        let plain = Vec::from_iter((0..3 * PAYLOAD_LEN + 9).map(|n| (n % 251) as u8));
        (UnitCipher::new(&SecretKey::random()), plain)
    }

    #[test]
    fn any_range_is_read_from_its_own_units() {
        let (cipher, plain) = message();
        let context = Context::Block(7);
        let stored = cipher.encrypt_padded(context, &plain);
        assert_eq!(stored.len(), 4 * UNIT_LEN);
        assert_ne!(stored, cipher.encrypt_padded(context, &plain));
        for range in [0..1, 5..PAYLOAD_LEN + 1, PAYLOAD_LEN..2 * PAYLOAD_LEN, 9000..plain.len()] {
            let units = &stored[ciphertext::span(&range)];
            let (found, within) = cipher.decrypt_range(context, &range, units).expect("authentic");
            assert_eq!(found[within], plain[range.clone()]);
            assert_eq!(cipher.decrypt_range(context, &range, &units[UNIT_LEN..]), None);
        }
    }

    #[test]
    fn changed_moved_and_foreign_units_are_refused() {
        let (cipher, plain) = message();
        let context = Context::Object("a");
        let stored = cipher.encrypt(context, &plain);
        assert_eq!(cipher.decrypt(context, &stored).as_ref(), Some(&plain));
        for at in [0, SALT_LEN, 100, UNIT_LEN - 1, UNIT_LEN, stored.len() - 1] {
            let mut changed = stored.clone();
            changed[at] ^= 1;
            assert_eq!(cipher.decrypt(context, &changed), None, "{at}");
        }
        for cut in [&stored[UNIT_LEN..], &stored[..UNIT_LEN + 5], &[0; UNIT_LEN]] {
            assert_eq!(cipher.decrypt(context, cut), None);
        }
        for other in [Context::Object("b"), Context::Secret("a"), Context::Inline] {
            assert_eq!(cipher.decrypt(other, &stored), None);
        }
        assert_eq!(UnitCipher::new(&SecretKey::random()).decrypt(context, &stored), None);
    }

    #[test]
    fn one_corrupt_unit_costs_only_its_own_bytes() {
        let (cipher, mut plain) = message();
        let context = Context::Object("pack");
        let mut stored = cipher.encrypt(context, &plain);
        stored[UNIT_LEN + 50] ^= 1;
        plain[PAYLOAD_LEN..2 * PAYLOAD_LEN].fill(0);
        assert_eq!(cipher.salvage_range(context, &(10..1 << 20), &stored), plain[10..]);
    }

    /// Made with Python's `cryptography` from `FORMAT.md`. Never regenerate it.
    #[test]
    fn format_1_stays_readable() {
        let key = SecretKey::from_slice(&[1; KEY_LEN]).expect("a key");
        let cipher = UnitCipher::new(&key);
        let bytes = |text: &str| hex::decode(text).expect("hexadecimal");
        let lines = Vec::from_iter(include_str!("format_1.txt").lines().map(bytes));
        let [id, digest, sector, units @ ..] = &lines[..] else { panic!("lines are missing") };
        assert_eq!((&key.id()[..], &cipher.digest(b"curve")), (&id[..], digest));
        let mut sector = sector.clone();
        crate::SectorCipher::new(&key).decrypt(9 * 512, &mut sector);
        assert_eq!(sector, [b'c'; 512]);
        let contexts = [
            Context::Block(7),
            Context::Inline,
            Context::Object("a/1"),
            Context::Secret("data key"),
        ];
        assert_eq!(units.len(), contexts.len());
        for (context, unit) in contexts.into_iter().zip(units) {
            assert_eq!(cipher.decrypt(context, unit).as_deref(), Some(&b"curve"[..]));
        }
    }
}
