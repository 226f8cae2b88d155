//! The agent's MDS clients, one per cluster. The connection of each cluster in use is saved beside
//! the holder's socket, with the IP addresses of its MDS, so that the next agent can resume while
//! the API server and DNS are down.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use curve_client::MdsClient;
use curve_types::ClusterId;
use curve_wire::pki::{Identity, write_private};
use curve_wire::with_causes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{AgentError, ClusterName, Connection, ConnectionSource, blocking};

/// How long the API server, and then DNS, may take before the saved connection is used instead. IO
/// is paused meanwhile.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A saved connection. A file that cannot be parsed is ignored and overwritten.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Saved {
    cluster: Option<ClusterId>,
    mds: Vec<String>,
    /// The last successful lookup of each entry of `mds`.
    addresses: Addresses,
    ca_pem: String,
    cert_pem: String,
    key_pem: String,
}

type Addresses = BTreeMap<String, Vec<SocketAddr>>;

impl Saved {
    fn connection(&self) -> Connection {
        let Self { cluster, mds, ca_pem, cert_pem, key_pem, .. } = self.clone();
        Connection { cluster, mds, identity: Identity { ca_pem, cert_pem, key_pem } }
    }
}

pub(crate) struct Clusters {
    source: Arc<dyn ConnectionSource>,
    /// Directory of the saved connections. `None` without a holder, when nothing can be resumed.
    dir: Option<PathBuf>,
    /// Serializes the writes to `dir`.
    saving: tokio::sync::Mutex<()>,
    /// Each cluster's client, with the cluster's ID. The volumes of a cluster share its connections,
    /// its certificates and its topology watch.
    clients: Mutex<HashMap<ClusterName, (Option<ClusterId>, MdsClient)>>,
}

impl Clusters {
    /// Saves connections beside the holder's socket: they contain a private key, and on Kubernetes
    /// that directory is in memory.
    pub fn new(source: Arc<dyn ConnectionSource>, holder_socket: Option<&Path>) -> Self {
        let dir = holder_socket.map(|socket| socket.with_extension("connections"));
        Self { source, dir, saving: tokio::sync::Mutex::default(), clients: Mutex::default() }
    }

    /// Reads a cluster's current connection from the source, and saves it.
    pub async fn connection(&self, cluster: &ClusterName) -> Result<Connection, AgentError> {
        let connection = self.find(cluster).await?;
        self.save(cluster, &connection).await;
        Ok(connection)
    }

    async fn find(&self, cluster: &ClusterName) -> Result<Connection, AgentError> {
        let found = self.source.find(cluster).await?;
        found.ok_or_else(|| AgentError::UnknownCluster(cluster.clone()))
    }

    /// Whether the source replies that it has no such cluster. False if the source is unreachable.
    pub async fn is_unknown(&self, cluster: &ClusterName) -> bool {
        matches!(timeout(LOOKUP_TIMEOUT, self.source.find(cluster)).await, Ok(Ok(None)))
    }

    /// Also passes `to` on to the volumes that already use the cluster.
    pub fn client(&self, cluster: &ClusterName, to: &Connection) -> Result<MdsClient, AgentError> {
        let mut clients = self.clients.lock();
        if let Some((_, client)) = clients.get(cluster).filter(|(id, _)| *id == to.cluster) {
            client.certificates().replace(&to.identity);
            client.add_endpoints(&to.mds)?;
            return Ok(client.clone());
        }
        let client = MdsClient::connect(&to.mds, &to.identity)?;
        clients.insert(cluster.clone(), (to.cluster, client.clone()));
        Ok(client)
    }

    /// A client for resuming an attachment, which needs neither the source nor DNS if the previous
    /// agent saved the connection.
    pub async fn client_to_resume(&self, cluster: &ClusterName) -> Result<MdsClient, AgentError> {
        self.client(cluster, &self.connection_to_resume(cluster).await?)
    }

    async fn connection_to_resume(&self, cluster: &ClusterName) -> Result<Connection, AgentError> {
        let Some(saved) = self.load(cluster).await else { return self.connection(cluster).await };
        let found = match timeout(LOOKUP_TIMEOUT, self.find(cluster)).await {
            Ok(found) => found.map_err(|error| with_causes(&error)),
            Err(elapsed) => Err(elapsed.to_string()),
        };
        let mut connection = found.unwrap_or_else(|error| {
            tracing::warn!(%cluster, error, "failed to read the connection; using the saved one");
            saved.connection()
        });
        let resolved = resolve(&connection.mds).await;
        let unresolved = connection.mds.iter().filter(|name| !resolved.contains_key(*name));
        let known = unresolved.filter_map(|name| saved.addresses.get(name)).flatten();
        // Addresses first, because a lookup may hang. The names stay, because the client outlives
        // the addresses.
        connection.mds = known.map(ToString::to_string).chain(connection.mds.clone()).collect();
        Ok(connection)
    }

    /// Updates the saved addresses of a cluster, which change when an MDS pod is recreated. Updates
    /// the certificates too with `reread`, or if they may be outdated.
    pub async fn refresh(&self, cluster: &ClusterName, reread: bool) {
        let client = self.clients.lock().get(cluster).map(|(_, client)| client.clone());
        let is_outdated =
            client.is_some_and(|mds| mds.take_failure() || mds.certificates().current().is_due());
        let mut connection = self.load(cluster).await.map(|saved| saved.connection());
        if (reread || is_outdated || connection.is_none() && self.dir.is_some())
            && let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, self.find(cluster)).await
        {
            if let Err(error) = self.client(cluster, &found) {
                tracing::warn!(%cluster, error = with_causes(&error), "the connection is unusable");
            }
            connection = Some(found);
        }
        if let Some(connection) = connection {
            self.save(cluster, &connection).await;
        }
    }

    /// The clusters whose MDS has refused the certificate since the last call.
    pub fn take_refusals(&self) -> Vec<ClusterName> {
        let clients = self.clients.lock();
        let refused = clients.iter().filter(|(_, (_, client))| client.take_refusal());
        refused.map(|(cluster, _)| cluster.clone()).collect()
    }

    /// Drops the clients and saved connections of all other clusters.
    pub async fn retain(&self, used: &BTreeSet<ClusterName>) {
        self.clients.lock().retain(|cluster, _| used.contains(cluster));
        let Some(dir) = self.dir.clone() else { return };
        let kept: Vec<_> = used.iter().filter_map(|cluster| self.path(cluster)).collect();
        let _saving = self.saving.lock().await;
        blocking(move || {
            let paths = std::fs::read_dir(dir).into_iter().flatten().flatten();
            for path in paths.map(|entry| entry.path()).filter(|path| !kept.contains(path)) {
                if let Err(error) = std::fs::remove_file(&path) {
                    tracing::warn!(path = %path.display(), %error, "failed to remove a saved connection");
                }
            }
        })
        .await;
    }

    fn path(&self, ClusterName { namespace, name }: &ClusterName) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(format!("{namespace}.{name}.json")))
    }

    async fn load(&self, cluster: &ClusterName) -> Option<Saved> {
        let path = self.path(cluster)?;
        serde_json::from_slice(&blocking(move || std::fs::read(path)).await.ok()?).ok()
    }

    /// Best effort. A name that does not resolve now keeps its saved addresses.
    async fn save(&self, cluster: &ClusterName, connection: &Connection) {
        let Some((dir, path)) = self.dir.clone().zip(self.path(cluster)) else { return };
        let Connection { cluster: id, mds, identity } = connection.clone();
        let resolved = resolve(&mds).await;
        let _saving = self.saving.lock().await;
        let before = self.load(cluster).await;
        let mut addresses = before.clone().map(|saved| saved.addresses).unwrap_or_default();
        addresses.retain(|name, _| mds.contains(name));
        addresses.extend(resolved);
        let Identity { ca_pem, cert_pem, key_pem } = identity;
        let saved = Saved { cluster: id, mds, addresses, ca_pem, cert_pem, key_pem };
        if before.as_ref() == Some(&saved) {
            return;
        }
        let text = serde_json::to_string(&saved).expect("strings and addresses are serializable");
        let written = blocking(move || {
            std::fs::create_dir_all(dir).map_err(|error| error.to_string())?;
            write_private(&path, &text).map_err(|error| with_causes(&error))
        });
        if let Err(error) = written.await {
            tracing::warn!(%cluster, error, "failed to save the connection for the next agent");
        }
    }
}

/// Looks up each `HOST:PORT`, and omits those that fail or time out.
async fn resolve(endpoints: &[String]) -> Addresses {
    let lookups = endpoints.iter().map(|name| async move {
        let found = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name)).await.ok()?.ok()?;
        Some((name.clone(), found.collect()))
    });
    join_all(lookups).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use async_trait::async_trait;
    use curve_wire::pki::{Authority, Role};

    use super::*;
    use crate::SourceError;

    /// Without a port, so that its lookup fails before it reaches a resolver.
    const UNRESOLVABLE: &str = "mds-0";

    enum Source {
        Has(Connection),
        Empty,
        Hangs,
    }

    #[async_trait]
    impl ConnectionSource for Source {
        async fn find(&self, _: &ClusterName) -> Result<Option<Connection>, SourceError> {
            match self {
                Self::Has(connection) => Ok(Some(connection.clone())),
                Self::Empty => Ok(None),
                Self::Hangs => std::future::pending().await,
            }
        }
    }

    fn agent(dir: &tempfile::TempDir, source: Source) -> Clusters {
        Clusters::new(Arc::new(source), Some(&dir.path().join("holder.sock")))
    }

    fn demo() -> ClusterName {
        "curve/demo".parse().expect("name")
    }

    /// Each call issues a new certificate.
    fn connection(mds: &[&str]) -> Connection {
        let authority = Authority::generate("demo").expect("authority");
        let identity = authority.issue(Role::Agent, "node1").expect("issue");
        let mds = mds.iter().map(|name| (*name).to_owned()).collect();
        Connection { cluster: Some(ClusterId::random()), mds, identity }
    }

    #[tokio::test]
    async fn the_next_agent_resumes_without_the_source_but_attaches_nothing_new() {
        let (dir, first) = (tempfile::tempdir().expect("directory"), connection(&["127.0.0.1:1"]));
        agent(&dir, Source::Has(first.clone())).connection(&demo()).await.expect("found");
        for source in [Source::Empty, Source::Hangs] {
            let found = agent(&dir, source).connection_to_resume(&demo()).await.expect("saved");
            assert_eq!((found.cluster, &found.mds), (first.cluster, &first.mds));
            assert_eq!(found.identity.key_pem, first.identity.key_pem);
        }
        let next = agent(&dir, Source::Empty);
        assert!(next.connection(&demo()).await.is_err());
        let file = std::fs::metadata(next.path(&demo()).expect("path")).expect("saved");
        assert_eq!(file.permissions().mode() & 0o777, 0o600);
        next.retain(&[demo()].into()).await;
        assert!(next.connection_to_resume(&demo()).await.is_ok());
        next.retain(&BTreeSet::new()).await;
        assert!(next.connection_to_resume(&demo()).await.is_err(), "it is no longer saved");
    }

    #[tokio::test]
    async fn a_name_that_no_longer_resolves_is_dialled_at_its_saved_address() {
        let dir = tempfile::tempdir().expect("directory");
        let clusters = agent(&dir, Source::Has(connection(&[UNRESOLVABLE, "127.0.0.1:2"])));
        clusters.connection(&demo()).await.expect("found");
        let mut saved = clusters.load(&demo()).await.expect("saved");
        assert_eq!(saved.addresses.keys().collect::<Vec<_>>(), ["127.0.0.1:2"]);
        saved.addresses.insert(UNRESOLVABLE.into(), vec!["[::1]:1".parse().expect("address")]);
        let text = serde_json::to_string(&saved).expect("JSON");
        std::fs::write(clusters.path(&demo()).expect("path"), text).expect("write");

        clusters.refresh(&demo(), true).await;
        let found = clusters.connection_to_resume(&demo()).await.expect("found");
        assert_eq!(found.mds, ["[::1]:1", UNRESOLVABLE, "127.0.0.1:2"]);
    }

    #[tokio::test]
    async fn a_rotated_certificate_is_saved_and_reaches_the_volumes_in_use() {
        let dir = tempfile::tempdir().expect("directory");
        let [old, new] = [(); 2].map(|()| connection(&["127.0.0.1:1"]));
        let new = Connection { cluster: old.cluster, ..new };
        agent(&dir, Source::Has(old.clone())).refresh(&demo(), false).await;
        let clusters = agent(&dir, Source::Has(new.clone()));
        let in_use = clusters.client(&demo(), &old).expect("client");
        for (reread, expected) in [(false, &old), (true, &new)] {
            clusters.refresh(&demo(), reread).await;
            let saved = clusters.load(&demo()).await.expect("saved");
            assert_eq!(saved.cert_pem, expected.identity.cert_pem);
            assert_eq!(in_use.certificates().current(), expected.identity);
        }
    }
}
