//! The frame around every object under `metadata/`: a format, a digest and a compressed message.

use std::io::{Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use object_store::PutMode;
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::{BucketError, Objects};

const MAGIC: [u8; 8] = *b"CURVEMDC";
const FORMAT: u32 = 1;
const DIGEST_AT: usize = MAGIC.len();
const FORMAT_AT: usize = DIGEST_AT + 32;
const BODY_AT: usize = FORMAT_AT + size_of::<u32>();
/// Several times the index of a billion files.
const MESSAGE_LEN_MAX: u64 = 256 << 20;
/// A fast level: a metaserver does this beside its requests.
const LEVEL: Compression = Compression::new(2);

pub async fn seal(message: &impl Message) -> Bytes {
    let raw = message.encode_to_vec();
    let sealed = spawn_blocking(move || {
        let mut encoder = GzEncoder::new(FORMAT.to_le_bytes().to_vec(), LEVEL);
        let written = encoder.write_all(&raw).and_then(|()| encoder.finish());
        let rest = written.expect("writing to memory cannot fail");
        [&MAGIC[..], &Sha256::digest(&rest), &rest].concat().into()
    });
    sealed.await.expect("compression does not panic")
}

/// The digest that names a sealed object. It is keyed if the object is encrypted.
pub fn digest(objects: &Objects, sealed: &[u8]) -> Bytes {
    let digest = &sealed[DIGEST_AT..FORMAT_AT];
    if objects.is_encrypted() { objects.digest(digest) } else { Bytes::copy_from_slice(digest) }
}

fn is_intact(sealed: &[u8]) -> bool {
    sealed.len() >= BODY_AT
        && sealed.starts_with(&MAGIC)
        && Sha256::digest(&sealed[FORMAT_AT..])[..] == sealed[DIGEST_AT..FORMAT_AT]
}

/// `None` if the object is absent. It must have the `expected` digest, if one is given.
pub async fn get<M: Message + Default + 'static>(
    objects: &Objects,
    key: &str,
    expected: Option<&[u8]>,
) -> Result<Option<M>, BucketError> {
    Ok(get_for_update(objects, key, expected).await?.map(|(message, _)| message))
}

/// Like `get`, with the condition of `Objects::get_for_update`.
pub async fn get_for_update<M: Message + Default + 'static>(
    objects: &Objects,
    key: &str,
    expected: Option<&[u8]>,
) -> Result<Option<(M, PutMode)>, BucketError> {
    let is_valid = |sealed: &[u8]| {
        is_intact(sealed) && expected.is_none_or(|it| it == digest(objects, sealed))
    };
    let Some((sealed, condition)) = objects.get_for_update(key, is_valid).await? else {
        return Ok(None);
    };
    let object = objects.path(key);
    let format = u32::from_le_bytes(sealed[FORMAT_AT..BODY_AT].try_into().expect("four bytes"));
    if format != FORMAT {
        return Err(BucketError::Format { object, format });
    }
    let message = spawn_blocking(move || {
        let mut raw = Vec::new();
        let mut decoder = GzDecoder::new(&sealed[BODY_AT..]).take(MESSAGE_LEN_MAX);
        let len = decoder.read_to_end(&mut raw).ok()?;
        M::decode(Bytes::from(raw)).ok().filter(|_| (len as u64) < MESSAGE_LEN_MAX)
    });
    let message = message.await.expect("decompression does not panic");
    message.map(|message| Some((message, condition))).ok_or(BucketError::Damaged { object })
}
