//! Manifests, indexes and object keys; see `FORMAT.md`. Pure.

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::BackupError;

pub const SEGMENT: u64 = 4 << 20;
const MAGIC: &[u8; 8] = b"CURVEBAK";
const FORMAT: u32 = 1;
const SHA256_LEN: usize = 32;

#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    #[prost(fixed64, tag = "1")]
    pub run: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub index_sha256: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub volume_id: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub snapshot_id: Bytes,
    #[prost(uint64, tag = "5")]
    pub size: u64,
    #[prost(uint64, tag = "6")]
    pub stripe_unit: u64,
    #[prost(uint64, tag = "7")]
    pub created_unix_ms: u64,
    #[prost(uint64, tag = "8")]
    pub uploaded: u64,
    #[prost(string, tag = "9")]
    pub request_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Index {
    #[prost(message, repeated, tag = "1")]
    pub segments: Vec<Segment>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Segment {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(message, repeated, tag = "2")]
    pub layers: Vec<Layer>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Layer {
    #[prost(fixed64, tag = "1")]
    pub run: u64,
    #[prost(uint32, tag = "2")]
    pub len: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub sha256: Bytes,
}

impl Index {
    /// Every layer, with its key.
    pub fn layers(&self) -> impl Iterator<Item = (String, &Layer)> {
        self.segments.iter().flat_map(|segment| {
            segment.layers.iter().map(|layer| (layer_key(layer.run, segment.number), layer))
        })
    }
}

impl Manifest {
    pub(crate) fn seal(&self) -> Bytes {
        let body = [&MAGIC[..], &FORMAT.to_le_bytes(), &self.encode_to_vec()].concat();
        [&body[..], &sha256(&body)].concat().into()
    }

    pub(crate) fn is_intact(sealed: &[u8]) -> bool {
        sealed.split_last_chunk::<SHA256_LEN>().is_some_and(|(body, sum)| sha256(body) == sum[..])
    }

    /// Decodes an intact object.
    pub(crate) fn unseal(sealed: &[u8], object: String) -> Result<Self, BackupError> {
        let body = sealed.split_last_chunk::<SHA256_LEN>().map(|(body, _)| body);
        let parts = body.and_then(|body| body.strip_prefix(MAGIC)?.split_first_chunk());
        match parts.map(|(format, message)| (u32::from_le_bytes(*format), message)) {
            Some((FORMAT, message)) => {
                Self::decode(message).or(Err(BackupError::Malformed(object)))
            }
            Some((format, _)) => Err(BackupError::NewerFormat { object, format }),
            None => Err(BackupError::Malformed(object)),
        }
    }
}

pub fn index_key(run: u64) -> String {
    format!("{run:016x}/index")
}

pub fn layer_key(run: u64, segment: u64) -> String {
    format!("{run:016x}/{segment}")
}

pub fn sha256(data: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(data))
}

pub fn short_hash(text: &str) -> u64 {
    bytes::Buf::get_u64(&mut sha256(text.as_bytes()))
}

pub fn random_run() -> u64 {
    short_hash(&curve_types::VolumeId::random().to_string())
}
