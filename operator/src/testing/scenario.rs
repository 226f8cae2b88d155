//! An API server for tests, in memory: collections of JSON objects with get, list and watch by label,
//! create, server-side apply (as a merge), status, delete. It knows no schema and no controller. It
//! can inject faults, and counts its traffic.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

/// Objects by path, such as `/api/v1/namespaces/curve/secrets/demo-ca`.
#[derive(Clone, Default)]
pub struct ApiServer {
    objects: Arc<Mutex<BTreeMap<String, Value>>>,
    /// Writes, in order: method and path.
    writes: Arc<Mutex<Vec<String>>>,
    /// State of the generator that picks the requests to fail.
    faults: Arc<Mutex<Option<u64>>>,
    changes: watch::Sender<Changes>,
    traffic: Arc<Mutex<Traffic>>,
}

#[derive(Default)]
struct Changes {
    /// The path of each change. A resource version is a length of this list.
    paths: Vec<String>,
    /// Watches report no change from this position on.
    held_from: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub requests: usize,
    /// Of the responses, including the events of watches.
    pub bytes: usize,
}

impl ApiServer {
    pub fn client(&self) -> Client {
        let server = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            async move {
                server.traffic.lock().requests += 1;
                let response = match request.uri().query() {
                    Some(query) if query.contains("watch=true") => {
                        Response::new(server.watch(request.uri().path(), query).boxed_unsync())
                    }
                    _ => server.answer_or_fail(request).await.map(BodyExt::boxed_unsync),
                };
                Ok::<_, std::convert::Infallible>(response)
            }
        });
        Client::new(service, "default")
    }

    pub fn put(&self, path: &str, object: Value) {
        self.objects.lock().insert(path.to_owned(), object);
        self.record_change(path);
    }

    pub fn get(&self, path: &str) -> Option<Value> {
        self.objects.lock().get(path).cloned()
    }

    pub fn remove(&self, path: &str) {
        self.objects.lock().remove(path);
        self.record_change(path);
    }

    /// While they are held, watches stay open but report nothing.
    pub fn hold_watches(&self, is_held: bool) {
        self.changes.send_modify(|it| it.held_from = is_held.then_some(it.paths.len()));
    }

    /// The traffic since the last call.
    pub fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock())
    }

    fn record_change(&self, path: &str) {
        self.changes.send_modify(|changes| changes.paths.push(path.to_owned()));
    }

    /// Each event has the object's latest state. A watch never ends.
    fn watch(
        &self,
        collection: &str,
        query: &str,
    ) -> impl HttpBody<Data = Bytes, Error = kube::Error> + Send + use<> {
        let start = query.split('&').find_map(|part| part.strip_prefix("resourceVersion="));
        let start: usize = start.and_then(|text| text.parse().ok()).expect("a resource version");
        let watched = (self.clone(), collection.to_owned(), query.to_owned());
        StreamBody::new(futures::stream::unfold((watched, start), |(watched, start)| async move {
            let (server, collection, query) = &watched;
            let end = |changes: &Changes| changes.held_from.unwrap_or(changes.paths.len());
            let paths = {
                let mut receiver = server.changes.subscribe();
                let changes = receiver.wait_for(|it| end(it) > start).await.expect("a sender");
                changes.paths[start..end(&changes)].to_vec()
            };
            let events = (start + 1..).zip(&paths).filter(|(_, path)| is_inside(path, collection));
            let events = events.map(|(version, path)| server.event(path, query, version));
            let bytes = Bytes::from(String::from_iter(events));
            server.traffic.lock().bytes += bytes.len();
            Some((Ok(Frame::data(bytes)), (watched, start + paths.len())))
        }))
    }

    fn event(&self, path: &str, query: &str, version: usize) -> String {
        let (kind, mut object) = match self.get(path).filter(selector(query)) {
            Some(object) => ("MODIFIED", object),
            None => ("DELETED", json!({"metadata": {"name": path.rsplit('/').next()}})),
        };
        object["metadata"]["resourceVersion"] = json!(version.to_string());
        format!("{}\n", json!({"type": kind, "object": object}))
    }

    /// Paths of all objects that contain `part`.
    pub fn paths(&self, part: &str) -> Vec<String> {
        let objects = self.objects.lock();
        objects.keys().filter(|path| path.contains(part)).cloned().collect()
    }

    /// The writes since the last call.
    pub fn take_writes(&self) -> Vec<String> {
        std::mem::take(&mut self.writes.lock())
    }

    /// From now on, fails some requests with 429 or 409, and some writes after executing them.
    pub fn inject_faults(&self, seed: u64) {
        *self.faults.lock() = Some(seed);
    }

    pub fn stop_faults(&self) {
        *self.faults.lock() = None;
    }

    async fn answer_or_fail(&self, request: Request<Body>) -> Response<Body> {
        let draw = self.faults.lock().as_mut().map(|state| {
            *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            *state >> 33
        });
        // Most requests only read or apply, and a reconciliation must sometimes get past them.
        let is_routine = request.method() == Method::GET
            || request.uri().query().is_some_and(|query| query.contains("force"));
        let is_routine = is_routine && !request.uri().path().ends_with("/status");
        let code = match draw.map(|draw| draw % if is_routine { 500 } else { 10 }) {
            Some(0) => 429,
            Some(1) => 409,
            Some(2) => {
                self.answer(request).await;
                504
            }
            _ => return self.answer(request).await,
        };
        Response::builder()
            .status(code)
            .body(Body::from(failure(code).to_string().into_bytes()))
            .expect("a response")
    }

    async fn answer(&self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        let body: Value = str::from_utf8(&body).expect("UTF-8").parse().unwrap_or(Value::Null);
        let path = parts.uri.path().to_owned();
        if parts.method != Method::GET {
            self.writes.lock().push(format!("{} {path}", parts.method));
            let created =
                body["metadata"]["name"].as_str().filter(|_| parts.method == Method::POST);
            match created {
                Some(name) => self.record_change(&format!("{path}/{name}")),
                None => self.record_change(path.trim_end_matches("/status")),
            }
        }
        let mut objects = self.objects.lock();
        let (status, answer) = match parts.method {
            Method::GET if is_object(&path) => match objects.get(&path) {
                Some(object) => (StatusCode::OK, object.clone()),
                None => (StatusCode::NOT_FOUND, failure(404)),
            },
            Method::GET => {
                let query = parts.uri.query().unwrap_or_default();
                let version = self.changes.borrow().paths.len();
                (StatusCode::OK, list(&objects, &path, query, version))
            }
            Method::POST if path.ends_with("/eviction") => {
                objects.insert(format!("{path}/request"), body);
                (StatusCode::CREATED, json!({"status": "Success", "code": 201}))
            }
            Method::POST => {
                let name = body["metadata"]["name"].as_str().unwrap_or_default();
                let path = format!("{path}/{name}");
                match objects.entry(path) {
                    Entry::Occupied(_) => (StatusCode::CONFLICT, failure(409)),
                    Entry::Vacant(free) => (StatusCode::CREATED, free.insert(body).clone()),
                }
            }
            Method::PATCH if is_forbidden_expansion(&objects, &path, &body) => {
                (StatusCode::FORBIDDEN, failure(403))
            }
            Method::PATCH => {
                let owner = path.strip_suffix("/status");
                let object = objects.entry(owner.unwrap_or(&path).into()).or_insert(Value::Null);
                // The operator is the only manager of a status, so a field that it omits is removed.
                if owner.is_some() && path.contains("curve.io") {
                    object["status"] = Value::Null;
                }
                merge(object, body);
                (StatusCode::OK, object.clone())
            }
            // Only its kubelet can finish the graceful deletion of a running pod.
            Method::DELETE
                if body["gracePeriodSeconds"] != 0
                    && objects.get(&path).is_some_and(is_running_pod) =>
            {
                let pod = objects.get_mut(&path).expect("there");
                pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                (StatusCode::OK, pod.clone())
            }
            Method::DELETE => match objects.remove(&path) {
                Some(object) => (StatusCode::OK, object),
                None => (StatusCode::NOT_FOUND, failure(404)),
            },
            _ => (StatusCode::METHOD_NOT_ALLOWED, failure(405)),
        };
        // `Display` is compiled in serde_json. Its generic functions would be compiled in this
        // crate, which is not optimized in tests.
        let bytes = format!("{answer}").into_bytes();
        self.traffic.lock().bytes += bytes.len();
        Response::builder().status(status).body(Body::from(bytes)).expect("a response")
    }
}

/// The admission plugin `PersistentVolumeClaimResize`.
fn is_forbidden_expansion(objects: &BTreeMap<String, Value>, path: &str, patch: &Value) -> bool {
    let Some(spec) = objects.get(path).map(|claim| &claim["spec"]) else { return false };
    let class = spec["storageClassName"].as_str().unwrap_or_default();
    let class = format!("/apis/storage.k8s.io/v1/storageclasses/{class}");
    path.contains("/persistentvolumeclaims/")
        && patch["spec"]["resources"].is_object()
        && patch["spec"]["resources"] != spec["resources"]
        && objects.get(&class).is_none_or(|class| class["allowVolumeExpansion"] != true)
}

fn is_running_pod(object: &Value) -> bool {
    object["kind"] == "Pod" && object["spec"]["nodeName"].is_string()
}

/// Whether the path ends in a name and not in a resource.
fn is_object(path: &str) -> bool {
    let after = path.split("/namespaces/").nth(1).map(|rest| rest.split('/').count());
    match after {
        // One part names the namespace itself.
        Some(parts) => parts == 1 || parts == 3,
        None => path.split('/').count() == if path.starts_with("/apis/") { 6 } else { 5 },
    }
}

fn selector(query: &str) -> impl Fn(&Value) -> bool {
    let labels: Vec<(String, Value)> = query
        .split('&')
        .filter_map(|part| part.strip_prefix("labelSelector="))
        .flat_map(|selector| {
            let selector = selector.replace("%3D", "=").replace("%2F", "/").replace("%2C", ",");
            let pairs = selector.split(',').map(ToOwned::to_owned).collect::<Vec<_>>();
            pairs.into_iter().filter_map(|pair| match pair.strip_prefix("%21") {
                Some(absent) => Some((absent.to_owned(), Value::Null)),
                None => pair.split_once('=').map(|(key, value)| (key.to_owned(), value.into())),
            })
        })
        .collect();
    let node =
        query.split('&').find_map(|part| part.strip_prefix("fieldSelector=spec.nodeName%3D"));
    let reason = query.split_once("reason%3D").and_then(|(_, rest)| rest.split('&').next());
    move |object| {
        node.is_none_or(|node| object["spec"]["nodeName"] == node)
            && reason.is_none_or(|reason| object["reason"] == reason)
            && labels
                .iter()
                .all(|(key, value)| object["metadata"]["labels"][key.as_str()] == *value)
    }
}

fn is_inside(path: &str, collection: &str) -> bool {
    path.strip_prefix(collection).is_some_and(|rest| rest.matches('/').count() == 1)
}

fn list(objects: &BTreeMap<String, Value>, path: &str, query: &str, version: usize) -> Value {
    let in_any_namespace = |key: &str| {
        let (group, rest) = key.split_once("/namespaces/")?;
        Some(is_inside(&format!("{group}/{}", rest.split_once('/')?.1), path))
    };
    let matches = selector(query);
    let items = objects.iter().filter(|(key, object)| {
        (is_inside(key, path) || in_any_namespace(key) == Some(true)) && matches(object)
    });
    let metadata = json!({"resourceVersion": version.to_string()});
    let mut list = json!({"apiVersion": "v1", "kind": "List", "metadata": metadata});
    list["items"] = items.map(|(_, object)| object.clone()).collect();
    list
}

fn failure(code: u16) -> Value {
    // Clients go by the reason, not by the code.
    let reason = match code {
        404 => "NotFound",
        409 => "AlreadyExists",
        429 => "TooManyRequests",
        504 => "Timeout",
        _ => "MethodNotAllowed",
    };
    json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "scenario", "reason": reason, "code": code,
    })
}

fn merge(target: &mut Value, patch: Value) {
    match patch {
        Value::Object(members) => {
            if !target.is_object() {
                *target = json!({});
            }
            for (key, value) in members {
                if value.is_null() {
                    target.as_object_mut().expect("an object").remove(&key);
                } else {
                    merge(&mut target[key.as_str()], value);
                }
            }
        }
        other => *target = other,
    }
}
