//! The layout of authenticated ciphertext: a sequence of units that can be decrypted one by one.
//! `crypto/FORMAT.md` describes a unit. Metaservers use this to cut inline data without its key.

use std::ops::Range;

/// The length of every unit but the last, which may be shorter. It equals a block of the store.
pub const UNIT_LEN: usize = 4096;
/// The salt, the nonce and the tag of a unit.
pub const OVERHEAD: usize = 40;
/// The plain text in a full unit.
pub const PAYLOAD_LEN: usize = UNIT_LEN - OVERHEAD;

/// The length of the ciphertext of so many bytes.
pub const fn len_of(plain_len: usize) -> usize {
    plain_len + plain_len.div_ceil(PAYLOAD_LEN) * OVERHEAD
}

/// Inverse of `len_of`. `None` if no ciphertext has this length.
pub fn plain_len(len: usize) -> Option<usize> {
    let plain_len = len.checked_sub(len.div_ceil(UNIT_LEN) * OVERHEAD)?;
    (len_of(plain_len) == len).then_some(plain_len)
}

/// The bytes of the full units that contain a range of the plain text.
pub fn span(plain: &Range<usize>) -> Range<usize> {
    plain.start / PAYLOAD_LEN * UNIT_LEN..plain.end.div_ceil(PAYLOAD_LEN) * UNIT_LEN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lengths_of_ciphertext_have_a_plain_length() {
        for len in 0..3 * UNIT_LEN {
            assert_eq!(plain_len(len_of(len)), Some(len));
            let ends_within_overhead = (1..=OVERHEAD).contains(&(len % UNIT_LEN));
            assert_eq!(plain_len(len).is_none(), ends_within_overhead, "{len}");
        }
        assert_eq!(span(&(PAYLOAD_LEN - 1..PAYLOAD_LEN + 1)), 0..2 * UNIT_LEN);
        assert_eq!(span(&(PAYLOAD_LEN..2 * PAYLOAD_LEN)), UNIT_LEN..2 * UNIT_LEN);
    }
}
