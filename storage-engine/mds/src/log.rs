//! The MDS's Raft log format, generated from `proto/log.proto`, and conversions between ids and
//! bytes.

use bytes::Bytes;
use curve_types::{ClusterId, DeviceId, VolumeId};
use curve_wire::proto;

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
    ($name:ident { $($field:ident),* } $(, $nested:ident)?) => {
        twins!(proto::$name => $name { $($field),* } $($nested)?);
        twins!($name => proto::$name { $($field),* } $($nested)?);
    };
    ($from:ty => $to:ty { $($field:ident),* } $($nested:ident)?) => {
        impl From<$from> for $to {
            fn from(from: $from) -> Self {
                Self { $($field: from.$field,)* $($nested: from.$nested.map(Into::into))? }
            }
        }
    };
}

twins!(Bucket { name, endpoint, region, prefix, access_key, secret_key, layout, origin }, options);
twins!(BucketOptions {
    virtual_hosted,
    ca_certificates,
    proxy,
    credentials,
    session_token,
    role_arn,
    sts_endpoint
});

/// All ids of a list, or None if one is malformed.
pub fn ids_from_wire<I: WireId>(raw: &[Bytes]) -> Option<Vec<I>> {
    raw.iter().map(|id| I::from_wire(id)).collect()
}

pub fn ids_to_wire<I: WireId + Copy>(ids: &[I]) -> Vec<Bytes> {
    ids.iter().map(|id| id.to_wire()).collect()
}
