//! The MDS's Raft log format, generated from `proto/log.proto`, and conversions between ids and
//! bytes.

use bytes::Bytes;
use curve_api::proto;
use curve_types::{ClusterId, DeviceId, VolumeId};
use prost::Message;
use sha2::{Digest, Sha256};

tonic::include_proto!("curve.mds.v0");

/// An id that protobuf messages carry as 16 bytes.
pub trait WireId: Sized {
    fn to_wire(self) -> Bytes;
    /// None unless there are exactly 16 bytes that are not all zero.
    fn from_wire(raw: &[u8]) -> Option<Self>;
}

macro_rules! wire_id {
    ($($id:ty),*) => {$(
        impl WireId for $id {
            fn to_wire(self) -> Bytes {
                Bytes::copy_from_slice(&self.to_bytes())
            }

            fn from_wire(raw: &[u8]) -> Option<Self> {
                let id = Self::from_bytes(raw.try_into().ok()?);
                (!id.is_nil()).then_some(id)
            }
        }
    )*};
}

wire_id!(ClusterId, DeviceId, VolumeId);

/// Converts between a message of the log and its twin in the protocol, which have the same fields.
macro_rules! twins {
    ($name:ident { $($field:ident),* }) => {
        twins!(proto::$name => $name { $($field),* });
        twins!($name => proto::$name { $($field),* });
    };
    ($from:ty => $to:ty { $($field:ident),* }) => {
        impl From<$from> for $to {
            fn from(from: $from) -> Self {
                Self { $($field: from.$field,)* }
            }
        }
    };
}

twins!(BucketOptions {
    virtual_hosted,
    ca_certificates,
    proxy,
    credentials,
    session_token,
    role_arn,
    sts_endpoint
});

/// Its secrets stay in plain text; see `ClusterKeys::seal`.
impl From<proto::Bucket> for Bucket {
    fn from(from: proto::Bucket) -> Self {
        let proto::Bucket {
            name,
            endpoint,
            region,
            prefix,
            access_key,
            secret_key,
            layout,
            options,
            origin,
        } = from;
        let (options, sealed) = (options.map(Into::into), None);
        Self {
            name,
            endpoint,
            region,
            prefix,
            access_key,
            secret_key,
            layout,
            options,
            origin,
            sealed,
        }
    }
}

/// Without its sealed secrets; see `ClusterKeys::open`.
impl From<Bucket> for proto::Bucket {
    fn from(from: Bucket) -> Self {
        let Bucket {
            name,
            endpoint,
            region,
            prefix,
            access_key,
            secret_key,
            layout,
            options,
            origin,
            sealed: _,
        } = from;
        let options = options.map(Into::into);
        Self { name, endpoint, region, prefix, access_key, secret_key, layout, options, origin }
    }
}

impl Bucket {
    /// Lets a command depend on the stored bucket without logging its secrets again.
    pub fn sha256(&self) -> Bytes {
        Bytes::copy_from_slice(&Sha256::digest(self.encode_to_vec()))
    }
}

/// All ids of a list, or None if one is malformed.
pub fn ids_from_wire<I: WireId>(raw: &[Bytes]) -> Option<Vec<I>> {
    raw.iter().map(|id| I::from_wire(id)).collect()
}

pub fn ids_to_wire<I: WireId + Copy>(ids: &[I]) -> Vec<Bytes> {
    ids.iter().map(|id| id.to_wire()).collect()
}
