//! Simulated network with delayed and lost messages.
//!
//! Connections behave like TCP: data arrives once and in order, or the connection fails.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_wire::net::{Accept, Listener, Network, Stream};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use crate::hosts::TICK;

/// A host, by its name.
pub type Name = &'static str;

/// SYN retransmission interval.
const CONNECT_AGAIN: Duration = Duration::from_secs(1);

/// State of the link from one host to another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Link {
    Open,
    /// Messages are queued until the link opens again.
    Held,
    Lost,
}

/// One end of a connection.
#[derive(Default)]
struct End {
    is_open: bool,
    /// Received and not yet read.
    arrived: VecDeque<Bytes>,
    /// EOF follows the data in `arrived`.
    is_finished: bool,
    failed: Option<io::ErrorKind>,
    /// A message to this end was lost, so later ones cannot be delivered either.
    is_torn: bool,
    /// The host lost power, so this end sends nothing more, not even a FIN.
    is_silent: bool,
    /// Number of open halves (read and write) that a process owns.
    halves: u8,
    reader: Option<Waker>,
    /// Arrival time of the last message to this end, which keeps messages in order.
    last_arrival: Duration,
}

struct Connection {
    hosts: [Name; 2],
    ends: [Mutex<End>; 2],
}

enum Event {
    /// A connection request to this port.
    Connect(u16),
    Accepted,
    Data(Bytes),
    Finished,
    Failed(io::ErrorKind),
}

/// A message to one end of a connection.
pub(crate) struct Message {
    connection: Arc<Connection>,
    to: usize,
    event: Event,
}

/// Connections that a listening socket has not accepted yet.
#[derive(Default)]
struct Backlog {
    waiting: Mutex<VecDeque<(Stream, SocketAddr)>>,
    arrived: Notify,
}

/// Arrival time and global sequence number of a message.
type Arrival = (Duration, u64);

struct Blocked {
    link: Link,
    held: Vec<(Arrival, Message)>,
}

struct State {
    rng: StdRng,
    now: Duration,
    /// The host that is currently running.
    host: Name,
    sent: u64,
    in_flight: BTreeMap<Arrival, Message>,
    /// Links that are not open.
    links: BTreeMap<(Name, Name), Blocked>,
    hosts: Vec<Name>,
    without_power: Vec<Name>,
    listening: BTreeMap<(Name, u16), Weak<Backlog>>,
    connections: Vec<Weak<Connection>>,
    /// Highest sequence number delivered for each (sender, receiver) pair.
    newest: BTreeMap<(Name, Name), u64>,
    overtaken: u64,
}

static STATE: LazyLock<Mutex<State>> = LazyLock::new(|| {
    Mutex::new(State {
        rng: rand::make_rng(),
        now: Duration::ZERO,
        host: "",
        sent: 0,
        in_flight: BTreeMap::new(),
        links: BTreeMap::new(),
        hosts: Vec::new(),
        without_power: Vec::new(),
        listening: BTreeMap::new(),
        connections: Vec::new(),
        newest: BTreeMap::new(),
        overtaken: 0,
    })
});

impl State {
    /// Most messages take one step; now and then one is overtaken by those of other connections.
    fn latency(&mut self) -> Duration {
        match self.rng.random_range(0..10) {
            0 => TICK * self.rng.random_range(2..5),
            _ => TICK,
        }
    }

    fn send(&mut self, message: Message) {
        let arrival = self.now + self.latency();
        let mut end = message.connection.ends[message.to].lock();
        end.last_arrival = end.last_arrival.max(arrival);
        let at = end.last_arrival;
        drop(end);
        self.put(at, message);
    }

    fn put(&mut self, at: Duration, message: Message) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), message);
    }

    fn connections(&mut self) -> Vec<Arc<Connection>> {
        self.connections.retain(|connection| connection.strong_count() > 0);
        self.connections.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Message {
    fn receiver(&self) -> Name {
        self.connection.hosts[self.to]
    }

    fn lose(&self) {
        self.connection.ends[self.to].lock().is_torn = true;
    }
}

/// Makes a host's name resolvable.
pub(crate) fn add_host(host: Name) {
    STATE.lock().hosts.push(host);
}

pub fn hosts() -> Vec<Name> {
    STATE.lock().hosts.clone()
}

/// Sets the currently running host.
pub(crate) fn enter(host: Name) {
    STATE.lock().host = host;
}

/// The currently running host.
pub fn host() -> Name {
    STATE.lock().host
}

/// Removes and returns the messages due by `now`, grouped by receiver.
pub(crate) fn arrivals(now: Duration) -> BTreeMap<Name, Vec<Message>> {
    let state = &mut *STATE.lock();
    state.now = now;
    let mut arrived = BTreeMap::<_, Vec<_>>::new();
    while let Some(next) = state.in_flight.first_entry() {
        if next.key().0 > now {
            break;
        }
        let (arrival, message) = next.remove_entry();
        let to = message.receiver();
        let from = message.connection.hosts[1 - message.to];
        // A timeout is generated locally and does not cross the link.
        let is_sent = !matches!(message.event, Event::Failed(io::ErrorKind::TimedOut));
        let is_off = state.without_power.contains(&to);
        match state.links.get_mut(&(from, to)).filter(|_| is_sent) {
            Some(Blocked { link: Link::Held, held }) => held.push((arrival, message)),
            Some(_) => message.lose(),
            None if is_off => message.lose(),
            None => {
                let newest = state.newest.entry((from, to)).or_default();
                state.overtaken += u64::from(is_sent && arrival.1 < *newest);
                *newest = arrival.1.max(*newest);
                arrived.entry(to).or_default().push(message);
            }
        }
    }
    arrived
}

/// Time since the simulation began, without any host's drift.
pub fn now() -> Duration {
    STATE.lock().now
}

/// Number of messages that all hosts have sent.
pub(crate) fn sent() -> u64 {
    STATE.lock().sent
}

/// Number of messages that arrived after a later one from the same host on another connection.
pub fn overtaken() -> u64 {
    STATE.lock().overtaken
}

/// Processes messages as the receiver's kernel would.
pub(crate) fn deliver(messages: Vec<Message>) {
    for Message { connection, to, event } in messages {
        let answer = match event {
            Event::Connect(port) => Some(accept(&connection, port)),
            event => connection.ends[to].lock().receive(event),
        };
        if let Some(event) = answer {
            STATE.lock().send(Message { connection, to: 1 - to, event });
        }
    }
}

/// Handles a connection request and returns the reply.
fn accept(connection: &Arc<Connection>, port: u16) -> Event {
    let [from, host] = connection.hosts;
    let backlog = STATE.lock().listening.get(&(host, port)).and_then(Weak::upgrade);
    let Some(backlog) = backlog else { return Event::Failed(io::ErrorKind::ConnectionRefused) };
    tracing::trace!(from, host, port, "connected");
    let accepted = (connection.stream(1), SocketAddr::from(([0, 0, 0, 0], 0)));
    backlog.waiting.lock().push_back(accepted);
    backlog.arrived.notify_one();
    Event::Accepted
}

impl End {
    /// Processes an event and returns the reply, if any.
    fn receive(&mut self, event: Event) -> Option<Event> {
        match event {
            Event::Failed(kind) => {
                self.failed.get_or_insert(kind);
            }
            _ if self.is_torn => return None,
            Event::Data(_) if self.halves == 0 => {
                return Some(Event::Failed(io::ErrorKind::ConnectionReset));
            }
            Event::Data(bytes) => self.arrived.push_back(bytes),
            Event::Finished => self.is_finished = true,
            Event::Connect(_) | Event::Accepted => self.is_open = true,
        }
        self.reader.take().into_iter().for_each(Waker::wake);
        None
    }
}

/// Sets the link state from one host to another, which also affects messages in flight.
pub fn set_link(from: Name, to: Name, link: Link) {
    let mut state = STATE.lock();
    let mut held = state.links.remove(&(from, to)).map_or(Vec::new(), |blocked| blocked.held);
    if link == Link::Open {
        state.in_flight.extend(held);
        return;
    }
    if link == Link::Lost {
        held.drain(..).for_each(|(_, message)| message.lose());
    }
    state.links.insert((from, to), Blocked { link, held });
}

/// The links that are not open: from, to, and state.
pub fn blocked_links() -> Vec<(Name, Name, Link)> {
    STATE.lock().links.iter().map(|((from, to), blocked)| (*from, *to, blocked.link)).collect()
}

/// Fails all connections between the two hosts, like a TCP retransmission timeout.
pub fn time_out(one: Name, other: Name) {
    time_out_where(|connection| {
        connection.hosts == [one, other] || connection.hosts == [other, one]
    });
}

/// Fails the connections of which one end has lost power.
pub(crate) fn time_out_silent() {
    time_out_where(|connection| connection.ends.iter().any(|end| end.lock().is_silent));
}

fn time_out_where(is_affected: impl Fn(&Connection) -> bool) {
    let mut state = STATE.lock();
    for connection in state.connections() {
        if is_affected(&connection) {
            for to in [0, 1] {
                let (connection, event) =
                    (connection.clone(), Event::Failed(io::ErrorKind::TimedOut));
                let now = state.now;
                state.put(now, Message { connection, to, event });
            }
        }
    }
}

/// Cuts a host's power: messages already sent still arrive, but its connections are not closed.
pub fn lose_power(host: Name) {
    let mut state = STATE.lock();
    for connection in state.connections() {
        for side in (0..2).filter(|side| connection.hosts[*side] == host) {
            connection.ends[side].lock().is_silent = true;
        }
    }
    state.without_power.push(host);
}

pub(crate) fn restore_power(host: Name) {
    STATE.lock().without_power.retain(|name| *name != host);
}

impl Connection {
    /// Sends a connection request to `host`.
    fn begin(host: Name, port: u16) -> Arc<Self> {
        let mut state = STATE.lock();
        let begun = Arc::new(Self { hosts: [state.host, host], ends: Default::default() });
        state.connections.push(Arc::downgrade(&begun));
        state.send(Message { connection: begun.clone(), to: 1, event: Event::Connect(port) });
        begun
    }

    /// Ready once the connection is accepted or refused.
    fn poll_open(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut end = self.ends[0].lock();
        match end.failed {
            Some(kind) => Poll::Ready(Err(kind.into())),
            None if end.is_open => Poll::Ready(Ok(())),
            None => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Returns one end of the connection as a stream.
    fn stream(self: &Arc<Self>, side: usize) -> Stream {
        self.ends[side].lock().halves = 2;
        let half = || Half { connection: self.clone(), side };
        Stream::new(Box::new(Reader(half())), Box::new(Writer { half: half(), is_shut: false }))
    }
}

struct Half {
    connection: Arc<Connection>,
    side: usize,
}

impl Half {
    fn end(&self) -> MutexGuard<'_, End> {
        self.connection.ends[self.side].lock()
    }

    fn send(&self, event: Event) {
        if !self.end().is_silent {
            let (connection, to) = (self.connection.clone(), 1 - self.side);
            STATE.lock().send(Message { connection, to, event });
        }
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        let is_unread = {
            let mut end = self.end();
            end.halves -= 1;
            end.halves == 0 && !end.arrived.is_empty()
        };
        if is_unread {
            self.send(Event::Failed(io::ErrorKind::ConnectionReset));
        }
    }
}

struct Reader(Half);

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut end = self.0.end();
        if let Some(kind) = end.failed {
            return Poll::Ready(Err(kind.into()));
        }
        if end.arrived.is_empty() && !end.is_finished {
            end.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        while let Some(first) = end.arrived.front_mut().filter(|_| buf.remaining() > 0) {
            buf.put_slice(&first.split_to(first.len().min(buf.remaining())));
            if first.is_empty() {
                end.arrived.pop_front();
            }
        }
        Poll::Ready(Ok(()))
    }
}

struct Writer {
    half: Half,
    /// The FIN has been sent.
    is_shut: bool,
}

impl Writer {
    fn shut(&mut self) {
        if !std::mem::replace(&mut self.is_shut, true) {
            self.half.send(Event::Finished);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shut();
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(kind) = self.half.end().failed {
            return Poll::Ready(Err(kind.into()));
        }
        self.half.send(Event::Data(Bytes::copy_from_slice(buf)));
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shut();
        Poll::Ready(Ok(()))
    }
}

/// The network of the currently running host.
pub(crate) struct Simulated;

#[async_trait]
impl Network for Simulated {
    async fn connect(&self, address: &str) -> io::Result<Stream> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidInput, address.to_owned());
        let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse().map_err(|_| invalid())?;
        let host = hosts().into_iter().find(|name| *name == host).ok_or_else(invalid)?;
        loop {
            let connection = Connection::begin(host, port);
            let stream = connection.stream(0);
            let answered = std::future::poll_fn(|cx| connection.poll_open(cx));
            if let Ok(answer) = tokio::time::timeout(CONNECT_AGAIN, answered).await {
                return answer.map(|()| stream);
            }
        }
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Listener> {
        let (mut state, backlog) = (STATE.lock(), Arc::new(Backlog::default()));
        let key = (state.host, address.port());
        if state.listening.get(&key).is_some_and(|other| other.strong_count() > 0) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        state.listening.insert(key, Arc::downgrade(&backlog));
        Ok(Listener::new(Socket(backlog)))
    }
}

struct Socket(Arc<Backlog>);

#[async_trait]
impl Accept for Socket {
    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        loop {
            let next = self.0.waiting.lock().pop_front();
            match next {
                Some(accepted) => return Ok(accepted),
                None => self.0.arrived.notified().await,
            }
        }
    }
}
