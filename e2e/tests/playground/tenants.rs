//! What a tenant's credential may do, and its quotas and rate limits.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_api::proto::{CheckNamespaceRequest, owner};
use curve_client::{
    AttachOptions, BlockDevice, ClientConfig, CreateVolume, MdsClient, MdsErrorKind, Volume,
};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_types::VolumeId;
use tokio::runtime::Runtime;

const SETUP: &str = "
    for name in red blue; do
        $CURVE tenant create $name --namespaces $name-ns
        $CURVE tenant credential $name --ca-dir playground/tls --out $name
        $CURVE volume create $name --size 16Mi --config $name/client.toml
        $CURVE volume snapshot create $name@one --config $name/client.toml
        $CURVE fs create $name --tenant $name
    done
    $CURVE volume create common --size 16Mi
";

const REFUSALS: &str = r#"
    refused 'belongs to tenant "red"' $CURVE tenant set blue --namespaces red-ns
    refused 'tenant assign' $CURVE fs create blue --tenant red
    refused 'still owns' $CURVE tenant delete red
    $CURVE tenant create gone; $CURVE tenant credential gone --ca-dir playground/tls --out gone
    $CURVE tenant delete gone; $CURVE tenant create gone
    refused 'was deleted' $CURVE volume list --config gone/client.toml
    export CURVE_CONFIG=red/client.toml
    for noun in volume fs tenant; do holds 'map(.name) == ["red"]' $noun list; done
    holds 'length == 1' volume snapshot list; holds '.devices == []' status
    mkdir -p m
    for command in 'volume show blue' 'volume show common' 'volume resize blue --size 1Gi' \
        'volume export blue --force --nbd unix:/proc/self/cwd/s' 'volume export blue@one --read-only --nbd unix:/proc/self/cwd/s' \
        'volume create copy --from blue@one' 'volume snapshot create blue@two' \
        'volume rollback blue@one' 'fs show blue' 'fs mount blue m' 'fs quota blue'
    do refused 'does not exist' $CURVE $command; done
    for command in 'tenant set red --size 1Ti' 'tenant assign red --volume blue' 'fs create x' \
        'fs delete blue' 'volume set-qos red --iops 0' 'pool list' 'fs trash set red'
    do refused 'role tenant may not' $CURVE $command; done
    refused 'another tenant has' $CURVE volume create blue --size 16Mi
    refused 'acts only for' $CURVE volume create x --size 16Mi --tenant blue
    $CURVE volume delete blue; $CURVE volume show blue --config blue/client.toml
    port=$(jq '.mds[0].metrics' playground/playground.json)
    scrape() {
        curl -sSf --noproxy '*' --cacert $1/ca.crt --cert $1/tls.crt --key $1/tls.key \
            --resolve mds.curve.internal:$port:127.0.0.1 https://mds.curve.internal:$port/metrics
    }
    scrape playground/tls/scraper | grep 'tenant_used{tenant="red",resource="volumes"} 1'
    refused curl: scrape red
"#;

const QUOTAS: &str = r#"
    $CURVE tenant set red --size 36Mi --volumes 2 --snapshots 1 --inodes 5
    red() { $CURVE "$@" --config red/client.toml; }
    refused 'quota of bytes: 21 MiB requested, 16 MiB of 36 MiB used' red volume create x --size 21Mi
    refused 'quota of bytes' red volume resize red --size 37Mi
    refused 'quota of snapshots: 1 requested, 1 of 1 used' red volume snapshot create red@two
    red volume create copy --from red@one
    refused 'quota of volumes' red volume create x --size 1Mi
    refused 'quota of bytes' $CURVE tenant assign red --volume common
    red fs mount red m --background --log-file mount.log; trap '$CURVE fs umount m' EXIT
    has_size() { df -m --output=size m | grep -qw $1; }
    soon has_size 4; red fs quota red --size 1Ti
    head -c 3M /dev/zero >m/file; refused 'quota exceeded' fallocate -l 5M m/file
    refused 'quota exceeded' touch m/{1..5}
    soon holds '.used == {bytes: (35 * 1048576), volumes: 2, snapshots: 1, inodes: 5}' tenant show red
    $CURVE tenant assign default --volume copy; soon has_size 20
"#;

fn id(raw: &[u8]) -> Result<VolumeId> {
    Ok(VolumeId::from_bytes(raw.try_into()?))
}

fn shared(node: &str) -> AttachOptions {
    AttachOptions { node: node.to_owned(), shared: true, ..AttachOptions::default() }
}

#[test]
fn a_tenant_uses_only_its_own_storage_within_its_quota() -> Result<()> {
    let directory = Directory::create("tenants")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash(&[SETUP, REFUSALS].concat())?;
    Runtime::new()?.block_on(async {
        let config = ClientConfig::load(&directory.path.join("red/client.toml"))?;
        let red = MdsClient::connect(&config.mds, config.certificates()?)?;
        ids_do_not_cross_tenants(&playground.mds()?, &red).await
    })?;
    directory.bash(QUOTAS)?;
    Runtime::new()?.block_on(a_revocation_ends_a_credential(&directory, &playground))?;
    playground.stop()
}

async fn a_revocation_ends_a_credential(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    let config = ClientConfig::load(&directory.path.join("blue/client.toml"))?;
    let (blue, admin) =
        (MdsClient::connect(&config.mds, config.certificates()?)?, playground.mds()?);
    let mut volumes = Vec::new();
    for mds in [&blue, &admin] {
        let session = mds.attach("blue", &shared("node")).await?;
        let volume = curve_client::Volume::open(mds.clone(), session).await?;
        volume.write(0, vec![1; 4096].into()).await?;
        volumes.push(volume);
    }
    directory.bash(
        "refused 'role tenant may not' $CURVE tenant revoke blue --config blue/client.toml
        refused 'does not exist' $CURVE tenant revoke typo
        refused 'has no credential' $CURVE tenant revoke default
        $CURVE tenant revoke blue
        refused 'was revoked' $CURVE volume list --config blue/client.toml
        $CURVE tenant credential blue --ca-dir playground/tls --out new
        $CURVE volume show blue --config new/client.toml; $CURVE volume list --config red/client.toml",
    )?;
    let read = volumes[0].read(0, 4096).await;
    ensure!(matches!(read, Err(curve_client::BlockError::Fenced)), "{read:?}");
    Ok(volumes[1].write(0, vec![2; 4096].into()).await?)
}

async fn ids_do_not_cross_tenants(admin: &MdsClient, red: &MdsClient) -> Result<()> {
    let (volume, files) = (admin.get_volume("blue").await?, admin.get_file_system("blue").await?);
    for raw in [&volume.id, &files.id, &files.data_volume] {
        let attached = red.attach(id(raw)?, &shared("node")).await;
        ensure!(attached.is_err_and(|error| error.kind == MdsErrorKind::NotFound));
    }
    let session = admin.attach("blue", &shared("node")).await?;
    ensure!(red.renew_session(&session, None, Vec::new()).await.is_err());
    red.detach(session.id, session.volume).await?;
    admin.renew_session(&session, None, Vec::new()).await?;
    ensure!(red.get_file_system(id(&files.id)?).await.is_err());
    ensure!(red.volume_usage().await?.iter().all(|it| it.id != volume.id));

    // What the CSI driver asks for a pod, a restored snapshot and a file volume.
    for (namespace, is_owner) in [("red-ns", false), ("other", false), ("blue-ns", true)] {
        ensure!(admin.owners().await?.allow(namespace, id(&volume.id)?) == is_owner);
        for id in [id(&volume.id)?, id(&files.id)?] {
            ensure!(admin.owners_with(id).await?.allow(namespace, id) == is_owner);
        }
        for file_system in ["", "blue"].map(String::from) {
            let check = CheckNamespaceRequest {
                namespace: namespace.into(),
                volume_id: volume.id.clone(),
                file_system,
                path: String::new(),
            };
            ensure!(admin.check_namespace(check).await.is_ok() == is_owner);
        }
        let (pool, size, limits, stripe_unit) = Default::default();
        let (source, owner) =
            (Some("blue@one".into()), Some(owner::By::Namespace(namespace.into())));
        let clone = CreateVolume {
            name: "clone".into(),
            pool,
            size,
            limits,
            stripe_unit,
            source,
            owner,
            encrypted: false,
            host: String::new(),
        };
        ensure!(admin.create_volume(clone).await.is_ok() == is_owner);
        ensure!(
            admin.charge_directory(id(&files.id)?, "pvc", 1, Some(namespace), false).await.is_ok()
                == is_owner
        );
    }
    Ok(())
}

/// Runs `step` from several threads, and requires `limit` calls per second within 10 %.
fn is_held_to(
    what: &str,
    limit: f64,
    step: impl Fn(usize, u64) -> Result<()> + Sync,
) -> Result<()> {
    const WARM_UP: Duration = Duration::from_secs(2);
    const MEASURED: Duration = Duration::from_secs(10);
    let (count, began) = (&AtomicU64::new(0), Instant::now());
    let work = |worker| -> Result<()> {
        for n in (0..).take_while(|_| began.elapsed() < WARM_UP + MEASURED) {
            step(worker, n)?;
            count.fetch_add(
                (WARM_UP..WARM_UP + MEASURED).contains(&began.elapsed()).into(),
                Relaxed,
            );
        }
        Ok(())
    };
    thread::scope(|scope| {
        let workers = [0, 1, 2, 3].map(|worker| scope.spawn(move || work(worker)));
        workers.into_iter().try_for_each(|worker| worker.join().expect("no panic"))
    })?;
    let rate = count.load(Relaxed) as f64 / MEASURED.as_secs_f64();
    println!("{what}: {rate} per second at a limit of {limit}");
    ensure!((rate / limit - 1.0).abs() < 0.1, "{what}: {rate} per second instead of {limit}");
    Ok(())
}

#[test]
#[ignore = "long: measures rates"]
fn storms_are_held_to_the_limits_over_all_sessions() -> Result<()> {
    let directory = Directory::create("tenant-limits")?;
    let (playground, runtime) = (Playground::start_with_files(&directory)?, Runtime::new()?);
    directory.bash(SETUP)?;
    directory.bash("$CURVE tenant assign red --volume common --file-system blue
        $CURVE tenant set red --iops 400 --bytes-per-second 10Mi --metadata-ops 100 --file-bytes-per-second 4Mi")?;
    let [a, b] = ["red", "blue"]
        .map(|name| Mount::new(&playground, name, directory.path.join(format!("{name}.m"))));
    let mounts = [a?, b?];
    let path = |worker: usize, n| mounts[worker % 2].at.join(format!("{worker}-{n}"));
    is_held_to("creates", 100.0, |worker, n| Ok(File::create_new(path(worker, n)).map(drop)?))?;

    is_held_to("file writes", 32.0, |worker, _| {
        Ok(std::fs::write(path(worker, 0), vec![1; 128 << 10])?)
    })?;
    is_held_to("file reads", 32.0, |worker, _| {
        let mut direct = File::options();
        let direct = direct.read(true).custom_flags(nix::libc::O_DIRECT);
        Ok(direct.open(path(worker, 0))?.read_exact(&mut vec![0; 128 << 10])?)
    })?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    // The first mounts knew every name, and asked no server.
    let mount = Mount::new(&playground, "red", directory.path.join("new"))?;
    is_held_to("missing names", 100.0, |worker, n| {
        Ok(mount.at.join(format!("{worker}.{n}")).try_exists().map(drop)?)
    })?;
    mount.unmount()?;

    let open = |name| {
        runtime.block_on(async {
            let mds = playground.mds()?;
            anyhow::Ok(Volume::open(mds.clone(), mds.attach(name, &shared("node")).await?).await?)
        })
    };
    let volumes = [open("red")?, open("common")?];
    let read = |volume: usize, len| Ok(runtime.block_on(volumes[volume].read(0, len)).map(drop)?);
    is_held_to("reads of two volumes", 400.0, |worker, _| read(worker % 2, 4096))?;
    is_held_to("reads beside an idle volume", 400.0, |_, _| read(0, 4096))?;
    is_held_to("large reads", 40.0, |worker, _| read(worker % 2, 256 << 10))?;
    let frozen = playground.freeze_child("mds-0")?;
    is_held_to("reads without the MDS", 400.0, |worker, _| read(worker % 2, 4096))?;
    drop(frozen);
    playground.stop()
}
