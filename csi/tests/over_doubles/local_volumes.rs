//! The node on which a volume is created, and its moves to other pools.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{ControllerModifyVolumeRequest, GetCapacityRequest};
use curve_types::ANNOTATION_SELECTED_NODE;
use serde_json::json;

use crate::doubles::{CLUSTER, Driver, MIB, block, create_request};

#[tokio::test]
async fn only_a_local_pool_needs_the_node_of_a_claim_and_has_no_room_on_every_node() {
    for (is_local, expected) in [(false, (0, None)), (true, (1, Some("node2".to_owned())))] {
        let reads = Arc::new(AtomicUsize::new(0));
        let counted = reads.clone();
        let mut driver = Driver::start_with_objects(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            Some(json!({"metadata": {"annotations": {ANNOTATION_SELECTED_NODE: "node2"}}}))
        });
        *driver.mds.is_local.lock() = is_local;
        let mut request = create_request("data", 8 * MIB, block(Mode::SingleNodeWriter));
        for (key, value) in [("namespace", "shop"), ("name", "data")] {
            request.parameters.insert(format!("csi.storage.k8s.io/pvc/{key}"), value.to_owned());
        }
        driver.create(request).await;
        assert_eq!((reads.load(Ordering::Relaxed), driver.mds.node.lock().clone()), expected);

        let parameters = [("cluster".to_owned(), CLUSTER.to_owned())].into();
        let request = GetCapacityRequest { parameters, ..Default::default() };
        let room = driver.controller.get_capacity(request).await.expect("asked").into_inner();
        assert_eq!(room.maximum_volume_size == Some(0), is_local);
    }
}

#[tokio::test]
async fn a_class_with_a_pool_moves_the_volume_and_another_one_cancels_that() {
    let mut driver = Driver::start();
    let volume_id =
        driver.create(create_request("data", 8 * MIB, block(Mode::SingleNodeWriter))).await;
    for (pool, expected) in [
        ("slow", Err("still moving to slow: round 1")),
        ("default", Ok(())),
        (" nvme ", Ok(())),
        ("missing", Err("pool is \"missing\"")),
    ] {
        let mutable_parameters = [("pool".to_owned(), pool.to_owned())].into();
        let request = ControllerModifyVolumeRequest {
            volume_id: volume_id.clone(),
            mutable_parameters,
            ..Default::default()
        };
        match (driver.controller.controller_modify_volume(request).await, expected) {
            (Ok(_), Ok(())) => {}
            (Err(error), Err(words)) if error.message().contains(words) => {
                assert_eq!(
                    error.code(),
                    tonic::Code::FailedPrecondition,
                    "a later class must take effect"
                );
            }
            other => panic!("{pool}: {other:?}"),
        }
    }
}
