//! Acknowledged writes survive a loss of power.

use curve_client::BlockDevice;
use curve_client::pattern::fill;
use curve_sim::{CHUNKSERVERS, MDS, Scenario};
use curve_testbed::script;

#[test]
fn an_attached_volume_outlives_a_power_loss_of_all_servers() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume("data", 8 << 20).await?;
        volume.write(0, fill(0, 4, 1)).await?;

        let servers = [&MDS, &CHUNKSERVERS[..3]].concat();
        script::cut_power(&servers).await;
        for name in servers {
            stage.start(name).await;
        }

        assert_eq!(volume.read(0, 4 * 4096).await?, fill(0, 4, 1));
        stage.wait_until_healthy().await;
        Ok(())
    });
}
