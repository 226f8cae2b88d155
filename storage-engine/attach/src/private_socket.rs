//! A Unix socket that only its owner can connect to, removed when the server stops.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net;
use std::path::{Path, PathBuf};

use nix::unistd::mkdtemp;
use thiserror::Error;
use tokio::net::UnixListener;

/// Why a socket cannot be listened on.
#[derive(Debug, Error)]
pub enum BindError {
    #[error("{path} is in use by another server")]
    InUse { path: PathBuf },
    #[error("{path} exists and is not a socket")]
    NotASocket { path: PathBuf },
    #[error("listen on {path}")]
    Listen { path: PathBuf, source: io::Error },
}

/// Removes the socket file when dropped.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Listens on `path`, replacing a stale socket. The socket appears only once it accepts
/// connections, and only its owner can open it.
pub fn bind(path: &Path) -> Result<(UnixListener, SocketFile), BindError> {
    let at = |source| BindError::Listen { path: path.to_owned(), source };
    let (listener, file) = bind_blocking(path)?;
    listener.set_nonblocking(true).map_err(at)?;
    Ok((UnixListener::from_std(listener).map_err(at)?, file))
}

/// Like `bind`, but returns a blocking listener.
pub fn bind_blocking(path: &Path) -> Result<(net::UnixListener, SocketFile), BindError> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            return Err(BindError::NotASocket { path: path.to_owned() });
        }
        Ok(_) if net::UnixStream::connect(path).is_ok() => {
            return Err(BindError::InUse { path: path.to_owned() });
        }
        _ => {}
    }
    let listener =
        listen(path).map_err(|source| BindError::Listen { path: path.to_owned(), source })?;
    Ok((listener, SocketFile(path.to_owned())))
}

/// Binds inside a private directory, restricts the socket's mode, then renames it into place. No
/// other user can connect at any point, and the process-wide umask is left alone.
fn listen(path: &Path) -> io::Result<net::UnixListener> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let private = mkdtemp(&parent.join(".XXXXXX"))?;
    let socket = private.join("s");
    let bound = net::UnixListener::bind(&socket).and_then(|listener| {
        std::fs::set_permissions(&socket, std::fs::Permissions::from_mode(0o600))?;
        std::fs::rename(&socket, path)?;
        Ok(listener)
    });
    let _ = std::fs::remove_file(&socket);
    let _ = std::fs::remove_dir(&private);
    bound
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_owner_may_connect_and_a_dead_socket_is_replaced() {
        let dir = tempfile::tempdir().expect("directory");
        let live = dir.path().join("live");
        let bound = bind(&live).expect("bind");
        let mode = std::fs::metadata(&live).expect("socket").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(matches!(bind(&live), Err(BindError::InUse { .. })));
        drop(bound);
        assert!(!live.exists());

        let dead = dir.path().join("dead");
        drop(std::os::unix::net::UnixListener::bind(&dead).expect("bind"));
        bind(&dead).expect("replaces a stale socket");
        let file = dir.path().join("file");
        std::fs::write(&file, "mine").expect("write");
        assert!(matches!(bind(&file), Err(BindError::NotASocket { .. })));
    }
}
