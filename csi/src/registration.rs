//! Registers the driver with kubelet by serving the registration service on a socket that kubelet
//! discovers. Replaces the node-driver-registrar sidecar.

use std::path::{Path, PathBuf};

use csi_proto::pluginregistration::registration_server::{Registration, RegistrationServer};
use csi_proto::pluginregistration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::server::{self, SocketAccess};

/// Kubelet's plugin type for CSI drivers.
const PLUGIN_TYPE: &str = "CSIPlugin";
/// Version of the CSI protocol as kubelet compares it: all of CSI 1.x is 1.0.0.
const PROTOCOL_VERSION: &str = "1.0.0";

struct RegistrationService {
    driver: &'static str,
    /// Path of the CSI socket as kubelet sees it.
    endpoint: String,
    refused: watch::Sender<Option<String>>,
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn get_info(
        &self,
        _request: Request<InfoRequest>,
    ) -> Result<Response<PluginInfo>, Status> {
        tracing::info!(
            driver = self.driver,
            endpoint = self.endpoint,
            "kubelet requested plugin info"
        );
        Ok(Response::new(PluginInfo {
            r#type: PLUGIN_TYPE.to_owned(),
            name: self.driver.to_owned(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec![PROTOCOL_VERSION.to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        if plugin_registered {
            tracing::info!(driver = self.driver, "registered with kubelet");
        } else {
            self.refused.send_replace(Some(error));
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// Path of a driver's registration socket. Kubelet sends the percent-encoded path as the
/// `:authority` of its calls, and Rust's HTTP/2 server rejects a percent sign there unless an `@`
/// follows it.
fn socket(dir: &Path, driver: &str) -> PathBuf {
    dir.join(format!("curve@{driver}-reg.sock"))
}

/// Serves registration until `stop` completes. Fails if kubelet rejects the driver: the restarted
/// process tries again, and the restarts make the problem visible.
pub async fn serve(
    driver: &'static str,
    dir: &Path,
    csi_socket: &Path,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let (refused, mut verdict) = watch::channel(None);
    let endpoint = csi_socket.display().to_string();
    let service = RegistrationService { driver, endpoint, refused };
    let listener = server::bind(&socket(dir, driver), SocketAccess::Owner)?;
    let router = Server::builder().add_service(RegistrationServer::new(service));
    let refusal = async move {
        // The sender lives as long as the server, so the wait cannot fail before.
        if verdict.wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
        verdict.borrow().clone().unwrap_or_default()
    };
    tokio::select! {
        served = server::serve(listener, router, stop) => served,
        error = refusal => anyhow::bail!("kubelet refused to register the driver: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csi_proto::pluginregistration::registration_client::RegistrationClient;
    use tonic::transport::Endpoint;

    #[test]
    fn the_sockets_path_is_an_authority_once_kubelet_has_escaped_it() {
        let path = socket(Path::new("/var/lib/kubelet/plugins_registry"), crate::BLOCK_DRIVER);
        let escaped = path.display().to_string().replace('/', "%2F");
        assert!(escaped.parse::<http::uri::Authority>().is_ok(), "{escaped}");
    }

    #[tokio::test]
    async fn kubelet_learns_the_driver_and_a_refusal_ends_the_process() {
        let dir = tempfile::tempdir().expect("tempdir");
        let (kubelet, csi_socket) = (dir.path().to_owned(), Path::new("/csi.sock"));
        let serving = tokio::spawn(async move {
            serve("a.driver", &kubelet, csi_socket, std::future::pending()).await
        });
        let socket = socket(dir.path(), "a.driver");
        while !socket.exists() {
            tokio::task::yield_now().await;
        }
        let endpoint = Endpoint::from_static("http://localhost");
        let mut kubelet = RegistrationClient::new(server::unix_channel(endpoint, &socket));
        let info = kubelet.get_info(InfoRequest {}).await.expect("answers").into_inner();
        assert_eq!((info.name.as_str(), info.endpoint.as_str()), ("a.driver", "/csi.sock"));
        let status = |plugin_registered, error: &str| RegistrationStatus {
            plugin_registered,
            error: error.to_owned(),
        };
        kubelet.notify_registration_status(status(true, "")).await.expect("answers");
        assert!(!serving.is_finished());
        // The answer may be lost as the server goes down with the refusal.
        let _ = kubelet.notify_registration_status(status(false, "no such version")).await;
        let error = serving.await.expect("no panic").expect_err("refused");
        assert!(error.to_string().contains("no such version"), "{error}");
    }
}
