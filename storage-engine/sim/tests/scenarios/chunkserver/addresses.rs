//! Servers that restart at another address, and servers with IPv6 addresses.

use std::time::Duration;

use anyhow::ensure;
use curve_client::{BlockDevice, MdsClient, Volume};
use curve_diskserver::DiskServerOptions;
use curve_mds::MdsOptions;
use curve_sim::{MDS, Scenario, volume_request};
use curve_testbed::script;
use futures::future::pending;
use tokio::time::timeout;

use super::{BLOCK, MIB, NAMES, VOLUME, filled, node};
use crate::probes::MDS_ONLY;

fn move_port(options: &mut DiskServerOptions) {
    options.listen.set_port(9100);
    options.advertise = format!("{}:9100", options.name);
}

#[test]
fn a_volume_follows_its_servers_to_other_addresses() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, 32 * MIB).await?;
        stage.stop(NAMES[1]).await?;
        volume.write(0, filled(1, BLOCK)).await?;
        stage.start_with(NAMES[1], move_port).await;
        volume.write(4096, filled(2, BLOCK)).await?;
        stage.wait_until_healthy().await;

        stage.mds.resize_volume(VOLUME, 48 * MIB).await?;
        assert_eq!(volume.refresh_size().await?, 48 * MIB);
        volume.write(48 * MIB - 512, filled(3, 512)).await?;

        for name in NAMES {
            stage.stop(name).await?;
        }
        let mut read = volume.read(0, 2 * BLOCK as u32);
        ensure!(timeout(Duration::from_secs(1), &mut read).await.is_err());
        for name in NAMES {
            stage.start_with(name, move_port).await;
        }
        ensure!(read.await? == [filled(1, BLOCK), filled(2, BLOCK)].concat());
        ensure!(volume.read(48 * MIB - 512, 512).await? == filled(3, 512));

        volume.close();
        stage.mds.detach(volume.session().id, volume.session().volume).await?;
        Ok(stage.mds.delete_volume(VOLUME).await?)
    });
}

/// The addresses are the names of simulated hosts. `curve_wire::net` tests real IPv6 sockets.
#[test]
fn a_cluster_with_ipv6_addresses_serves_a_volume() {
    const MDS_HOST: &str = "[fd00::10]";
    MDS_ONLY.run(async |stage| {
        for name in MDS {
            script::kill(name).await;
        }
        let options = stage.mds_options(MDS[0]);
        let endpoint = format!("{MDS_HOST}:{}", options.listen_grpc.port());
        let peer = format!("{},{endpoint},{MDS_HOST}:{}", MDS[0], options.listen_raft.port());
        let data_dir = script::dir().join("ipv6");
        let options = MdsOptions { peers: vec![peer.parse()?], data_dir, ..options };
        stage.spawn(MDS_HOST, async |_| Ok(curve_mds::run(options, pending()).await?)).await;
        for (name, host) in NAMES.into_iter().zip(["[fd00::1]", "[fd00::2]", "[fd00::3]"]) {
            let options = stage.options(name);
            let advertise = format!("{host}:{}", options.listen.port());
            let options = DiskServerOptions { advertise, mds: vec![endpoint.clone()], ..options };
            stage
                .spawn(host, async |_| Ok(curve_chunkserver::run(options, pending()).await?))
                .await;
        }

        let mds = MdsClient::connect(&[endpoint], stage.mds.certificates().clone())?;
        let create = async || mds.create_volume(volume_request(VOLUME, 4 * MIB)).await;
        script::until("a volume", create).await;
        let volume = Volume::open(mds.clone(), mds.attach(VOLUME, &node("a")).await?).await?;
        volume.write(0, filled(1, BLOCK)).await?;
        ensure!(volume.read(0, BLOCK as u32).await? == filled(1, BLOCK));
        Ok(())
    });
}
