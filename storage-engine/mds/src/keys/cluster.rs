//! The keys in `cluster.key`, newest first, and what is derived from them or encrypted with them.
//!
//! MDS peers use the newest key as soon as they read it, because a replica that cannot connect would
//! never learn of a switch from the log. Everything else uses the *active* key, which the log names.

use std::mem::take;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use curve_api::proto::{self, WrappedKey};
use curve_crypto::{Context, SecretKey, UnitCipher};
use curve_wire::auth::{Key, SharedKey};
use curve_wire::pki::CLUSTER_KEY_FILE;
use parking_lot::RwLock;
use prost::Message;

use super::KeyError;
use super::file::{self, NamedKey};
use crate::log;
use crate::state::State;

const KIND: &str = "cluster";
const SECRETS: Context<'static> = Context::Secret("bucket");
const TICKET: Context<'static> = Context::Secret("ticket");

pub struct ClusterKeys {
    path: PathBuf,
    /// Those of the file, followed by those that it had earlier while this process ran.
    keys: RwLock<Vec<NamedKey>>,
    /// The first and the last line of the file at the start of this process.
    newest_at_start: NamedKey,
    oldest_at_start: NamedKey,
    /// For connections between MDS processes.
    pub mds_peers: SharedKey,
    /// For the MDS's own connections to chunkservers.
    pub chunkservers: SharedKey,
}

fn root(named: &NamedKey) -> Key {
    Key(*named.key.expose())
}

/// Moves the secrets out of a bucket.
fn take_secrets(bucket: &mut log::Bucket) -> log::BucketSecrets {
    let options =
        bucket.options.as_mut().map(|it| (take(&mut it.session_token), take(&mut it.proxy)));
    let (session_token, proxy) = options.unwrap_or_default();
    let (access_key, secret_key) = (take(&mut bucket.access_key), take(&mut bucket.secret_key));
    log::BucketSecrets { access_key, secret_key, session_token, proxy }
}

impl ClusterKeys {
    pub fn load(tls_dir: &Path) -> Result<Self, KeyError> {
        let path = tls_dir.join(CLUSTER_KEY_FILE);
        let keys = file::read(&path, KIND)?;
        let mds_peers = root(&keys[0]).mds_peer_key().into();
        let chunkservers = root(&keys[0]).chunkserver_peer_key().into();
        let (newest_at_start, oldest_at_start) = (keys[0].clone(), keys[keys.len() - 1].clone());
        let keys = RwLock::new(keys);
        Ok(Self { path, keys, newest_at_start, oldest_at_start, mds_peers, chunkservers })
    }

    /// Reads the file again, and makes this process's connections follow it and the state.
    pub fn reload(&self, state: &State) -> Result<(), KeyError> {
        let read = file::read(&self.path, KIND).map(|keys| self.put_first(keys));
        self.mds_peers.follow(&root(&self.keys.read()[0]).mds_peer_key().0);
        self.chunkservers.follow(&self.chunkserver_key(state).0);
        read
    }

    fn put_first(&self, first: Vec<NamedKey>) {
        let mut keys = self.keys.write();
        keys.retain(|known| first.iter().all(|key| key.name != known.name));
        keys.splice(..0, first);
    }

    /// Newest first.
    pub fn names(&self) -> Vec<String> {
        self.keys.read().iter().map(|key| key.name.clone()).collect()
    }

    /// The key that the state names. No edit of the file changes it, even if the state names no key
    /// or a lost one.
    fn active(&self, state: &State) -> NamedKey {
        let Some(switch) = &state.cluster_key else { return self.oldest_at_start.clone() };
        let keys = self.keys.read();
        keys.iter().find(|key| key.name == switch.name).unwrap_or(&self.newest_at_start).clone()
    }

    pub fn active_name(&self, state: &State) -> String {
        self.active(state).name
    }

    /// Authenticates chunkservers to each other; session keys are derived from it.
    pub fn chunkserver_key(&self, state: &State) -> Key {
        root(&self.active(state)).chunkserver_peer_key()
    }

    /// The form in which a bucket is logged and stored.
    pub fn seal(&self, state: &State, bucket: proto::Bucket) -> log::Bucket {
        let mut bucket = log::Bucket::from(bucket);
        let NamedKey { name, key } = self.active(state);
        let secrets = take_secrets(&mut bucket).encode_to_vec();
        let ciphertext = UnitCipher::new(&key).encrypt(SECRETS, &secrets).into();
        let sealed = log::SealedSecrets { cluster_key: name, ciphertext };
        bucket.sealed = (!secrets.is_empty()).then_some(sealed);
        bucket
    }

    /// Whether a stored bucket has secrets in plain text, or under another key than the active one.
    pub fn needs_sealing(&self, state: &State, stored: &log::Bucket) -> bool {
        match &stored.sealed {
            Some(sealed) => sealed.cluster_key != self.active_name(state),
            None => take_secrets(&mut stored.clone()) != log::BucketSecrets::default(),
        }
    }

    /// Inverse of `seal`.
    pub fn open(&self, stored: &log::Bucket) -> Result<proto::Bucket, KeyError> {
        let mut bucket = proto::Bucket::from(stored.clone());
        let Some(log::SealedSecrets { cluster_key, ciphertext }) = &stored.sealed else {
            return Ok(bucket);
        };
        let keys = self.keys.read();
        let key = keys.iter().find(|key| key.name == *cluster_key);
        let plain = key.and_then(|it| UnitCipher::new(&it.key).decrypt(SECRETS, ciphertext));
        let secrets = plain.and_then(|plain| log::BucketSecrets::decode(&plain[..]).ok());
        let secrets = secrets.ok_or_else(|| KeyError::SealedBucket(cluster_key.clone()))?;
        (bucket.access_key, bucket.secret_key) = (secrets.access_key, secrets.secret_key);
        if let Some(options) = &mut bucket.options {
            (options.session_token, options.proxy) = (secrets.session_token, secrets.proxy);
        }
        Ok(bucket)
    }

    /// A data key in a form that a session can keep on its node, and that needs no master key.
    pub fn issue_ticket(&self, state: &State, key: &SecretKey) -> Bytes {
        UnitCipher::new(&self.active(state).key).encrypt(TICKET, key.expose()).into()
    }

    /// `None` unless it is a ticket for this data key, from one of the cluster keys.
    pub fn redeem_ticket(&self, ticket: &[u8], wrapped: &WrappedKey) -> Option<SecretKey> {
        let keys = self.keys.read();
        let plain = keys.iter().find_map(|it| UnitCipher::new(&it.key).decrypt(TICKET, ticket))?;
        SecretKey::from_slice(&plain).filter(|key| key.id()[..] == wrapped.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_changes_the_active_key() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |lines: &[u8]| {
            let text = String::from_iter(lines.iter().map(|byte| hex::encode([*byte; 32]) + "\n"));
            std::fs::write(dir.path().join(CLUSTER_KEY_FILE), text).expect("write");
        };
        write(&[1]);
        let (keys, mut state) = (ClusterKeys::load(dir.path()).expect("a key"), State::default());
        let first = keys.active_name(&state);
        for logged in [None, Some(first.clone()), Some("cluster:lost".to_owned())] {
            state.cluster_key = logged.map(|name| log::ClusterKeySwitch { name, first_session: 0 });
            for lines in [&[1, 2][..], &[3, 1], &[4]] {
                write(lines);
                keys.reload(&state).expect("readable");
                assert_eq!(keys.active_name(&state), first, "{lines:?}");
            }
        }
    }
}
