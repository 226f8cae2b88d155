//! On a real FUSE mount; needs root, as the agent does, and Linux 6.12.

use std::process::Command;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::*;

/// Makes a directory through an ID-mapped clone of the mount `argv[1]`, as user 100005. The mapping
/// is that of a pod whose users start at 100000 on the host.
const MKDIR_WITH_IDMAP: &str = "
import ctypes, os, struct, subprocess, sys
libc = ctypes.CDLL(None, use_errno=True)
def check(result):
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result
pod = subprocess.Popen(['unshare', '--user', 'sh', '-c', 'echo; read line'], stdin=-1, stdout=-1)
pod.stdout.readline()
for kind in 'uid', 'gid':
    with open(f'/proc/{pod.pid}/{kind}_map', 'w') as ids:
        ids.write('0 100000 65536')
users = os.open(f'/proc/{pod.pid}/ns/user', os.O_RDONLY)
pod.communicate()
OPEN_TREE, MOUNT_SETATTR, AT_EMPTY_PATH, MOUNT_ATTR_IDMAP = 428, 442, 0x1000, 0x100000
tree = check(libc.syscall(OPEN_TREE, -100, sys.argv[1].encode(), 1))
attributes = struct.pack('4Q', MOUNT_ATTR_IDMAP, 0, 0, users)
check(libc.syscall(MOUNT_SETATTR, tree, b'', AT_EMPTY_PATH, attributes, ctypes.c_size_t(32)))
os.setgid(100007)
os.setuid(100005)
os.mkdir('new', dir_fd=tree)
";

/// An empty directory that records who creates a subdirectory or changes attributes.
struct Owners(Arc<Mutex<Vec<(u32, u32)>>>);

impl Server for Owners {
    async fn handle(&self, request: Request) -> Result<Reply, Errno> {
        let directory =
            |ino| fuse_attr { ino, mode: libc::S_IFDIR | 0o777, nlink: 2, ..Default::default() };
        match request.operation {
            Operation::Getattr { .. } => {
                Ok(Reply::Attributes(directory(request.inode), Duration::ZERO))
            }
            Operation::Lookup { .. } => Err(Errno::ENOENT),
            Operation::Mkdir { .. } => {
                self.0.lock().push((request.uid, request.gid));
                Ok(Reply::Entry(directory(2), Ttl::default()))
            }
            Operation::Setattr(_) => {
                self.0.lock().push((request.uid, request.gid));
                Ok(Reply::Attributes(directory(request.inode), Duration::ZERO))
            }
            _ => Err(Errno::ENOSYS),
        }
    }
}

/// Has a file under every name, and memory for one read. A read of `slow` waits for its rate limit
/// until another file has been read, which opens only during that wait.
#[derive(Default)]
struct Limited {
    slow_waits: Notify,
    other_was_read: Notify,
}

impl Server for Limited {
    async fn handle(&self, request: Request) -> Result<Reply, Errno> {
        let of = |ino, kind| fuse_attr { ino, mode: kind | 0o777, nlink: 1, ..Default::default() };
        match request.operation {
            Operation::Getattr { .. } => {
                let kind = if request.inode == 1 { libc::S_IFDIR } else { libc::S_IFREG };
                Ok(Reply::Attributes(of(request.inode, kind), Duration::ZERO))
            }
            Operation::Lookup { name } => Ok(Reply::Entry(
                of(if name == "slow" { 2 } else { 3 }, libc::S_IFREG),
                Ttl::default(),
            )),
            Operation::Open(_) => {
                Ok(Reply::Opened { handle: 0, flags: fuse_abi::linux::FOPEN_DIRECT_IO })
            }
            Operation::Read(_) => {
                self.other_was_read.notify_one();
                Ok(Reply::Data(bytes::Bytes::new()))
            }
            _ => Err(Errno::ENOSYS),
        }
    }

    async fn admit(&self, request: &Request) {
        match (request.inode, &request.operation) {
            (2, Operation::Read(_)) => {
                self.slow_waits.notify_one();
                self.other_was_read.notified().await;
            }
            (3, Operation::Open(_)) => self.slow_waits.notified().await,
            _ => {}
        }
    }

    fn memory(&self) -> RequestMemory {
        RequestMemory::new(100 << 10)
    }
}

const READ_BESIDE_A_LIMITED_READ: &str = "
import os, sys, threading
read = lambda name: os.read(os.open(f'{sys.argv[1]}/{name}', os.O_RDONLY), 64 << 10)
slow = threading.Thread(target=read, args=['slow'])
slow.start()
read('fast')
slow.join()
";

/// Runs a Python script on a shared mount, and returns the users and groups that the server saw.
fn callers(script: &str, allows_idmap: bool) -> Vec<(u32, u32)> {
    let owners = Arc::default();
    run_on(Owners(Arc::clone(&owners)), script, allows_idmap);
    owners.lock().clone()
}

fn run_on(server: impl Server, script: &str, allows_idmap: bool) {
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let dir = tempfile::tempdir().expect("directory");
    let flags = MsFlags::empty();
    let options = MountOptions {
        source: "test",
        subtype: "test",
        flags,
        is_shared: true,
        allows_idmap,
        serves_locks: true,
    };
    let mut session =
        Session::mount(server, dir.path(), &options, runtime.handle().clone()).expect("mount");
    let made = Command::new("python3").args(["-c", script]).arg(dir.path()).output();
    session.unmount().expect("unmount");
    let made = made.expect("python3");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

#[test]
fn a_shared_mount_can_be_id_mapped_and_learns_the_owner_inside_the_pod() {
    assert_eq!(callers(MKDIR_WITH_IDMAP, true), [(5, 7)]);
}

#[test]
fn only_a_mount_that_cannot_be_id_mapped_learns_who_changes_attributes() {
    let touch = "import os, sys; os.setgid(7); os.setuid(5); os.utime(sys.argv[1])";
    assert_eq!(callers(touch, false), [(5, 7)]);
    assert_eq!(callers(touch, true), [(UNKNOWN_ID, UNKNOWN_ID)]);
}

#[test]
fn a_request_that_waits_for_its_rate_limit_leaves_the_memory_to_others() {
    run_on(Limited::default(), READ_BESIDE_A_LIMITED_READ, false);
}
