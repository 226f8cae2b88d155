//! State shared by all controllers.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::SignedDuration;
use kube::Client;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};

use crate::address_family::AddressFamily;
use crate::api::ClusterApi;
use crate::cluster::applied::History;
use crate::metrics::Metrics;
use crate::notice::Notice;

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
    pub node_loss_timeout: Option<std::time::Duration>,
}

/// Shared by all reconciliations.
pub struct Context {
    pub client: Client,
    pub settings: Settings,
    pub api: Arc<dyn ClusterApi>,
    pub metrics: Metrics,
    pub history: History,
    pub surveys: crate::cluster::survey::Results,
    reporter: Reporter,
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
            client,
            settings,
            api,
            metrics,
            history: History::default(),
            surveys: Default::default(),
            reporter,
        }
    }

    /// Publishes events. A failure is only logged, so that it does not fail the reconciliation.
    pub async fn publish(&self, about: &ObjectReference, action: &str, notices: &[Notice]) {
        for Notice { warning, reason, message } in notices {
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
            if let Err(error) = recorder.publish(&event, about).await {
                tracing::warn!(object = about.name, reason, %error, "failed to publish event");
            }
        }
    }
}

/// The API refuses notes of more than 1024 bytes.
const NOTE_MAX: usize = 1000;

fn shorten(message: &str) -> String {
    if message.len() <= NOTE_MAX {
        return message.to_owned();
    }
    format!("{}…", &message[..message.floor_char_boundary(NOTE_MAX)])
}
