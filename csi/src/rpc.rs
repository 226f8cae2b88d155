//! Middleware for all RPCs. Serializes operations per volume, lets a retried call join the
//! identical one in flight, and logs and counts each call.

pub mod metrics;

use std::any::Any;
use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Instant;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Code, Response, Status};
use tracing::Instrument;

use self::metrics::RpcMetrics;
use crate::error::CsiError;

/// Maximum number of distinct operations queued for one volume. An orchestrator sends them one at a
/// time, so a longer queue means that it has abandoned the earlier ones.
const WAITING_MAX: usize = 8;

type Outcome<T> = Result<T, Status>;
type Running<T> = Shared<BoxFuture<'static, Outcome<T>>>;

/// An operation is the same if method, volume and every byte of the request are.
#[derive(Clone, PartialEq, Eq, Hash)]
struct OperationKey {
    method: &'static str,
    volume: String,
    request: Vec<u8>,
}

#[derive(Default)]
struct State {
    /// Values are `Running<T>` of the method's response type.
    running: HashMap<OperationKey, Box<dyn Any + Send>>,
    /// One lock per volume with a pending operation. Dead entries are removed on each lookup.
    volume_locks: HashMap<String, Weak<tokio::sync::Mutex<()>>>,
}

/// Runs RPCs. Cheap to clone.
///
/// Each mutating operation runs in its own task, so it is not cancelled when the caller disconnects
/// (deadline, kubelet restart). A retry joins it and gets its result.
#[derive(Clone)]
pub struct Rpcs {
    state: Arc<Mutex<State>>,
    metrics: RpcMetrics,
}

/// Runs a mutating RPC. Operations are serialized on the value of the request field `$key`.
macro_rules! change {
    ($self:ident, $request:ident, $name:literal, $key:ident, $run:path) => {{
        let request = $request.into_inner();
        let (key, context) = (request.$key.clone(), $self.context.clone());
        let work = $run(context, request.clone());
        $self.rpcs.change($name, &key, &request, work).await
    }};
}
pub(crate) use change;

/// Runs an RPC that changes nothing. The log shows the value of the request field `$key`.
macro_rules! read {
    ($self:ident, $request:ident, $name:literal, $key:ident, $run:path) => {{
        let request = $request.into_inner();
        let key = request.$key.clone();
        $self.rpcs.read($name, &key, $run(&$self.context, request)).await
    }};
}
pub(crate) use read;

/// Removes the operation from `State::running` when it ends, even by panic.
struct RunningGuard {
    state: Arc<Mutex<State>>,
    key: OperationKey,
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.state.lock().running.remove(&self.key);
    }
}

impl Rpcs {
    pub fn new(metrics: RpcMetrics) -> Self {
        Self { state: Arc::default(), metrics }
    }

    /// Runs an operation that changes or depends on the state of `volume`.
    pub async fn change<Req, Res, F>(
        &self,
        method: &'static str,
        volume: &str,
        request: &Req,
        work: F,
    ) -> Result<Response<Res>, Status>
    where
        Req: Message,
        Res: Clone + Send + Sync + 'static,
        F: Future<Output = Result<Res, CsiError>> + Send + 'static,
    {
        let key =
            OperationKey { method, volume: volume.to_owned(), request: request.encode_to_vec() };
        self.observe(method, volume, async {
            match self.join_or_start(key, work) {
                Ok(running) => running.await,
                Err(error) => Err(error.into()),
            }
        })
        .await
    }

    /// Runs an operation that changes nothing.
    pub async fn read<Res>(
        &self,
        method: &'static str,
        volume: &str,
        work: impl Future<Output = Result<Res, CsiError>>,
    ) -> Result<Response<Res>, Status> {
        self.observe(method, volume, work.map(|result| result.map_err(Status::from))).await
    }

    async fn observe<Res>(
        &self,
        method: &'static str,
        volume: &str,
        work: impl Future<Output = Outcome<Res>>,
    ) -> Result<Response<Res>, Status> {
        let _in_flight = self.metrics.start(method);
        let start = Instant::now();
        let outcome = work.instrument(tracing::info_span!("rpc", method, volume)).await;
        let code = outcome.as_ref().map_or_else(Status::code, |_| Code::Ok);
        let took = start.elapsed();
        self.metrics.observe(method, code, took);
        let ms = took.as_millis() as u64;
        match &outcome {
            Ok(_) => tracing::info!(method, volume, ms, code = "Ok", "RPC completed"),
            Err(status) => {
                let error = status.message();
                tracing::warn!(method, volume, ms, code = ?code, error, "RPC failed");
            }
        }
        outcome.map(Response::new)
    }

    fn join_or_start<Res, F>(&self, key: OperationKey, work: F) -> Result<Running<Res>, CsiError>
    where
        Res: Clone + Send + Sync + 'static,
        F: Future<Output = Result<Res, CsiError>> + Send + 'static,
    {
        let mut state = self.state.lock();
        let running = state.running.get(&key).and_then(|any| any.downcast_ref::<Running<Res>>());
        if let Some(running) = running {
            tracing::debug!(method = key.method, volume = key.volume, "joining in-flight RPC");
            return Ok(running.clone());
        }
        let lock = state.volume_lock(&key.volume)?;
        let guard = RunningGuard { state: self.state.clone(), key: key.clone() };
        let operation = async move {
            let _guard = guard;
            let _locked = lock.lock().await;
            work.await.map_err(Status::from)
        };
        let task = tokio::spawn(operation.in_current_span());
        let running = task
            .map(|joined| {
                joined.unwrap_or_else(|error| Err(Status::internal(format!("operation: {error}"))))
            })
            .boxed()
            .shared();
        state.running.insert(key, Box::new(running.clone()));
        Ok(running)
    }
}

impl State {
    fn volume_lock(&mut self, volume: &str) -> Result<Arc<tokio::sync::Mutex<()>>, CsiError> {
        self.volume_locks.retain(|_, lock| lock.strong_count() > 0);
        match self.volume_locks.get(volume).and_then(Weak::upgrade) {
            // This upgrade holds one count itself, the running operation another.
            Some(lock) if Arc::strong_count(&lock) > WAITING_MAX + 1 => {
                Err(CsiError::Busy { volume: volume.to_owned(), waiting: WAITING_MAX })
            }
            Some(lock) => Ok(lock),
            None => {
                let lock = Arc::new(tokio::sync::Mutex::new(()));
                self.volume_locks.insert(volume.to_owned(), Arc::downgrade(&lock));
                Ok(lock)
            }
        }
    }
}

#[cfg(test)]
mod tests;
