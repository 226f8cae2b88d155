//! The `key=value` text of logins and text requests (RFC 7143, section 6.1). Pure.

use std::fmt::Display;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::pdu::ProtocolError;

/// The longest text of one request, over all its PDUs. The protocol requires 8 KiB.
const TEXT_LEN_MAX: usize = 16 << 10;

/// Adds one PDU's part to a request's text.
pub fn append(text: &mut Vec<u8>, part: &[u8]) -> Result<(), ProtocolError> {
    if text.len() + part.len() > TEXT_LEN_MAX {
        return Err(ProtocolError::Violation("text is longer than 16 KiB"));
    }
    text.extend_from_slice(part);
    Ok(())
}

pub struct Keys<'a>(pub Vec<(&'a str, &'a str)>);

impl<'a> Keys<'a> {
    pub fn parse(text: &'a [u8]) -> Result<Self, ProtocolError> {
        let malformed = ProtocolError::Violation("text is not a list of key=value in UTF-8");
        let pairs = std::str::from_utf8(text).map_err(|_| malformed)?.split('\0');
        let pairs = pairs.filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('='));
        pairs.collect::<Option<_>>().map(Self).ok_or(malformed)
    }

    /// Removes a key and returns its value.
    pub fn take(&mut self, key: &str) -> Option<&'a str> {
        let at = self.0.iter().position(|(found, _)| *found == key)?;
        Some(self.0.remove(at).1)
    }
}

pub fn put(out: &mut Vec<u8>, key: &str, value: impl Display) {
    out.extend_from_slice(format!("{key}={value}\0").as_bytes());
}

pub fn parse_number(value: &str) -> Option<u32> {
    match value.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => u32::from_str_radix(digits, 16).ok(),
        _ => value.parse().ok(),
    }
}

pub fn parse_binary(value: &str) -> Option<Vec<u8>> {
    match value.split_at_checked(2)? {
        ("0b" | "0B", digits) => BASE64_STANDARD.decode(digits).ok(),
        // An odd number of digits implies a leading zero.
        ("0x" | "0X", digits) => hex::decode("0".repeat(digits.len() % 2) + digits).ok(),
        _ => None,
    }
}

pub fn hex(bytes: &[u8]) -> String {
    format!("0x{}", hex::encode(bytes))
}
