//! A read-only web page of a cluster. It is rendered here and has no scripts.
//!
//! `model` polls the MDS, `page` renders what it has found, and `http` serves that on loopback.

mod advice;
mod chart;
mod http;
mod model;
mod page;
mod tables;

use std::sync::Arc;

use curve_client::MdsClient;
use curve_report::inventory::Entry;
use curve_wire::net::Listener;
use parking_lot::Mutex;

use self::model::{Model, Source};

pub struct Dashboard<P> {
    source: Source<P>,
    model: Arc<Mutex<Model>>,
}

impl<P: AsyncFn(&mut [Entry])> Dashboard<P> {
    /// Polls the cluster once, so that the first page is complete.
    ///
    /// `add_pods` fills in the pods of attached volumes. `command` is how the user runs the CLI
    /// against this cluster, for the page's advice.
    pub async fn load(mds: MdsClient, add_pods: P, command: String) -> Self {
        let source = Source { mds, add_pods };
        let model = Arc::new(source.load(command).await);
        Self { source, model }
    }

    /// Serves the page at `/TOKEN/`, until dropped.
    pub async fn serve(&self, listener: Listener, token: &str) {
        tokio::join!(
            self.source.keep_current(&self.model),
            http::serve(listener, token, &self.model)
        );
    }
}
