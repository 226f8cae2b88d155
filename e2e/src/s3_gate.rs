//! A proxy that holds chosen requests to an S3 server, so that a test can act in the middle of a
//! transfer however fast the machine is.

use std::fs;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use xtask::slow_s3::pump;

const POLL: Duration = Duration::from_millis(20);
/// More than the first line of a request.
const HEAD_LEN: usize = 1024;

/// Serves at `address` until the process ends. A request hangs for as long as the file `hold` has
/// words that all occur in its first line, and then fails.
pub fn start(address: &str, server: &str, hold: PathBuf) -> Result<()> {
    let listener = TcpListener::bind(address)?;
    let server = server.to_owned();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (server, hold) = (server.clone(), hold.clone());
            thread::spawn(move || {
                TcpStream::connect(server).map(|to| forward(&client, &to, &hold))
            });
        }
    });
    Ok(())
}

fn forward(client: &TcpStream, server: &TcpStream, hold: &Path) {
    thread::scope(|scope| {
        scope.spawn(|| pump(server, client, |_| {}));
        pump(client, server, |bytes| {
            let head = String::from_utf8_lossy(&bytes[..bytes.len().min(HEAD_LEN)]);
            let line = head.split_once(" HTTP/1.1").map_or("", |(line, _)| line);
            let is_held = |text: String| {
                !text.is_empty() && text.split_whitespace().all(|word| line.contains(word))
            };
            if fs::read_to_string(hold).is_ok_and(is_held) {
                while fs::read_to_string(hold).is_ok_and(is_held) {
                    thread::sleep(POLL);
                }
                let _ = server.shutdown(Shutdown::Both);
            }
        });
    });
}
