//! Who gets a data key, and when.

use curve_api::proto::mds_keys_client::MdsKeysClient;
use curve_api::proto::mds_tenant_client::MdsTenantClient;
use curve_wire::pki::MASTER_KEY_FILE;

use super::*;

fn new_volume(name: &str) -> proto::CreateVolumeRequest {
    let (name, request_id) = (name.to_owned(), request_id());
    proto::CreateVolumeRequest { name, size: MIB * 4, request_id, ..Default::default() }
}

fn key_request(session: &proto::Session) -> proto::GetDataKeyRequest {
    let (volume_id, cluster_id) = (session.volume_id.clone(), session.cluster_id.clone());
    proto::GetDataKeyRequest { volume_id, cluster_id, session: session.id, ..Default::default() }
}

fn unwrapping(wrapped: &proto::WrappedKey) -> proto::UnwrapKeyRequest {
    let proto::WrappedKey { id, master_key, ciphertext, fallbacks } = wrapped.clone();
    proto::UnwrapKeyRequest { id, master_key, ciphertext, fallbacks, retired: Vec::new() }
}

fn keys(mds: &TestMds, role: Role, name: &str) -> MdsKeysClient<Channel> {
    MdsKeysClient::new(mds.channel(role, name))
}

/// Like `with_pool`, and the MDS has a master key.
fn with_master_key(test: impl AsyncFnOnce(TestMds, Vec<FakeChunkserver>) + Send + 'static) {
    with_pool(async |mds, servers| {
        std::fs::write(mds.key_dir.join(MASTER_KEY_FILE), "01".repeat(32)).expect("write");
        test(mds, servers).await;
    });
}

#[test]
fn an_encrypted_volume_needs_its_master_key() {
    with_master_key(async |mds, servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        admin.create_encrypted(new_volume("data")).await.expect("create");
        let session = admin.attach(attach("data", "node1")).await.expect("attach").into_inner();

        std::fs::write(mds.key_dir.join(MASTER_KEY_FILE), "02".repeat(32)).expect("write");
        let before = fences(&servers);
        let force = proto::AttachRequest { force: true, ..attach("data", "node2") };
        expect_refusal(admin.attach(force).await, Code::FailedPrecondition, "is missing");
        assert_eq!(fences(&servers), before);
        let mut keys = keys(&mds, Role::Admin, "me");
        let request = key_request(&session);
        expect_refusal(
            keys.get_data_key(request.clone()).await,
            Code::FailedPrecondition,
            "is missing",
        );
        let foreign = proto::GetDataKeyRequest { cluster_id: request_id(), ..request.clone() };
        expect_refusal(keys.get_data_key(foreign).await, Code::Unavailable, "another cluster");
        let ticket = session.key_ticket.expect("a ticket");
        keys.get_data_key(proto::GetDataKeyRequest { ticket, ..request }).await.expect("a key");
    });
}

#[test]
fn a_cluster_key_that_cannot_be_reloaded_is_a_problem() {
    with_mds(async |mds| {
        std::fs::write(mds.key_dir.join(curve_wire::pki::CLUSTER_KEY_FILE), "no key")
            .expect("write");
        mds.fail_over().await;
        soon("a status of the keys", || mds.node.soft_state().keys.is_some()).await;
        let problems = mds.node.soft_state().keys.clone().expect("a status").problems;
        assert!(problems.concat().contains("cannot reload the cluster keys"), "{problems:?}");
    });
}

#[test]
fn only_the_node_of_a_session_gets_its_key() {
    with_master_key(async |mds, _servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        admin.create_encrypted(new_volume("data")).await.expect("create");
        admin.publish(publish("data", "node1")).await.expect("publish");
        let session = volumes(&mds, Role::Agent, "node1").attach(attach("data", "node1")).await;
        let request = key_request(&session.expect("attach").into_inner());
        let key = keys(&mds, Role::Agent, "node1").get_data_key(request.clone()).await;
        let wrapped = key.expect("a key").into_inner().wrapped.expect("its wrapping");
        for role in [Role::Agent, Role::Chunkserver, Role::Csi, Role::Operator, Role::Viewer] {
            let mut other = keys(&mds, role, "node2");
            let got = other.get_data_key(request.clone()).await.expect_err("refused");
            let unwrapped = other.unwrap_key(unwrapping(&wrapped)).await.expect_err("refused");
            assert_eq!([got.code(), unwrapped.code()], [Code::PermissionDenied; 2], "{role:?}");
        }
    });
}

#[test]
fn a_tenant_gets_only_its_own_keys() {
    with_master_key(async |mds, _servers| {
        let mut subjects = Vec::new();
        for name in ["red", "blue"] {
            let tenant = Some(proto::Tenant { name: name.to_owned(), ..Default::default() });
            let request = proto::SetTenantRequest { tenant, request_id: request_id() };
            MdsTenantClient::new(mds.channel(Role::Admin, "me")).set(request).await.expect("set");
            subjects.push(mds.node.state.read().tenants.get(name).expect("a tenant").subject());
        }
        let mut owner = volumes(&mds, Role::Tenant, &subjects[0]);
        owner.create_encrypted(new_volume("data")).await.expect("create");
        let session = owner.attach(attach("data", "host")).await.expect("attach").into_inner();
        let [mut red, mut blue] = [0, 1].map(|n| keys(&mds, Role::Tenant, &subjects[n]));
        let key = red.get_data_key(key_request(&session)).await.expect("a key").into_inner();
        let wrapped = key.wrapped.expect("its wrapping");
        assert_eq!(
            red.unwrap_key(unwrapping(&wrapped)).await.expect("a key").into_inner().key,
            key.key
        );
        expect_refusal(blue.get_data_key(key_request(&session)).await, Code::NotFound, "session");
        expect_refusal(
            blue.unwrap_key(unwrapping(&wrapped)).await,
            Code::PermissionDenied,
            "another tenant",
        );
    });
}

#[test]
fn a_restore_gets_only_its_volume_and_the_keys_of_its_tenant() {
    with_master_key(async |mds, _servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        let mut tenants = MdsTenantClient::new(mds.channel(Role::Admin, "me"));
        let tenant = Some(proto::Tenant { name: "red".to_owned(), ..Default::default() });
        let red = tenants.set(proto::SetTenantRequest { tenant, request_id: request_id() }).await;
        let red = red.expect("set").into_inner().tenant.expect("a tenant").subject();
        admin.create_encrypted(new_volume("data")).await.expect("create");
        let mut targets = Vec::new();
        for (name, subject) in [("own", &*red), ("target", "default/0"), ("other", "default/0")] {
            let id = VolumeId::from_wire(&create(&mut admin, name).await.id).expect("an id");
            let identity = mds.authority.issue_with_volumes((Role::Tenant, subject), &[id], None);
            targets.push(channel(mds.host, &identity.expect("a certificate")));
        }
        for name in ["data", "own"] {
            let owner = Some(proto::Owner { by: Some(proto::owner::By::Tenant("red".to_owned())) });
            let assign =
                proto::AssignRequest { volume: by_name(name), owner, request_id: request_id() };
            tenants.assign(assign).await.expect("assign");
        }
        let mut job = MdsVolumeClient::new(targets[1].clone());
        job.attach(attach("target", "restore.1")).await.expect("attach");
        expect_refusal(job.attach(attach("other", "restore.1")).await, Code::NotFound, "other");
        expect_refusal(
            job.create(new_volume("new")).await,
            Code::PermissionDenied,
            "only for a restore",
        );
        let unconfined = volumes(&mds, Role::Tenant, "default/0").create(new_volume("new")).await;
        expect_refusal(unconfined, Code::PermissionDenied, "revoked");

        // The key was made for the default tenant. Its backups belong to the present one.
        let session = admin.attach(attach("data", "host")).await.expect("attach").into_inner();
        let mut wrappings = Vec::new();
        for for_backup in [false, true] {
            let request = proto::GetDataKeyRequest { for_backup, ..key_request(&session) };
            let key = keys(&mds, Role::Admin, "me").get_data_key(request).await.expect("a key");
            wrappings.push(unwrapping(&key.into_inner().wrapped.expect("its wrapping")));
        }
        let [mut own, mut foreign] = [0, 1].map(|n| MdsKeysClient::new(targets[n].clone()));
        let refusal = foreign.unwrap_key(wrappings[0].clone()).await;
        expect_refusal(refusal, Code::PermissionDenied, "another tenant");
        mds.node
            .state
            .write()
            .volumes
            .remove(VolumeId::from_wire(&session.volume_id).expect("an id"));
        let refusal = foreign.unwrap_key(wrappings[1].clone()).await;
        expect_refusal(refusal, Code::PermissionDenied, "another tenant");
        own.unwrap_key(wrappings[1].clone()).await.expect("a key");
    });
}
