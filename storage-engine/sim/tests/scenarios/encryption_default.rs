//! A cluster that began without TLS on its data connections gets it with feature level 3.

use curve_api::proto::{ClusterStatus, EncryptionMode};
use curve_sim::{MDS, Scenario};

use crate::mount;
use crate::steps::kill_all;

fn mode(status: &ClusterStatus) -> Option<EncryptionMode> {
    status.encryption.as_ref().map(|encryption| encryption.mode())
}

#[test]
fn a_cluster_with_the_earlier_default_becomes_encrypted() {
    let scenario =
        Scenario { configure_mds: |options| options.feature_level = Some(2), ..Scenario::FILES };
    scenario.run(async |stage| {
        let [mount] = mount::create(stage, ["a"]).await?;
        assert_eq!(mode(&stage.mds.status().await?), Some(EncryptionMode::Disabled));

        kill_all(&MDS).await;
        for name in MDS {
            stage.start_mds_with(name, |options| options.feature_level = Some(3)).await;
        }
        stage.wait_for("TLS", |status| mode(status) == Some(EncryptionMode::Required)).await;
        mount.write_file(curve_types::Ino::ROOT, "file", &vec![1; 64 << 10]).await?;
        mount::check(stage).await
    });
}
