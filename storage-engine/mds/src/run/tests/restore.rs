//! Restores a large state through the Raft log, onto devices of the default size.

use curve_api::proto::mds_device_client::MdsDeviceClient;
use curve_api::proto::{
    Build, RegisterRequest, RestoreClusterFromFileRequest, RestoreClusterRequest,
};

use super::*;
use crate::DEVICE_SIZE_DEFAULT;
use crate::state_copy::tests::{cluster_of, file_of};

#[test]
#[ignore = "long: three MDS with 75,000 records"]
fn a_large_restored_state_survives_a_restart_and_fits_into_a_checkpoint() {
    script::run(async || {
        let lost = cluster_of(5000, 2);
        let cluster_id = lost.cluster.as_ref().expect("formed").id.to_wire();
        let file = file_of(&lost).encode();
        let mut cluster = Cluster { device_size: DEVICE_SIZE_DEFAULT, ..Cluster::prepare(3) };
        cluster.start_all().await;
        let (leader, _) = cluster.wait(|_| true).await;
        let identity = cluster.authority.issue(Role::Chunkserver, "*").expect("identity");
        let channel = channel(HOSTS[leader], &identity);
        let register = RegisterRequest {
            name: "cs-0".to_owned(),
            host: "h".to_owned(),
            address: "cs-0:1".to_owned(),
            device_id: DeviceId::random().to_wire(),
            cluster_id: cluster_id.clone(),
            request_id: request_id(),
            build: Some(Build::own()),
            ..Default::default()
        };
        MdsDeviceClient::new(channel).register(register).await.expect_err("of another cluster");
        let options = Some(RestoreClusterRequest { accept_data_loss: true, allow_stale: true });
        let request = RestoreClusterFromFileRequest { file, options };
        cluster.admins[leader].clone().restore_cluster_from_file(request).await.expect("restored");
        cluster.stop_all().await;
        cluster.start_all().await;
        let (leader, _) = cluster.wait(|status| status.cluster_id == cluster_id).await;
        let mut admin = cluster.admins[leader].clone().max_decoding_message_size(usize::MAX);
        let saved = admin.save_cluster(curve_api::proto::SaveClusterRequest {}).await;
        assert!(saved.expect("saved").into_inner().file.len() > 5 << 20);
        cluster.stop_all().await;

        let (store, recovered) = Store::open(disk(leader), StoreOptions::default()).expect("open");
        let checkpointed = recovered[0].state.len();
        let (len, max) = (lost.encode().len() as u64, store.usage().checkpoint_bytes_max);
        println!("the state has {len} of {max} bytes; the checkpoint has {checkpointed}");
        assert!(len < max / 10 * 9);
    });
}
