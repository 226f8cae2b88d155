//! The `MdsMonitoring` service: claims and scrape targets.

use curve_wire::pki::Role;
use curve_wire::proto::mds_monitoring_server::MdsMonitoring;
use curve_wire::proto::{
    ListClaimsRequest, ListScrapeTargetsRequest, ScrapeTargets, SetClaimsResponse, VolumeClaims,
};
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::{Service, VIEWERS};
use crate::discovery;

#[tonic::async_trait]
impl MdsMonitoring for Service {
    async fn set_claims(
        &self,
        request: Request<VolumeClaims>,
    ) -> Result<Response<SetClaimsResponse>, Status> {
        Caller::require(&request, &[Role::Admin, Role::Operator])?;
        let VolumeClaims { claims, node_zones } = request.into_inner();
        self.0.claims.replace(claims);
        if !node_zones.is_empty() {
            *self.0.node_zones.write() = node_zones.into_iter().collect();
        }
        Ok(Response::new(SetClaimsResponse {}))
    }

    async fn list_claims(
        &self,
        request: Request<ListClaimsRequest>,
    ) -> Result<Response<VolumeClaims>, Status> {
        Caller::require(&request, &VIEWERS)?;
        self.0.leader_term()?;
        Ok(Response::new(VolumeClaims { claims: self.0.claims.all(), ..VolumeClaims::default() }))
    }

    async fn list_scrape_targets(
        &self,
        request: Request<ListScrapeTargetsRequest>,
    ) -> Result<Response<ScrapeTargets>, Status> {
        Caller::require(&request, &VIEWERS)?;
        Ok(Response::new(ScrapeTargets { targets: discovery::targets(&self.0) }))
    }
}
