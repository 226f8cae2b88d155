//! A copy of a collection that a watch keeps current.
//!
//! Unlike kube's reflector, it lets a reader demand the current state, and it lists the collection
//! while its watch is broken. Every list replaces the copy and restarts the watch, so a reader never
//! sees an earlier state than one that a previous reader has acted on.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::runtime::watcher;
use kube::{Api, Error, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

/// The API server ends each watch after this time, so a longer silence reveals a frozen one.
const WATCH_SECONDS: u32 = 30;
const SILENCE_MAX: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 5);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Bounds the memory of objects that are not stripped yet.
const PAGE_SIZE: u32 = 250;

/// For the watches that kube runs.
pub fn watcher_config() -> watcher::Config {
    watcher::Config::default().timeout(WATCH_SECONDS)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// May lag behind the API server, and lack this process's own writes.
    Cached,
    Current,
}

pub struct Snapshot<K> {
    /// In the order of their names.
    pub objects: Vec<Arc<K>>,
    pub freshness: Freshness,
}

impl<K: Clone> Snapshot<K> {
    pub fn into_owned(self, keep: impl Fn(&K) -> bool) -> Vec<K> {
        self.objects.into_iter().filter(|it| keep(it)).map(Arc::unwrap_or_clone).collect()
    }
}

/// The namespace and the name of an object.
type Key = (Option<String>, String);

fn key_of(object: &impl Resource) -> Key {
    (object.namespace(), object.name_any())
}

pub struct Watched<K> {
    api: Api<K>,
    selector: String,
    /// Removes what no reader needs. A change of those fields is not signalled.
    strip: fn(&mut K),
    /// Locked during a list, and while an event is applied.
    position: Mutex<Position>,
    /// `None` until the first list.
    objects: watch::Sender<Option<BTreeMap<Key, Arc<K>>>>,
}

#[derive(Default)]
struct Position {
    /// The resource version of the copy. `None` if it must be listed again.
    version: Option<String>,
    is_watched: bool,
}

impl<K> Watched<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + PartialEq + DeserializeOwned,
    K: Send + Sync + 'static,
{
    pub fn new(api: Api<K>, selector: &str, strip: fn(&mut K)) -> Self {
        let (position, objects) = (Mutex::default(), watch::Sender::new(None));
        Self { api, selector: selector.to_owned(), strip, position, objects }
    }

    pub async fn read(&self, wanted: Freshness) -> Result<Snapshot<K>, Error> {
        let mut position = self.position.lock().await;
        let is_usable = position.is_watched && position.version.is_some();
        let freshness = if is_usable { wanted } else { Freshness::Current };
        if freshness == Freshness::Current {
            self.list(&mut position).await?;
        }
        Ok(Snapshot { objects: self.last_known().await, freshness })
    }

    /// The copy, however old. Waits for the first list, but makes no request.
    pub async fn last_known(&self) -> Vec<Arc<K>> {
        let mut receiver = self.objects.subscribe();
        let objects = receiver.wait_for(Option::is_some).await.expect("the sender is in self");
        objects.iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Makes the next read current, so that it includes an earlier write.
    pub async fn invalidate(&self) {
        self.position.lock().await.version = None;
    }

    /// Has one item for any number of changes.
    pub fn changes(&self) -> impl Stream<Item = ()> + Send + use<K> {
        futures::stream::unfold(self.objects.subscribe(), |mut receiver| async move {
            receiver.changed().await.ok().map(|()| ((), receiver))
        })
    }

    /// Keeps the copy current. Never returns.
    pub async fn follow(&self) {
        loop {
            let Err(error) = self.watch_until_error().await;
            *self.position.lock().await = Position::default();
            let (kind, error) = (K::kind(&()), curve_wire::with_causes(&error));
            tracing::warn!(%kind, error, "watch failed; will retry");
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn watch_until_error(&self) -> Result<Infallible, Error> {
        let params = WatchParams::default().labels(&self.selector).timeout(WATCH_SECONDS);
        let silent = |_| Error::Service(format!("no data for {SILENCE_MAX:?}").into());
        loop {
            let mut version = self.version().await?;
            let mut events = self.api.watch(&params, &version).await?.boxed();
            self.position.lock().await.is_watched = true;
            while let Some(event) = timeout(SILENCE_MAX, events.next()).await.map_err(silent)? {
                let mut position = self.position.lock().await;
                // After a reader's list, this event may be older than the copy.
                if position.version.as_ref() != Some(&version) {
                    break;
                }
                version = self.apply(event?)?;
                position.version = Some(version.clone());
            }
        }
    }

    async fn version(&self) -> Result<String, Error> {
        let mut position = self.position.lock().await;
        if position.version.is_none() {
            self.list(&mut position).await?;
        }
        Ok(position.version.clone().unwrap_or_default())
    }

    async fn list(&self, position: &mut Position) -> Result<(), Error> {
        let mut params = ListParams::default().labels(&self.selector).limit(PAGE_SIZE);
        let mut listed = BTreeMap::new();
        let version = loop {
            let page = self.api.list(&params).await?;
            listed.extend(page.items.into_iter().map(|it| (key_of(&it), self.stripped(it))));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break page.metadata.resource_version.unwrap_or_default();
            }
        };
        position.version = Some(version);
        self.objects.send_if_modified(|objects| {
            let is_changed = objects.as_ref() != Some(&listed);
            *objects = Some(listed);
            is_changed
        });
        Ok(())
    }

    /// Returns the resource version of the event.
    fn apply(&self, event: WatchEvent<K>) -> Result<String, Error> {
        let (object, exists) = match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, true),
            WatchEvent::Deleted(object) => (object, false),
            WatchEvent::Bookmark(bookmark) => return Ok(bookmark.metadata.resource_version),
            WatchEvent::Error(status) => return Err(Error::Api(status)),
        };
        let (key, version) = (key_of(&object), object.resource_version().unwrap_or_default());
        let new = exists.then(|| self.stripped(object));
        self.objects.send_if_modified(|objects| {
            let objects = objects.get_or_insert_default();
            let old = match &new {
                Some(new) => objects.insert(key, new.clone()),
                None => objects.remove(&key),
            };
            old != new
        });
        Ok(version)
    }

    fn stripped(&self, mut object: K) -> Arc<K> {
        object.meta_mut().managed_fields = None;
        (self.strip)(&mut object);
        Arc::new(object)
    }
}
