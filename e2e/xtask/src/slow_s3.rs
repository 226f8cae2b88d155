//! A proxy that gives a local S3 server the latency and bandwidth of a remote one, and counts its
//! requests. It relies on clients not pipelining.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const BUFFER_LEN: usize = 128 << 10;

/// Serves until the process ends.
pub struct SlowS3 {
    pub endpoint: String,
    delay_us: AtomicU64,
    bytes_per_second: u64,
    /// When the responses so far have been transferred.
    link_free_at: Mutex<Instant>,
    reads: AtomicU64,
}

impl SlowS3 {
    /// Delays each GET and HEAD, and caps the responses of all connections together.
    pub fn start(server: &str, delay: Duration, bytes_per_second: u64) -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let proxy = Arc::new(Self {
            endpoint,
            delay_us: AtomicU64::new(delay.as_micros() as u64),
            bytes_per_second,
            link_free_at: Mutex::new(Instant::now()),
            reads: AtomicU64::new(0),
        });
        let (shared, server) = (proxy.clone(), server.to_owned());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (proxy, server) = (shared.clone(), server.clone());
                thread::spawn(move || {
                    TcpStream::connect(server).map(|server| proxy.forward(&client, &server))
                });
            }
        });
        Ok(proxy)
    }

    pub fn set_delay(&self, delay: Duration) {
        self.delay_us.store(delay.as_micros() as u64, SeqCst);
    }

    /// The GET and HEAD requests since the last call.
    pub fn take_reads(&self) -> u64 {
        self.reads.swap(0, SeqCst)
    }

    fn forward(&self, client: &TcpStream, server: &TcpStream) {
        let is_answered = AtomicBool::new(true);
        thread::scope(|scope| {
            scope.spawn(|| {
                pump(server, client, |bytes| {
                    is_answered.store(true, SeqCst);
                    thread::sleep(self.transfer_time(bytes.len()));
                })
            });
            pump(client, server, |bytes| {
                if is_answered.swap(false, SeqCst)
                    && (bytes.starts_with(b"GET ") || bytes.starts_with(b"HEAD "))
                {
                    self.reads.fetch_add(1, SeqCst);
                    thread::sleep(Duration::from_micros(self.delay_us.load(SeqCst)));
                }
            });
        });
    }

    fn transfer_time(&self, len: usize) -> Duration {
        let (mut free_at, now) =
            (self.link_free_at.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        *free_at =
            now.max(*free_at) + Duration::from_secs_f64(len as f64 / self.bytes_per_second as f64);
        *free_at - now
    }
}

/// Copies until either side fails or closes. Calls `before` with each piece.
pub fn pump(mut from: &TcpStream, mut to: &TcpStream, before: impl Fn(&[u8])) {
    let (mut buffer, mut sent) = (vec![0; BUFFER_LEN], to.set_nodelay(true));
    while sent.is_ok()
        && let Ok(len @ 1..) = from.read(&mut buffer)
    {
        before(&buffer[..len]);
        sent = to.write_all(&buffer[..len]);
    }
    let _ = to.shutdown(Shutdown::Both);
}
