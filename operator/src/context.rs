//! State shared by all controllers, and how they publish events and readiness.

pub mod applied;
pub mod readiness;
pub mod scan_results;
mod watches;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::SignedDuration;
use kube::Client;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};

use self::applied::History;
use self::watches::Watches;
use crate::api::ClusterApi;
use crate::kubernetes::address_family::AddressFamily;
use crate::kubernetes::notice::Notice;
use crate::metrics::Metrics;

/// The operator's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Namespace of the operator, of the connection Secrets and of the Jobs on nodes.
    pub namespace: String,
    /// The node that the operator runs on; empty if it is unknown.
    pub node: String,
    /// Default image for clusters: the operator's own.
    pub image: String,
    /// Secrets in the operator's namespace for pulling images.
    pub pull_secrets: Vec<String>,
    /// Default priority class of storage pods; empty for none.
    pub priority_class: String,
    pub family: AddressFamily,
    /// Time between a pod becoming ready and the next restart of a rollout.
    pub rollout_settle: SignedDuration,
    /// Silence after which the pods of an unready node are released; `None` never releases them.
    pub node_loss_timeout: Option<Duration>,
}

/// The UID of an object, and an event's action.
type Topic = (Option<String>, &'static str);

/// Shared by all reconciliations.
pub struct Context {
    pub client: Client,
    pub settings: Settings,
    pub api: Arc<dyn ClusterApi>,
    pub metrics: Metrics,
    pub history: History,
    pub scans: scan_results::Results,
    pub(crate) watches: Watches,
    reporter: Reporter,
    /// What `publish_state` has last said about each object.
    published: parking_lot::Mutex<HashMap<Topic, (Notice, Instant)>>,
}

impl Context {
    pub fn new(
        client: Client,
        settings: Settings,
        api: Arc<dyn ClusterApi>,
        metrics: Metrics,
    ) -> Self {
        let reporter = Reporter {
            controller: "curve-operator".into(),
            instance: std::env::var("POD_NAME").ok(),
        };
        Self {
            watches: Watches::new(&client, &settings.namespace),
            client,
            settings,
            api,
            metrics,
            history: History::default(),
            scans: Default::default(),
            reporter,
            published: Default::default(),
        }
    }

    /// Publishes an event about a lasting state when it changes, and again before it expires.
    pub async fn publish_state(
        &self,
        about: &ObjectReference,
        action: &'static str,
        notice: Notice,
    ) {
        let topic = (about.uid.clone(), action);
        let is_current =
            |(last, at): &(Notice, Instant)| *last == notice && at.elapsed() < REPEAT_PERIOD;
        if self.published.lock().get(&topic).is_some_and(is_current) {
            return;
        }
        if self.publish_one(about, action, &notice).await {
            let (mut published, now) = (self.published.lock(), Instant::now());
            published.retain(|_, (_, at)| now.duration_since(*at) < REPEAT_PERIOD);
            published.insert(topic, (notice, now));
        }
    }

    /// Publishes events. A failure is only logged, so that it does not fail the reconciliation.
    pub async fn publish(&self, about: &ObjectReference, action: &str, notices: &[Notice]) {
        for notice in notices {
            self.publish_one(about, action, notice).await;
        }
    }

    async fn publish_one(&self, about: &ObjectReference, action: &str, notice: &Notice) -> bool {
        let Notice { warning, reason, message } = notice;
        tracing::info!(object = about.name, reason, note = message, "publishing event");
        let event = Event {
            type_: if *warning { EventType::Warning } else { EventType::Normal },
            reason: (*reason).into(),
            note: Some(shorten(message)),
            action: action.into(),
            secondary: None,
        };
        // A shared recorder would count it as a repetition of any event with the same reason.
        let recorder = Recorder::new(self.client.clone(), self.reporter.clone());
        let published = recorder.publish(&event, about).await;
        if let Err(error) = &published {
            tracing::warn!(object = about.name, reason, %error, "failed to publish event");
        }
        published.is_ok()
    }
}

/// The API server keeps an event for an hour.
const REPEAT_PERIOD: Duration = Duration::from_secs(1800);
/// The API refuses notes of more than 1024 bytes.
const NOTE_MAX: usize = 1000;

fn shorten(message: &str) -> String {
    if message.len() <= NOTE_MAX {
        return message.to_owned();
    }
    format!("{}…", &message[..message.floor_char_boundary(NOTE_MAX)])
}
