//! The kernel's side of a mount. As with FUSE, a call waits while the agent is down, and the next
//! agent receives it again. The kernel's caches are not modelled.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use curve_fs::FileSystem;
use curve_testbed::hosts::TICK;
use curve_testbed::network::{self, Name};
use futures::future::LocalBoxFuture;
use rand::RngExt;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;

use super::world::{INTERRUPTED, RESENT, World};
use crate::tally::Tally;

/// The agent has one mount for each attachment.
pub const NUMBER: u16 = 1;
/// The calls that must not be executed twice.
const CHANGES: [&str; 7] = ["create", "mkdir", "remove", "rename", "link", "write", "copy"];
/// The calls that a program repeats after a signal has cancelled them in the agent.
const REPEATABLE: [&str; 8] =
    ["lookup", "stat", "list", "getxattr", "read", "close", "fsync", "syncfs"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Mounted,
    /// The unmount has succeeded, so all changes are durable.
    Unmounted,
    /// It has crashed or lost changes. Its last requests may still arrive.
    Failed,
    /// It has failed, and its successor has attached.
    Fenced,
}

type Work = Rc<dyn Fn(FileSystem) -> LocalBoxFuture<'static, Box<dyn Any>>>;

struct Call {
    name: &'static str,
    work: Work,
    reply: oneshot::Sender<Box<dyn Any>>,
    /// An agent has received it.
    is_received: bool,
}

pub struct Mount {
    pub node: Name,
    pub since: Duration,
    pub has_writeback: bool,
    /// It has `writeback`, or has asked for the lock of a volume for one node.
    pub may_queue_names: Cell<bool>,
    /// Its programs end, so that it can be unmounted.
    pub is_stopping: Cell<bool>,
    /// It has been silent for long enough to lose its locks, and then its attachment.
    pub may_be_fenced: Cell<bool>,
    /// It has changed something that another mount may have changed at the same time.
    pub may_conflict: Cell<bool>,
    /// How many agents have served it.
    pub agents: Cell<u64>,
    /// When the agent last held back the reply to a change that it had executed.
    pub held_back_at: Cell<Option<Duration>>,
    status: watch::Sender<Status>,
    /// The unanswered calls, by number.
    calls: RefCell<BTreeMap<u64, Call>>,
    last_number: Cell<u64>,
    called: Notify,
}

impl Mount {
    pub fn new(node: Name, has_writeback: bool) -> Rc<Self> {
        Rc::new(Self {
            node,
            since: network::now(),
            has_writeback,
            may_queue_names: Cell::new(has_writeback),
            is_stopping: Cell::new(false),
            may_be_fenced: Cell::new(false),
            may_conflict: Cell::new(false),
            agents: Cell::new(0),
            held_back_at: Cell::new(None),
            status: watch::Sender::new(Status::Mounted),
            calls: RefCell::default(),
            last_number: Cell::new(0),
            called: Notify::new(),
        })
    }

    pub fn status(&self) -> Status {
        *self.status.borrow()
    }

    /// Whether no other mount may break its locks.
    pub fn keeps_locks(&self) -> bool {
        !self.may_be_fenced.get() && matches!(self.status(), Status::Mounted | Status::Unmounted)
    }

    pub fn set_status(&self, status: Status) {
        self.status.send_replace(status);
        self.calls.take();
    }

    /// Resolves once the mount can change nothing any more. Returns whether it has lost nothing.
    pub async fn ended(&self) -> bool {
        let mut status = self.status.subscribe();
        let _ = status.wait_for(|it| matches!(it, Status::Unmounted | Status::Fenced)).await;
        self.status() == Status::Unmounted
    }

    pub fn unanswered(&self) -> Vec<&'static str> {
        self.calls.borrow().values().map(|call| call.name).collect()
    }

    /// Runs `work` in the agent, again after each restart. Never resolves if the mount ends first.
    pub async fn call<T: Debug + 'static>(
        &self,
        name: &'static str,
        args: impl Debug,
        work: impl AsyncFn(FileSystem) -> T + 'static,
    ) -> T {
        let work = Rc::new(work);
        let work: Work = Rc::new(move |fs| {
            let work = work.clone();
            Box::pin(async move { Box::new(work(fs).await) as Box<dyn Any> })
        });
        let (reply, replied) = oneshot::channel();
        self.last_number.set(self.last_number.get() + 1);
        let number = self.last_number.get();
        tracing::debug!("{} call {number}: {name} {args:?}", self.node);
        let call = Call { name, work, reply, is_received: false };
        self.calls.borrow_mut().insert(number, call);
        self.called.notify_one();
        let Ok(reply) = replied.await else { return std::future::pending().await };
        let reply: T = *reply.downcast().expect("the type that `work` returns");
        tracing::debug!(
            "{} call {number}: {name} returns {:.400}",
            self.node,
            format!("{reply:?}")
        );
        reply
    }

    /// The agent's side. Never returns.
    pub async fn serve(self: &Rc<Self>, fs: &FileSystem, world: &World) {
        self.agents.set(self.agents.get() + 1);
        let mut rng = world.new_rng();
        let mut tasks = JoinSet::new();
        let mut next = 0;
        loop {
            for (&number, call) in self.calls.borrow_mut().range_mut(next..) {
                next = number + 1;
                let is_resent = std::mem::replace(&mut call.is_received, true);
                world.tally.add(RESENT, is_resent.into());
                let fs = fs.for_request(NUMBER, number, is_resent);
                let fs = fs.with_write_back(self.has_writeback);
                let is_signalled = world.features.has_signals
                    && REPEATABLE.contains(&call.name)
                    && rng.random_bool(0.3);
                let signal_after = is_signalled.then(|| TICK * rng.random_range(0..12));
                let work = execute(call.work.clone(), fs, signal_after, world.tally.clone());
                // The agent can then be killed between executing a call and answering it.
                let is_late = rng.random_bool(0.1);
                let changed = CHANGES.contains(&call.name).then(|| self.clone());
                tasks.spawn_local(async move {
                    let reply = work.await;
                    if is_late {
                        changed.inspect(|mount| mount.held_back_at.set(Some(network::now())));
                        tokio::time::sleep(TICK).await;
                    }
                    (number, reply)
                });
            }
            tokio::select! {
                () = self.called.notified() => {}
                Some(Ok((number, reply))) = tasks.join_next() => {
                    world.record_call(number);
                    if let Some(call) = self.calls.borrow_mut().remove(&number) {
                        let _ = call.reply.send(reply);
                    }
                }
            }
        }
    }
}

async fn execute(
    work: Work,
    fs: FileSystem,
    signal_after: Option<Duration>,
    tally: Tally,
) -> Box<dyn Any> {
    if let Some(time) = signal_after {
        match tokio::time::timeout(time, work(fs.clone())).await {
            Ok(reply) => return reply,
            Err(_) => tally.count(INTERRUPTED),
        }
    }
    work(fs).await
}
