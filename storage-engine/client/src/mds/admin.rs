//! Administrative calls: status, pools, schedulers, scrubs, recovery and chunkserver duties.

use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::mds_admin_client::MdsAdminClient;
use curve_api::proto::{
    ClusterStatus, CopysetStatus, CreatePoolRequest, DeletePoolRequest, Duty, FailureDomain,
    FenceNodeRequest, GetScrubsRequest, GetStatusRequest, HoldFeatureLevelRequest,
    ListCopysetsRequest, ListPoolsRequest, ListStandbyRecordsRequest, Nodes,
    PauseSchedulersRequest, Pool, PoolStatus, PutStandbyRecordRequest, RecoverCopysetsRequest,
    RestoreClusterFromFileRequest, RestoreClusterRequest, RestoreClusterResponse,
    SaveClusterRequest, Scrubs, SetDutyRequest, SetEncryptionRequest, SetScrubScheduleRequest,
    StandbyRecord, StandbyRecordChange, StartScrubRequest, VolumeRef,
};

use super::leader::ANSWER_BYTES_MAX;
use super::{MdsClient, MdsError, VolumeBy, request_id};

/// Parameters of a new pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CreatePool {
    pub name: String,
    pub replicas: u32,
    pub failure_domain: FailureDomain,
    /// Empty matches any class.
    pub device_class: String,
    /// Limit on the total size of the pool's volumes, as a percentage of its capacity. `None` means
    /// 100 for a new pool and no change for an existing one.
    pub overcommit_percent: Option<u32>,
    /// Confirms that one replica is meant.
    pub allows_single_replica: bool,
}

impl MdsClient {
    pub async fn status(&self) -> Result<ClusterStatus, MdsError> {
        self.call("get status", GetStatusRequest {}, |channel, request| async move {
            let client = MdsAdminClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).get_status(request).await
        })
        .await
    }

    /// Creates a pool. If one with the same properties exists, updates its overcommit and returns
    /// it.
    pub async fn create_pool(&self, pool: CreatePool) -> Result<Pool, MdsError> {
        let request = CreatePoolRequest {
            name: pool.name,
            replicas: pool.replicas,
            failure_domain: pool.failure_domain.into(),
            device_class: pool.device_class,
            request_id: request_id(),
            overcommit_percent: pool.overcommit_percent.unwrap_or_default(),
            allows_single_replica: pool.allows_single_replica,
        };
        self.call("create pool", request, |channel, request| async move {
            MdsAdminClient::new(channel).create_pool(request).await
        })
        .await
    }

    pub async fn list_pools(&self) -> Result<Vec<PoolStatus>, MdsError> {
        let answer = self
            .call("list pools", ListPoolsRequest {}, |channel, request| async move {
                MdsAdminClient::new(channel).list_pools(request).await
            })
            .await?;
        Ok(answer.pools)
    }

    /// Pauses or resumes the named schedulers, or all of them if the list is empty.
    pub async fn pause_schedulers(
        &self,
        schedulers: Vec<String>,
        paused: bool,
    ) -> Result<(), MdsError> {
        let request = PauseSchedulersRequest { schedulers, paused, request_id: request_id() };
        self.call("pause schedulers", request, |channel, request| async move {
            MdsAdminClient::new(channel).pause_schedulers(request).await
        })
        .await?;
        Ok(())
    }

    /// Sets the duty of these chunkservers' devices, atomically.
    pub async fn set_duty(&self, chunkservers: Vec<String>, duty: Duty) -> Result<(), MdsError> {
        let (duty, request_id) = (duty.into(), request_id());
        let request = SetDutyRequest { chunkservers, duty, request_id };
        self.call("set duty", request, |channel, request| async move {
            MdsAdminClient::new(channel).set_duty(request).await
        })
        .await?;
        Ok(())
    }

    pub async fn list_copysets(&self) -> Result<Vec<CopysetStatus>, MdsError> {
        self.copysets(None).await
    }

    /// The copysets of a volume, or all.
    pub async fn copysets(
        &self,
        volume: Option<VolumeRef>,
    ) -> Result<Vec<CopysetStatus>, MdsError> {
        let answer = self
            .call("list copysets", ListCopysetsRequest { volume }, |channel, request| async move {
                let client = MdsAdminClient::new(channel);
                client.max_decoding_message_size(ANSWER_BYTES_MAX).list_copysets(request).await
            })
            .await?;
        Ok(answer.copysets)
    }

    /// Restarts copysets that have lost their quorum from one surviving replica. Writes that only
    /// the other replicas had are lost. `survivor` is one of `CopysetStatus::candidates`.
    pub async fn recover_copysets(
        &self,
        copysets: Vec<u32>,
        survivor: Option<String>,
    ) -> Result<(), MdsError> {
        let survivor = survivor.unwrap_or_default();
        let request = RecoverCopysetsRequest { copysets, survivor, ..Default::default() };
        self.request_recovery(request).await
    }

    /// Recovers a copyset without a running replica from its `CopysetStatus::source_copyset`.
    pub async fn recover_from_source(&self, from_source: u32) -> Result<(), MdsError> {
        self.request_recovery(RecoverCopysetsRequest { from_source, ..Default::default() }).await
    }

    /// Has the MDS plan again those of the recoveries that have stalled, from the same survivors.
    pub async fn continue_recoveries(&self, continued: Vec<u32>) -> Result<(), MdsError> {
        self.request_recovery(RecoverCopysetsRequest { continued, ..Default::default() }).await
    }

    async fn request_recovery(&self, request: RecoverCopysetsRequest) -> Result<(), MdsError> {
        self.call("recover copysets", request, |channel, request| async move {
            MdsAdminClient::new(channel).recover_copysets(request).await
        })
        .await?;
        Ok(())
    }

    /// Restores the state of an empty MDS group from the copies on the chunkservers that are
    /// waiting to be admitted.
    pub async fn restore_cluster(
        &self,
        request: RestoreClusterRequest,
    ) -> Result<RestoreClusterResponse, MdsError> {
        self.call_fencing("restore the cluster", request, |channel, request| async move {
            MdsAdminClient::new(channel).restore_cluster(request).await
        })
        .await
    }

    /// As `restore_cluster`, from a result of `save_cluster`.
    pub async fn restore_cluster_from_file(
        &self,
        file: Bytes,
        options: RestoreClusterRequest,
    ) -> Result<RestoreClusterResponse, MdsError> {
        let request = RestoreClusterFromFileRequest { file, options: Some(options) };
        self.call_fencing("restore the cluster", request, |channel, request| async move {
            MdsAdminClient::new(channel).restore_cluster_from_file(request).await
        })
        .await
    }

    /// The current MDS state, as the content of a file.
    pub async fn save_cluster(&self) -> Result<Bytes, MdsError> {
        let request = SaveClusterRequest {};
        let saved =
            self.call_fencing("save the MDS state", request, |channel, request| async move {
                let client = MdsAdminClient::new(channel);
                client.max_decoding_message_size(ANSWER_BYTES_MAX).save_cluster(request).await
            });
        Ok(saved.await?.file)
    }

    /// Requests a scrub of a volume's copysets, or of all copysets, and returns their ids.
    pub async fn start_scrub(&self, volume: Option<&str>) -> Result<Vec<u32>, MdsError> {
        let request = StartScrubRequest { volume: volume.map(by_name), request_id: request_id() };
        let answer = self
            .call("start scrub", request, |channel, request| async move {
                MdsAdminClient::new(channel).start_scrub(request).await
            })
            .await?;
        Ok(answer.copysets)
    }

    /// Scrub status of a volume's copysets, or of all copysets.
    pub async fn scrubs(&self, volume: Option<&str>) -> Result<Scrubs, MdsError> {
        let request = GetScrubsRequest { volume: volume.map(by_name) };
        self.call("get scrubs", request, |channel, request| async move {
            let client = MdsAdminClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).get_scrubs(request).await
        })
        .await
    }

    /// Restricts scrubs to windows of `window_secs` that start at the times of the cron expression
    /// `schedule`. An empty schedule removes the restriction.
    pub async fn set_scrub_schedule(
        &self,
        schedule: &str,
        window_secs: u64,
    ) -> Result<(), MdsError> {
        let (schedule, request_id) = (schedule.to_owned(), request_id());
        let request = SetScrubScheduleRequest { schedule, window_secs, request_id };
        self.call("set scrub schedule", request, |channel, request| async move {
            MdsAdminClient::new(channel).set_scrub_schedule(request).await
        })
        .await?;
        Ok(())
    }

    /// Turns TLS for data and Raft connections on or off. The status shows the progress.
    pub async fn set_encryption(&self, enabled: bool) -> Result<(), MdsError> {
        let request = SetEncryptionRequest { enabled, request_id: request_id() };
        self.call("set the encryption", request, |channel, request| async move {
            MdsAdminClient::new(channel).set_encryption(request).await
        })
        .await?;
        Ok(())
    }

    /// Replaces the list of Kubernetes nodes. The agents of all others lose their access.
    pub async fn set_nodes(&self, nodes: Nodes) -> Result<(), MdsError> {
        self.call("list the nodes", nodes, |channel, request| async move {
            MdsAdminClient::new(channel).set_nodes(request).await
        })
        .await?;
        Ok(())
    }

    /// Replaces the record if it has `old_version`. Version 0 stands for its absence.
    pub async fn put_standby_record(
        &self,
        record: StandbyRecord,
        old_version: u64,
    ) -> Result<(), MdsError> {
        let change = Some(StandbyRecordChange { record: Some(record), old_version });
        let request = PutStandbyRecordRequest { change, request_id: request_id() };
        self.call("store the standby's state", request, |channel, request| async move {
            MdsAdminClient::new(channel).put_standby_record(request).await
        })
        .await?;
        Ok(())
    }

    pub async fn standby_records(&self, key_prefix: &str) -> Result<Vec<StandbyRecord>, MdsError> {
        let request = ListStandbyRecordsRequest { key_prefix: key_prefix.to_owned() };
        let reply = self.call("read the standby's state", request, |channel, request| async move {
            let client = MdsAdminClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).list_standby_records(request).await
        });
        Ok(reply.await?.records)
    }

    /// Sets or removes the feature level hold on every MDS. Returns the result of each.
    pub async fn hold_feature_level(&self, level: Option<u32>) -> Vec<Result<(), MdsError>> {
        self.call_each("set the feature level hold", |channel| async move {
            let request = HoldFeatureLevelRequest { level };
            Ok(MdsAdminClient::new(channel).hold_feature_level(request).await?.map(drop))
        })
        .await
    }

    /// Returns how long all sessions of `node` have been silent, or `None` if it has none. With
    /// `if_silent`, also fences them, or fails if they have not been silent for that long.
    pub async fn fence_node(
        &self,
        node: &str,
        if_silent: Option<Duration>,
    ) -> Result<Option<Duration>, MdsError> {
        let if_silent_ms = if_silent.map(|time| time.as_millis() as u64);
        let request = FenceNodeRequest { node: node.to_owned(), if_silent_ms };
        let send = |channel, request| async move {
            MdsAdminClient::new(channel).fence_node(request).await
        };
        let answer = match if_silent {
            Some(_) => self.call_fencing("fence node", request, send).await,
            None => self.call("get the sessions of a node", request, send).await,
        };
        Ok(answer?.silent_ms.map(Duration::from_millis))
    }

    pub async fn delete_pool(&self, name: &str) -> Result<(), MdsError> {
        let request = DeletePoolRequest { name: name.to_owned(), request_id: request_id() };
        self.call("delete pool", request, |channel, request| async move {
            MdsAdminClient::new(channel).delete_pool(request).await
        })
        .await?;
        Ok(())
    }
}

fn by_name(name: &str) -> VolumeRef {
    VolumeBy::from(name).into()
}
