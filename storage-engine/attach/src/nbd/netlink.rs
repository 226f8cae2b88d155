//! A blocking generic netlink client (linux/netlink.h, linux/genetlink.h). Numbers are in host
//! byte order.

use std::io;
use std::os::fd::OwnedFd;

use bytes::BufMut;
use rustix::io::retry_on_intr;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// `nlmsghdr`.
const HEADER_LEN: usize = 16;
/// `nlmsghdr` and `genlmsghdr`.
const HEADERS_LEN: usize = HEADER_LEN + 4;
const REPLY_LEN_MAX: usize = 8192;

/// The attributes of a message, or of a nested attribute.
#[derive(Default)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.put_u16_ne(4 + value.len() as u16);
        self.0.put_u16_ne(kind);
        self.0.put_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub fn u64(self, kind: u16, value: u64) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    pub fn string(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | libc::NLA_F_NESTED as u16, &inner.0)
    }

    /// The value of a fixed-size attribute.
    pub fn get<const N: usize>(&self, kind: u16) -> io::Result<[u8; N]> {
        let mut rest = &self.0[..];
        while u16::from_ne_bytes(field(rest, 2)?) != kind {
            let len = usize::from(u16::from_ne_bytes(field(rest, 0)?));
            rest = rest.get(len.max(4).next_multiple_of(4)..).unwrap_or_default();
        }
        field(rest, 4)
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    let found = bytes.get(at..).and_then(<[u8]>::first_chunk).copied();
    found.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "truncated netlink reply"))
}

/// Belongs to the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Socket(OwnedFd);

impl Socket {
    pub fn open() -> io::Result<Self> {
        let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::GENERIC));
        Ok(Self(socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?))
    }

    /// The id of a family, and the highest attribute that it knows.
    pub fn family(&mut self, name: &str) -> io::Result<(u16, u32)> {
        let query = Attributes::default().string(libc::CTRL_ATTR_FAMILY_NAME as u16, name);
        let reply = self.call(libc::GENL_ID_CTRL as u16, libc::CTRL_CMD_GETFAMILY as u8, &query)?;
        let id = u16::from_ne_bytes(reply.get(libc::CTRL_ATTR_FAMILY_ID as u16)?);
        Ok((id, u32::from_ne_bytes(reply.get(libc::CTRL_ATTR_MAXATTR as u16)?)))
    }

    /// Sends a command and waits for its acknowledgement. Returns its reply, which may be empty.
    pub fn call(
        &mut self,
        family: u16,
        command: u8,
        arguments: &Attributes,
    ) -> io::Result<Attributes> {
        let mut message = Vec::new();
        message.put_u32_ne((HEADERS_LEN + arguments.0.len()) as u32);
        message.put_u16_ne(family);
        message.put_u16_ne((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16);
        // Sequence number and port, then command, version and padding.
        message.put_bytes(0, 8);
        message.put_slice(&[command, 1, 0, 0]);
        message.put_slice(&arguments.0);
        retry_on_intr(|| send(&self.0, &message, SendFlags::empty()))?;
        let (mut reply, mut buffer) = (Attributes::default(), [0; REPLY_LEN_MAX]);
        loop {
            let (len, _) = retry_on_intr(|| recv(&self.0, &mut buffer, RecvFlags::empty()))?;
            let received = &buffer[..len];
            if u16::from_ne_bytes(field(received, 4)?) == libc::NLMSG_ERROR as u16 {
                return match i32::from_ne_bytes(field(received, HEADER_LEN)?) {
                    0 => Ok(reply),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            reply = Attributes(received.get(HEADERS_LEN..).unwrap_or_default().to_vec());
        }
    }
}
