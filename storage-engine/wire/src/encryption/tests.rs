//! Connections to one server on loopback, while the modes of both ends change.

use bytes::Bytes;
use curve_types::DeviceId;
use tokio::net::TcpListener;

use super::*;
use crate::auth::{Credentials, HandshakeError, Key, Principal};
use crate::net;
use crate::pki::Authority;
use crate::rpc::{Connection, Replier, Request, RpcError, Service, serve};

struct Echo;

impl Service for Echo {
    fn on_request(&self, request: Request, replier: Replier) {
        replier.reply(Bytes::new(), request.frame.body);
    }
}

struct Rig {
    authority: Authority,
    key: Key,
    device: DeviceId,
    address: String,
    server: Encryption,
}

fn encryption(authority: &Authority, role: Role, mode: EncryptionMode) -> Encryption {
    let identity = authority.issue(role, "name").expect("a certificate");
    let encryption = Encryption::new((&identity).into(), Role::Chunkserver);
    encryption.set_mode(mode.into());
    encryption
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    (listener, address)
}

impl Rig {
    async fn start(mode: EncryptionMode) -> Self {
        let authority = Authority::generate("demo").expect("a CA");
        let server = encryption(&authority, Role::Chunkserver, mode);
        let (key, device, (listener, address)) =
            (Key::random(), DeviceId::random(), listen().await);
        tokio::spawn(serve(listener.into(), device, key.clone(), server.clone(), Arc::new(Echo)));
        Self { authority, key, device, address, server }
    }

    fn client(&self, mode: EncryptionMode) -> Encryption {
        encryption(&self.authority, Role::Agent, mode)
    }

    async fn open(&self, address: &str, client: &Encryption) -> Result<Connection, RpcError> {
        let credentials = Credentials::peer(Principal::Peer { device: self.device }, &self.key);
        Connection::open(address, &credentials.with(client.clone()), self.device).await
    }

    /// Echoes more than the buffers of TLS and TCP take.
    async fn connect(&self, client: &Encryption) -> Connection {
        let connection = self.open(&self.address, client).await.expect("connect");
        let payload = Bytes::from(vec![7; 1 << 20]);
        let calls = (0..8).map(|_| connection.call(1, 2, Bytes::new(), payload.clone()));
        for reply in futures::future::join_all(calls).await {
            assert!(reply.expect("a reply").body == payload);
        }
        connection
    }
}

/// Keeps a paused clock from skipping ahead while `work` waits for a socket. Tokio does not skip
/// while a blocking task runs.
async fn in_no_time<T>(work: impl Future<Output = T>) -> T {
    let (done, waiting) = tokio::sync::oneshot::channel();
    let blocking = tokio::task::spawn_blocking(move || waiting.blocking_recv());
    let output = work.await;
    done.send(()).expect("the task waits");
    blocking.await.expect("no panic").expect("it was sent");
    output
}

#[tokio::test]
async fn a_plain_connection_is_retired_but_answers_until_its_successor_is_there() {
    let rig = Rig::start(EncryptionMode::Disabled).await;
    let client = rig.client(EncryptionMode::Disabled);
    let plain = rig.connect(&client).await;
    tokio::time::pause();
    client.set_mode(EncryptionMode::Enabling.into());
    plain.retired().await;
    assert!(plain.is_closed());
    // However long the successor takes, a connection that is in use or held stays open.
    for is_held in [false, true] {
        plain.hold(is_held);
        for _ in 0..4 {
            let call = plain.call(1, 2, Bytes::new(), Bytes::new());
            in_no_time(call).await.expect("it still answers");
            tokio::time::sleep(Duration::from_secs(if is_held { 60 } else { 2 })).await;
        }
    }
    tokio::time::resume();
    assert!(!plain.is_lost());
    let encrypted = rig.connect(&client).await;
    assert_eq!(rig.server.report().plain_connections, 1);
    plain.hold(false);
    plain.closed().await;
    while rig.server.report().plain_connections > 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!encrypted.is_closed());
}

#[tokio::test]
async fn a_server_that_requires_tls_serves_no_plain_connection() {
    let rig = Rig::start(EncryptionMode::Enabling).await;
    let stale = rig.client(EncryptionMode::Disabled);
    let plain = rig.connect(&stale).await;
    rig.server.set_mode(EncryptionMode::Required.into());
    plain.closed().await;

    let mut stream = net::connect(&rig.address).await.expect("connect");
    let credentials = Credentials::peer(Principal::Peer { device: rig.device }, &rig.key);
    let refused = crate::auth::connect(&mut stream, &credentials, rig.device, &[]).await;
    assert!(matches!(refused, Err(HandshakeError::TlsRequired)), "{refused:?}");
    let upgraded = rig.connect(&stale).await;
    assert_eq!(rig.server.report().plain_connections, 0);
    // The server may only have been late in turning TLS off, so the caller asks again.
    tokio::time::pause();
    assert!(upgraded.retired().await);
}

#[tokio::test]
async fn a_failed_tls_handshake_is_not_retried_in_plain_text() {
    let rig = Rig::start(EncryptionMode::Disabled).await;
    let foreign = Authority::generate("other").expect("a CA");
    let foreign = encryption(&foreign, Role::Agent, EncryptionMode::Enabling);
    let wrong_role = rig.client(EncryptionMode::Enabling).towards(Role::Mds);
    for client in [foreign, wrong_role] {
        let error = rig.open(&rig.address, &client).await.err().expect("refused");
        assert!(matches!(error, RpcError::Handshake { source: HandshakeError::Tls(_), .. }));
    }
    let unknown = rig.client(EncryptionMode::Disabled);
    unknown.set_mode(99);
    assert_eq!(unknown.mode(), EncryptionMode::Required);
}

/// The relay has a valid server certificate, but no key.
#[tokio::test]
async fn the_key_handshake_fails_through_a_relay_that_ends_the_tls_session() {
    let rig = Rig::start(EncryptionMode::Required).await;
    let relay = encryption(&rig.authority, Role::Chunkserver, EncryptionMode::Required);
    let ((listener, address), server) = (listen().await, rig.address.clone());
    tokio::spawn(async move {
        let (mut near, ..) = relay.accept(listener.accept().await?.0.into()).await?;
        let (mut far, _) = relay.connect(net::connect(&server).await?).await?;
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    });
    let error = rig.open(&address, &rig.client(EncryptionMode::Required)).await.err();
    let error = error.expect("refused");
    assert!(matches!(error, RpcError::Handshake { source: HandshakeError::BadProof { .. }, .. }));
}

#[tokio::test]
async fn the_agent_of_a_deleted_node_is_disconnected_and_refused() {
    let rig = Rig::start(EncryptionMode::Required).await;
    let agent = rig.client(EncryptionMode::Required);
    let admin = encryption(&rig.authority, Role::Admin, EncryptionMode::Required);
    let (of_agent, of_admin) = (rig.connect(&agent).await, rig.connect(&admin).await);
    rig.server.set_nodes(Nodes { nodes: Vec::new(), listed_unix_secs: u64::MAX });
    of_agent.closed().await;
    assert!(rig.open(&rig.address, &agent).await.is_err());
    of_admin.call(1, 2, Bytes::new(), Bytes::new()).await.expect("other roles go on");
}
