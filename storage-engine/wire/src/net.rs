//! TCP connections behind a trait, so that a simulation or a tunnel can replace the network.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::{Connected, TcpConnectInfo};

/// A connection fails with `TimedOut` if the peer acknowledges nothing, or keeps its receive window
/// closed, for this long. TCP's default takes a quarter of an hour to notice a host that lost
/// power. Reconnecting costs a round trip or two, so a false alarm is cheap.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);
/// TCP keepalive idle time and probe interval.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Connections that wait to be accepted; every client reconnects at once after a restart.
const BACKLOG: u32 = 1024;

/// A replacement for TCP.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Connects to `HOST:PORT`.
    async fn connect(&self, address: &str) -> io::Result<Stream>;
    async fn bind(&self, address: SocketAddr) -> io::Result<Listener>;

    /// How much longer than on a LAN it may take to connect.
    fn setup_time(&self) -> Duration {
        Duration::ZERO
    }
}

static REPLACEMENT: OnceLock<Box<dyn Network>> = OnceLock::new();

/// Permanently replaces the network for this process. Call it before any connection is made.
/// Returns false if the network was already replaced.
pub fn replace(network: Box<dyn Network>) -> bool {
    REPLACEMENT.set(network).is_ok()
}

/// To be added to a timeout for `connect`.
pub fn setup_time() -> Duration {
    REPLACEMENT.get().map_or(Duration::ZERO, |network| network.setup_time())
}

/// Disables Nagle's algorithm and enables dead-peer detection.
fn set_up(stream: &tokio::net::TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    // The user timeout covers unacknowledged data; keepalives cover the wait for a reply.
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    let probes = TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL);
    socket.set_tcp_keepalive(&probes)
}

/// Connects to `HOST:PORT`.
pub async fn connect(address: &str) -> io::Result<Stream> {
    if let Some(network) = REPLACEMENT.get() {
        return network.connect(address).await;
    }
    let stream = tokio::net::TcpStream::connect(address).await?;
    set_up(&stream)?;
    Ok(stream.into())
}

/// Listens on `address`. `0.0.0.0` and `[::]` both accept IPv4 and, if the host has it, IPv6.
pub async fn bind(address: SocketAddr) -> io::Result<Listener> {
    match REPLACEMENT.get() {
        Some(network) => network.bind(address).await,
        None => Ok(bind_tcp(address).await?.into()),
    }
}

async fn bind_tcp(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    if !address.ip().is_unspecified() {
        return tokio::net::TcpListener::bind(address).await;
    }
    match bind_dual_stack(address.port()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse && address.is_ipv4() => {
            tokio::net::TcpListener::bind(address).await
        }
        bound => bound,
    }
}

fn bind_dual_stack(port: u16) -> io::Result<tokio::net::TcpListener> {
    let socket = tokio::net::TcpSocket::new_v6()?;
    // The default depends on the sysctl `net.ipv6.bindv6only`.
    SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

pub type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection, in two halves that may be used at once.
pub struct Stream {
    read: ReadHalf,
    write: WriteHalf,
}

impl Stream {
    pub fn new(read: ReadHalf, write: WriteHalf) -> Self {
        Self { read, write }
    }

    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        (self.read, self.write)
    }
}

impl From<tokio::net::TcpStream> for Stream {
    fn from(stream: tokio::net::TcpStream) -> Self {
        let (read, write) = stream.into_split();
        Self::new(Box::new(read), Box::new(write))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.read).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.write).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.write).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.write).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.write).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.write.is_write_vectored()
    }
}

/// tonic finds the peer's certificates through this type. The addresses are unused.
impl Connected for Stream {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        TcpConnectInfo { local_addr: None, remote_addr: None }
    }
}

/// A source of incoming connections.
#[async_trait]
pub trait Accept: Send + Sync + 'static {
    async fn accept(&self) -> io::Result<(Stream, SocketAddr)>;
}

#[async_trait]
impl Accept for tokio::net::TcpListener {
    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        let (stream, address) = tokio::net::TcpListener::accept(self).await?;
        // If the connection is already dead, the first read reports it.
        let _ = set_up(&stream);
        Ok((stream.into(), SocketAddr::new(address.ip().to_canonical(), address.port())))
    }
}

/// A listening socket.
pub struct Listener(Box<dyn Accept>);

impl Listener {
    pub fn new(accept: impl Accept) -> Self {
        Self(Box::new(accept))
    }

    /// The next connection. Failures, such as running out of descriptors, are logged and retried.
    pub async fn accept(&self) -> (Stream, SocketAddr) {
        loop {
            match self.0.accept().await {
                Ok(accepted) => return accepted,
                Err(error) => crate::descriptors::back_off(&error).await,
            }
        }
    }
}

impl From<tokio::net::TcpListener> for Listener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self::new(listener)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn set_loopback(state: &str) {
        let set = Command::new("ip").args(["link", "set", "lo", state]).status();
        assert!(set.expect("run ip").success());
    }

    /// Connects two ends in a private network namespace, transfers `sent`, then takes the link
    /// down.
    async fn silenced(sent: &[u8]) -> (Stream, Stream) {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network of its own: this test runs as root");
        set_loopback("up");
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address").to_string();
        let listener = Listener::from(listener);
        let (near, far) = tokio::join!(connect(&address), listener.accept());
        let (mut near, (mut far, _)) = (near.expect("connect"), far);
        near.write_all(sent).await.expect("send");
        let mut received = vec![0; sent.len()];
        far.read_exact(&mut received).await.expect("receive");
        set_loopback("down");
        (near, far)
    }

    #[tokio::test]
    async fn an_unspecified_address_accepts_both_families() {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network of its own: this test runs as root");
        set_loopback("up");
        let has_v6 = tokio::net::TcpListener::bind("[::1]:0").await.is_ok();
        let listener = bind("0.0.0.0:7200".parse().expect("address")).await.expect("bind");
        for address in ["127.0.0.1:7200", "[::1]:7200"].iter().take(if has_v6 { 2 } else { 1 }) {
            let _near = connect(address).await.expect(address);
            let (_, peer) = listener.accept().await;
            assert_eq!(peer.ip(), address.parse::<SocketAddr>().expect("address").ip());
        }
    }

    /// Without these options the tests below would pass too, after a quarter of an hour or more.
    #[tokio::test]
    async fn the_kernel_gives_up_on_a_peer_after_the_longest_silence() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let stream = tokio::net::TcpStream::connect(address).await.expect("connect");
        set_up(&stream).expect("set the options");
        let socket = SockRef::from(&stream);
        assert_eq!(socket.tcp_user_timeout().expect("read"), Some(SILENCE_MAX));
        assert!(socket.keepalive().expect("read"));
        assert!(socket.tcp_keepalive_time().expect("read") < SILENCE_MAX);
        assert!(socket.tcp_keepalive_interval().expect("read") < SILENCE_MAX);
    }

    async fn times_out(stream: &mut Stream) {
        let error = stream.read_u8().await.expect_err("nothing was sent");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
    }

    #[tokio::test]
    async fn a_peer_that_falls_silent_before_it_acknowledges_is_noticed() {
        let (mut near, _far) = silenced(b"before").await;
        match near.write_all(b"after").await {
            Ok(()) => times_out(&mut near).await,
            // The test was delayed for so long that the keepalives have noticed the silence.
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}"),
        }
    }

    #[tokio::test]
    async fn a_peer_that_falls_silent_before_it_answers_is_noticed_on_both_sides() {
        let (mut near, mut far) = silenced(b"a question").await;
        tokio::join!(times_out(&mut near), times_out(&mut far));
    }
}
