//! The messages and keys of a series; see `FORMAT.md`. Pure.

use std::fmt;
use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use curve_api::proto::{VolumeLimits, WrappedKey};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::BackupError;
use crate::files::PageRef;

pub const SEGMENT: u64 = 4 << 20;
/// The part of a volume whose changes and layers are in memory at a time, and the most that an
/// interrupted backup uploads again. A multiple of every stripe width.
pub const WINDOW: u64 = 1 << 30;
pub const SEGMENTS_PER_WINDOW: u64 = WINDOW / SEGMENT;
const MAGIC: &[u8; 8] = b"CURVEBAK";
const SHA256_LEN: usize = 32;

/// The formats that are written. Format 1, whose index lists all layers, is only read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// The index lists windows.
    Windowed = 2,
    /// A backup of files. Its index lists the pages of a catalog.
    Files = 3,
    /// As format 2 or 3, but the data objects are encrypted.
    Encrypted = 4,
    /// As format 2, 3 or 4, but data may be compressed, and small layers are in packs.
    Compressed = 5,
}

impl Format {
    /// The format of a manifest, or of an intent that contains it.
    pub fn of(self, manifest: &Manifest) -> Self {
        match manifest {
            Manifest { is_compressed: true, .. } => Self::Compressed,
            Manifest { key: Some(_), .. } => Self::Encrypted,
            _ => self,
        }
    }
}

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
    /// Present in a backup of files.
    #[prost(message, optional, tag = "10")]
    pub tree: Option<Tree>,
    /// Present in an encrypted backup.
    #[prost(message, optional, tag = "11")]
    pub key: Option<WrappedKey>,
    /// Its source has replaced the other sources of the series at this time; 0 if it has not.
    #[prost(uint64, tag = "20")]
    pub continues_unix_ms: u64,
    /// Present from feature level 3 on.
    #[prost(message, optional, boxed, tag = "21")]
    pub settings: Option<Box<Settings>>,
    #[prost(bool, tag = "22")]
    pub is_compressed: bool,
    /// When the bucket was last seen to have all objects that this backup shares with earlier ones.
    #[prost(uint64, tag = "23")]
    pub audited_unix_ms: u64,
    /// The number of windows or pages.
    #[prost(uint64, tag = "24")]
    pub index_len: u64,
    /// The PersistentVolumeClaim of its source in JSON, or empty.
    #[prost(bytes = "bytes", tag = "25")]
    pub claim: Bytes,
}

impl Manifest {
    pub fn unreadable_files(&self) -> u64 {
        self.tree.map_or(0, |tree| tree.unreadable_files)
    }
}

/// What a restore gives a new volume, besides its size, stripe unit and encryption.
#[derive(Clone, PartialEq, Message)]
pub struct Settings {
    #[prost(string, tag = "1")]
    pub pool: String,
    /// Of a local volume.
    #[prost(string, tag = "2")]
    pub host: String,
    /// Empty for the default tenant.
    #[prost(string, tag = "3")]
    pub tenant: String,
    #[prost(message, optional, tag = "4")]
    pub limits: Option<VolumeLimits>,
    /// The only setting of a backup of files.
    #[prost(string, tag = "5")]
    pub file_system: String,
}

/// The totals and the quota of a directory tree.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Tree {
    /// Inodes of all types.
    #[prost(uint64, tag = "1")]
    pub files: u64,
    /// Those that are not directories and have several names.
    #[prost(uint64, tag = "2")]
    pub linked_files: u64,
    /// Bytes that are not holes.
    #[prost(uint64, tag = "3")]
    pub data_len: u64,
    #[prost(uint64, tag = "4")]
    pub bytes_max: u64,
    #[prost(uint64, tag = "5")]
    pub inodes_max: u64,
    /// 1 if the catalog has the quotas of inner directories, which needs feature level 3.
    #[prost(uint32, tag = "6")]
    pub version: u32,
    /// The files whose data the source could not read. From feature level 3 on.
    #[prost(uint64, tag = "7")]
    pub unreadable_files: u64,
    /// A hash of their inode numbers, which shows whether two backups lack the same files.
    #[prost(fixed64, tag = "8")]
    pub unreadable_hash: u64,
}

/// A backup that has begun.
#[derive(Clone, PartialEq, Message)]
pub struct Intent {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Without `index_sha256` and `uploaded`.
    #[prost(message, required, tag = "2")]
    pub manifest: Manifest,
    #[prost(bool, tag = "3")]
    pub is_full: bool,
    /// The start of a catalog of files whose objects are all stored.
    #[prost(message, repeated, tag = "4")]
    pub pages: Vec<PageRef>,
}

#[derive(Clone, PartialEq, Message)]
pub struct StoredIndex {
    /// In format 1. Each is a `Segment`, and stays encoded because that takes less memory.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub segments: Vec<Bytes>,
    /// In format 2.
    #[prost(message, repeated, tag = "2")]
    pub windows: Vec<WindowRef>,
}

#[derive(Clone, PartialEq, Message)]
pub struct WindowRef {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(fixed64, tag = "2")]
    pub run: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub sha256: Bytes,
    #[prost(uint32, tag = "4")]
    pub segment_count: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Window {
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
    /// As it is stored, like the checksum.
    #[prost(uint32, tag = "2")]
    pub len: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub sha256: Bytes,
    /// Its length before compression; 0 if it is not compressed.
    #[prost(uint32, tag = "4")]
    pub expanded_len: u32,
    /// The blocks that it changes; see `layer::encode_blocks`. Empty before format 5.
    #[prost(uint32, repeated, tag = "5")]
    pub blocks: Vec<u32>,
    /// The length of its pack; 0 if it is an object of its own.
    #[prost(uint32, tag = "6")]
    pub pack_len: u32,
    #[prost(uint32, tag = "7")]
    pub pack_offset: u32,
}

impl Layer {
    /// The object that has this layer of a segment. A run has one pack for each window.
    pub fn key(&self, segment: u64) -> Key {
        match self.pack_len {
            0 => Key::layer(self.run, segment),
            _ => Key::pack(self.run, segment / SEGMENTS_PER_WINDOW),
        }
    }

    pub fn plain_len(&self) -> u64 {
        self.len.max(self.expanded_len).into()
    }

    /// Its bytes within its object.
    pub fn stored_range(&self) -> Range<u64> {
        let start = u64::from(self.pack_offset);
        start..start + u64::from(self.len)
    }
}

impl Window {
    /// Every layer, with its key.
    pub fn layers(&self) -> impl Iterator<Item = (Key, &Layer)> {
        self.segments.iter().flat_map(|segment| {
            segment.layers.iter().map(|layer| (layer.key(segment.number), layer))
        })
    }

    /// The layers of the segment with this number, oldest first.
    pub fn layers_of(&self, number: u64) -> &[Layer] {
        let found = self.segments.binary_search_by_key(&number, |segment| segment.number);
        found.map_or(&[], |at| &self.segments[at].layers)
    }

    /// Whether this can be the window `number` of a volume of `size` bytes.
    pub fn is_valid(&self, number: u64, size: u64) -> bool {
        let fits = |segment: &Segment| {
            segment.number / SEGMENTS_PER_WINDOW == number
                && segment.number < size.div_ceil(SEGMENT)
        };
        self.segments.iter().all(fits) && self.segments.is_sorted_by(|a, b| a.number < b.number)
    }
}

/// Adds the magic, the format and a checksum.
pub fn seal(format: Format, message: &impl Message) -> Bytes {
    let body = [&MAGIC[..], &(format as u32).to_le_bytes(), &message.encode_to_vec()].concat();
    [&body[..], &sha256(&body)].concat().into()
}

pub fn is_intact(sealed: &[u8]) -> bool {
    sealed.split_last_chunk::<SHA256_LEN>().is_some_and(|(body, sum)| sha256(body) == sum[..])
}

/// Whether an object among the manifests, which is not intact, was written by another program. A
/// backup can have the name of any snapshot, so other empty or binary objects may be corrupt
/// manifests. Corruption does not turn a manifest into text, unless it truncates it.
pub fn is_foreign(name: &str, data: &[u8]) -> bool {
    if ["README", "Thumbs.db", "desktop.ini"].contains(&name) {
        return data.iter().zip(MAGIC).filter(|(found, magic)| found == magic).count() < 4;
    }
    let is_date = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_generated = name.split('-').next().is_some_and(is_date);
    let is_text = !data.contains(&0) && str::from_utf8(data).is_ok();
    !is_generated && is_text && !MAGIC.starts_with(&data[..data.len().min(MAGIC.len())])
}

/// Decodes an intact object.
pub fn unseal<M: Message + Default>(sealed: &[u8], object: String) -> Result<M, BackupError> {
    let body = sealed.split_last_chunk::<SHA256_LEN>().map(|(body, _)| body);
    let parts = body.and_then(|body| body.strip_prefix(MAGIC)?.split_first_chunk());
    match parts.map(|(format, message)| (u32::from_le_bytes(*format), message)) {
        Some((format, _)) if format > Format::Compressed as u32 => {
            Err(BackupError::NewerFormat { object, format })
        }
        Some((1.., message)) => M::decode(message).or(Err(BackupError::Malformed(object))),
        _ => Err(BackupError::Malformed(object)),
    }
}

/// The key of an object under `_data/`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Key {
    pub run: u64,
    pub part: Part,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Part {
    /// Of the segment with this number.
    Layer(u64),
    Window(u64),
    /// Data of files, or the small layers of the window with this number.
    Pack(u64),
    /// Of a catalog of files.
    Page(u64),
    Index,
}

impl Key {
    pub fn layer(run: u64, segment: u64) -> Self {
        Self { run, part: Part::Layer(segment) }
    }

    pub fn window(run: u64, number: u64) -> Self {
        Self { run, part: Part::Window(number) }
    }

    pub fn pack(run: u64, number: u64) -> Self {
        Self { run, part: Part::Pack(number) }
    }

    pub fn page(run: u64, number: u64) -> Self {
        Self { run, part: Part::Page(number) }
    }

    pub fn index(run: u64) -> Self {
        Self { run, part: Part::Index }
    }

    /// Accepts only the spelling that `Display` produces, and numbers that a volume can have.
    pub fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| text.parse().ok().filter(|n| *n <= u64::MAX / SEGMENT);
        let (run, part) = text.split_once('/')?;
        let part = match part.split_once('.') {
            Some(("window", window)) => Part::Window(number(window)?),
            Some(("pack", pack)) => Part::Pack(number(pack)?),
            Some(("page", page)) => Part::Page(number(page)?),
            Some(_) => return None,
            None if part == "index" => Part::Index,
            None => Part::Layer(number(part)?),
        };
        let key = Self { run: u64::from_str_radix(run, 16).ok()?, part };
        (key.to_string() == text).then_some(key)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let run = self.run;
        match self.part {
            Part::Layer(segment) => write!(f, "{run:016x}/{segment}"),
            Part::Window(number) => write!(f, "{run:016x}/window.{number}"),
            Part::Pack(number) => write!(f, "{run:016x}/pack.{number}"),
            Part::Page(number) => write!(f, "{run:016x}/page.{number}"),
            Part::Index => write!(f, "{run:016x}/index"),
        }
    }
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

pub fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

pub fn now_unix_ms() -> u64 {
    unix_ms(SystemTime::now())
}
