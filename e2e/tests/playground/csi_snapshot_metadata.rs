//! The SnapshotMetadata service of `curve-csi controller` on a playground. A backup that is made
//! from its ranges must equal the snapshot.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use csi_proto::csi::v1::identity_client::IdentityClient;
use csi_proto::csi::v1::plugin_capability::{Service, Type, service};
use csi_proto::csi::v1::snapshot_metadata_client::SnapshotMetadataClient;
use csi_proto::csi::v1::{
    BlockMetadataType, GetMetadataAllocatedRequest, GetMetadataDeltaRequest,
    GetPluginCapabilitiesRequest,
};
use curve_client::{AttachOptions, BlockDevice, ClientConfig, MdsClient, MdsErrorKind, Volume};
use curve_e2e::playground::{self, Directory, Frozen, Playground, Running};
use curve_e2e::wait;
use curve_types::{ClusterId, VolumeId};
use curve_wire::pki::Role;
use futures::TryStreamExt;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::csi_sanity::write_connection;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
/// The service scans this much at a time.
const WINDOW: u64 = 512 * MIB;
/// The tests write nothing outside these ranges, so only they are compared with a backup.
const WRITTEN: [Range<u64>; 3] = [0..9 * MIB, WINDOW - MIB..WINDOW + MIB, 700 * MIB..701 * MIB];

/// The blocks of a backup that are not zero, by offset.
type Backup = BTreeMap<u64, Vec<u8>>;

/// The messages of one stream.
#[derive(Debug, Default)]
struct Answer {
    capacity: u64,
    messages: Vec<Vec<Range<u64>>>,
}

impl Answer {
    fn ranges(&self) -> Vec<Range<u64>> {
        self.messages.concat()
    }
}

struct Scene {
    mds: MdsClient,
    service: SnapshotMetadataClient<Channel>,
    controller: Running,
    playground: Playground,
    directory: Directory,
}

impl Scene {
    async fn start(name: &str, device_size: &str) -> Result<Self> {
        let directory = Directory::create(name)?;
        let args = ["--device-size", device_size, "--mds", "1"];
        let playground = Playground::start(&directory, &args)?;
        let at = |name: &str| directory.path.join(name);
        write_connection(playground.dir(), &at("csi/curve/demo"), Role::Csi, "curve-csi")?;
        let endpoint = |name: &str| format!("unix:{}", at(name).display());
        let log = std::fs::File::create(at("controller.log"))?;
        let mut command = Command::new(playground::binaries()?.join("curve-csi"));
        command.args(["controller", "--endpoint", &endpoint("block.sock"), "--node", "node"]);
        command.args(["--file-endpoint", &endpoint("file.sock"), "--connection-dir"]);
        command.arg(at("csi")).stdout(log.try_clone()?).stderr(log);
        let controller = Running::start(&mut command)?;
        wait::until("the controller to listen", || {
            at("file.sock").exists().then_some(()).ok_or_else(String::new)
        })?;
        let service = SnapshotMetadataClient::connect(endpoint("block.sock")).await?;
        playground.curve(&["pool", "set-overcommit", "default", "2000"])?;
        Ok(Self { mds: playground.mds()?, service, controller, playground, directory })
    }

    fn curve(&self, args: &str) -> Result<String> {
        self.playground.curve(&Vec::from_iter(args.split(' ')))
    }

    /// The CSI ID of `VOLUME@SNAPSHOT`.
    async fn id(&self, snapshot: &str) -> Result<String> {
        let cluster = ClusterId::from_bytes(self.mds.status().await?.cluster_id[..].try_into()?);
        let id = VolumeId::from_bytes(self.mds.get_volume(snapshot).await?.id[..].try_into()?);
        Ok(format!("1/{cluster}/snapshot/{id}"))
    }

    /// Runs `work` on a volume, or read-only on a snapshot.
    async fn with<T>(&self, name: &str, work: impl AsyncFnOnce(&Volume) -> Result<T>) -> Result<T> {
        let (node, read_only) = ("test".to_owned(), name.contains('@'));
        let options = AttachOptions { node, read_only, ..AttachOptions::default() };
        let volume = Volume::open(self.mds.clone(), self.mds.attach(name, &options).await?).await?;
        let result = work(&volume).await;
        self.mds.detach(volume.session().id, volume.session().volume).await?;
        result
    }

    /// Fills each range with its byte, or discards it for 0. Then takes `VOLUME@SNAPSHOT`.
    async fn change(&self, snapshot: &str, changes: &[(u64, u64, u8)]) -> Result<String> {
        let (name, _) = snapshot.split_once('@').context("not a snapshot")?;
        let apply = async |volume: &Volume| {
            for &(offset, len, byte) in changes {
                match byte {
                    0 => volume.discard(offset, len).await?,
                    _ => volume.write(offset, vec![byte; len as usize].into()).await?,
                }
            }
            Ok(())
        };
        self.with(name, apply).await?;
        self.curve(&format!("volume snapshot create {snapshot}"))?;
        self.id(snapshot).await
    }

    /// Calls GetMetadataDelta, or GetMetadataAllocated if there is no base.
    async fn ask(
        &self,
        base: Option<&str>,
        target: &str,
        (starting_offset, max_results): (i64, i32),
    ) -> Result<Answer, Status> {
        let (mut service, secrets) = (self.service.clone(), Default::default());
        let messages: Vec<_> = if let Some(base) = base {
            let request = GetMetadataDeltaRequest {
                base_snapshot_id: base.into(),
                target_snapshot_id: target.into(),
                starting_offset,
                max_results,
                secrets,
            };
            let stream = service.get_metadata_delta(request).await?.into_inner();
            let parts = stream
                .map_ok(|it| (it.block_metadata_type, it.volume_capacity_bytes, it.block_metadata));
            parts.try_collect().await?
        } else {
            let snapshot_id = target.into();
            let request =
                GetMetadataAllocatedRequest { snapshot_id, starting_offset, max_results, secrets };
            let stream = service.get_metadata_allocated(request).await?.into_inner();
            let parts = stream
                .map_ok(|it| (it.block_metadata_type, it.volume_capacity_bytes, it.block_metadata));
            parts.try_collect().await?
        };
        let mut answer = Answer { capacity: messages[0].1 as u64, ..Answer::default() };
        for (kind, capacity, blocks) in messages {
            assert_eq!(kind, BlockMetadataType::VariableLength as i32);
            assert_eq!(capacity as u64, answer.capacity);
            let bounds = blocks.iter().map(|it| (it.byte_offset as u64, it.size_bytes as u64));
            answer.messages.push(bounds.map(|(offset, len)| offset..offset + len).collect());
        }
        let ranges = answer.ranges();
        assert!(ranges.iter().all(|range| !range.is_empty() && range.end <= answer.capacity));
        assert!(ranges.windows(2).all(|pair| pair[0].end <= pair[1].start), "{ranges:?}");
        Ok(answer)
    }

    /// Copies these ranges of a snapshot into `backup`.
    async fn copy(&self, snapshot: &str, ranges: &[Range<u64>], backup: &mut Backup) -> Result<()> {
        let read = async |volume: &Volume| {
            for range in ranges.iter().filter(|range| range.start < volume.size()) {
                let data = volume.read(range.start, (range.end - range.start) as u32).await?;
                let offsets = range.clone().step_by(BLOCK as usize);
                backup.extend(offsets.zip(data.chunks(BLOCK as usize).map(<[u8]>::to_vec)));
            }
            Ok(())
        };
        self.with(snapshot, read).await?;
        backup.retain(|_, block| block[..] != [0; BLOCK as usize]);
        Ok(())
    }

    /// Brings `backup` from `base` to `snapshot`, and compares the two. Returns the bytes copied.
    async fn back_up(
        &self,
        base: Option<&str>,
        snapshot: &str,
        backup: &mut Backup,
    ) -> Result<u64> {
        let answer = self.ask(base, &self.id(snapshot).await?, (0, 0)).await?;
        ensure!(answer.capacity == self.mds.get_volume(snapshot).await?.size);
        let (ranges, mut whole) = (answer.ranges(), Backup::new());
        self.copy(snapshot, &ranges, backup).await?;
        self.copy(snapshot, &WRITTEN, &mut whole).await?;
        ensure!(*backup == whole, "a backup of {ranges:?} differs from {snapshot}");
        Ok(ranges.iter().map(|range| range.end - range.start).sum())
    }

    fn stop(mut self) -> Result<()> {
        self.controller.stop()?;
        self.playground.stop()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_made_from_the_ranges_equals_the_snapshot() -> Result<()> {
    let scene = Scene::start("csi-metadata", "256Mi").await?;
    scene.curve("volume create data --size 520Mi --stripe-unit 64Ki")?;
    let backup = &mut Backup::new();
    let empty = scene.change("data@empty", &[]).await?;
    ensure!(scene.back_up(None, "data@empty", backup).await? == 0);

    let first = [(0, 5 * MIB, 1), (8 * MIB + 100, 10, 2), (WINDOW - BLOCK, 2 * BLOCK, 3)];
    let one = scene.change("data@one", &first).await?;
    ensure!(scene.back_up(Some(&empty), "data@one", backup).await? == 5 * MIB + 3 * BLOCK);
    ensure!(scene.back_up(None, "data@one", &mut Backup::new()).await? == 5 * MIB + 3 * BLOCK);
    let of_one = backup.clone();

    scene.curve("volume resize data --size 704Mi")?;
    let second = [(MIB, BLOCK, 4), (2 * MIB, MIB, 0), (WINDOW, BLOCK, 0), (700 * MIB, BLOCK, 5)];
    let two = scene.change("data@two", &second).await?;
    ensure!(scene.back_up(Some(&one), "data@two", backup).await? == MIB + 3 * BLOCK);
    ensure!(scene.back_up(Some(&two), "data@two", backup).await? == 0);
    ensure!(scene.back_up(None, "data@two", &mut Backup::new()).await? == 4 * MIB + 3 * BLOCK);

    scene.curve("volume rollback data@one")?;
    scene.change("data@back", &[(3 * MIB, BLOCK, 6)]).await?;
    scene.back_up(Some(&two), "data@back", backup).await?;
    ensure!(backup.len() == of_one.len());

    // The blocks that a clone has inherited are allocated, and a discard of them is a change.
    scene.curve("volume create clone --from data@one")?;
    let of_clone = scene.change("clone@one", &[(6 * MIB, BLOCK, 7)]).await?;
    let backup = &mut Backup::new();
    ensure!(scene.back_up(None, "clone@one", backup).await? == 5 * MIB + 4 * BLOCK);
    scene.change("clone@two", &[(0, 32 * MIB, 0)]).await?;
    scene.curve("volume delete clone")?;
    scene.back_up(Some(&of_clone), "clone@two", backup).await?;
    ensure!(backup.len() == 2);

    resumes_at_any_offset(&scene, &one, &two).await?;
    refuses_bad_requests(&scene, &one, &of_clone).await?;
    the_role_reads_only_snapshots(&scene).await?;
    only_the_block_driver_has_the_capability(&scene).await?;
    scene.stop()
}

async fn resumes_at_any_offset(scene: &Scene, one: &str, two: &str) -> Result<()> {
    for base in [None, Some(one)] {
        // Several streams of one snapshot at a time must not fence each other.
        let (all, single) =
            tokio::try_join!(scene.ask(base, two, (0, 0)), scene.ask(base, two, (0, 1)))?;
        ensure!(single.ranges() == all.ranges() && all.messages[0].len() > 1, "{all:?}");
        ensure!(single.messages.iter().all(|message| message.len() == 1), "{single:?}");
        let all = all.ranges();
        for (index, range) in all.iter().enumerate() {
            let rest = scene.ask(base, two, (range.end as i64, 0)).await?.ranges();
            ensure!(rest == all[index + 1..], "after {range:?}: {rest:?}");
            let inside = scene.ask(base, two, (range.end as i64 - 1, 0)).await?.ranges();
            ensure!(inside[0] == (range.end - BLOCK..range.end), "in {range:?}: {inside:?}");
        }
        ensure!(scene.ask(base, two, (704 << 20, 0)).await?.messages == [[]]);
    }
    Ok(())
}

async fn refuses_bad_requests(scene: &Scene, one: &str, of_clone: &str) -> Result<()> {
    let deleted = scene.id("data@empty").await?;
    scene.curve("volume snapshot delete data@empty")?;
    let volume = scene.id("data").await?;
    let elsewhere = format!("1/{}/snapshot/{}", ClusterId::random(), VolumeId::random());
    for (base, target, paging, code, words) in [
        (None, "", (0, 0), Code::InvalidArgument, "snapshot_id: is missing"),
        (Some(""), one, (0, 0), Code::InvalidArgument, "base_snapshot_id: is missing"),
        (Some(one), "", (0, 0), Code::InvalidArgument, "target_snapshot_id: is missing"),
        (None, one, (0, -1), Code::InvalidArgument, "max_results: is -1"),
        (Some(one), of_clone, (0, 0), Code::InvalidArgument, "the same volume"),
        (Some(&elsewhere), one, (0, 0), Code::InvalidArgument, "the same volume"),
        (None, "nonsense", (0, 0), Code::NotFound, "nonsense"),
        (None, &volume, (0, 0), Code::NotFound, "not a snapshot"),
        (None, &deleted, (0, 0), Code::NotFound, "does not exist"),
        (Some(&deleted), one, (0, 0), Code::NotFound, "does not exist"),
        (None, one, (-1, 0), Code::OutOfRange, "starting_offset: is -1"),
        (Some(one), one, ((520 << 20) + 1, 0), Code::OutOfRange, "expected 0 to 545259520"),
    ] {
        let status = scene.ask(base, target, paging).await.err().context(words)?;
        ensure!(status.code() == code && status.message().contains(words), "{words}: {status}");
    }
    Ok(())
}

async fn only_the_block_driver_has_the_capability(scene: &Scene) -> Result<()> {
    let wanted = Type::Service(Service { r#type: service::Type::SnapshotMetadataService.into() });
    for (socket, is_expected) in [("block.sock", true), ("file.sock", false)] {
        let endpoint = format!("unix:{}", scene.directory.path.join(socket).display());
        let mut identity = IdentityClient::connect(endpoint).await?;
        let reply = identity.get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await?;
        let found = reply.into_inner().capabilities;
        ensure!(found.iter().any(|it| it.r#type == Some(wanted)) == is_expected, "{found:?}");
    }
    Ok(())
}

async fn the_role_reads_only_snapshots(scene: &Scene) -> Result<()> {
    let config = ClientConfig::load(&scene.directory.path.join("csi/curve/demo/client.toml"))?;
    let mds = MdsClient::connect(&config.mds, config.certificates()?)?;
    for (name, read_only, force) in
        [("data", true, false), ("data@one", false, false), ("data@one", true, true)]
    {
        let options = AttachOptions { node: "csi".into(), read_only, shared: false, force };
        let refused = mds.attach(name, &options).await.err().context("the role attached it")?;
        ensure!(refused.kind == MdsErrorKind::PermissionDenied, "{refused}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: scans 48 GiB"]
async fn a_long_scan_fails_if_its_snapshot_is_deleted_and_ends_with_its_client() -> Result<()> {
    let scene = Scene::start("csi-metadata-long", "4Gi").await?;
    scene.curve("volume create data --size 48Gi")?;
    let id = scene.change("data@one", &[(0, BLOCK, 1), ((48 << 30) - BLOCK, BLOCK, 1)]).await?;
    let started = Instant::now();
    ensure!(scene.ask(None, &id, (0, 0)).await?.ranges().len() == 2);
    let controller = nix::unistd::Pid::from_raw(scene.controller.pid());
    let peak_mib = playground::memory_peak(controller)? / MIB;
    println!("scanned 48 GiB in {:.1?}, with {peak_mib} MiB of memory", started.elapsed());

    let start = async || {
        let request = GetMetadataAllocatedRequest { snapshot_id: id.clone(), ..Default::default() };
        let mut stream = scene.service.clone().get_metadata_allocated(request).await?.into_inner();
        stream.message().await?.context("no first message")?;
        anyhow::Ok(stream)
    };
    drop(start().await?);
    let log = scene.directory.path.join("controller.log");
    wait::until("the scan to be cancelled", || {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        log.contains("the client has cancelled the call").then_some(()).ok_or(log)
    })?;

    let mut stream = start().await?;
    let frozen = Frozen::new(controller)?;
    scene.mds.delete_volume("data@one").await?;
    drop(frozen);
    let status = stream.message().await.err().context("the stream did not fail")?;
    ensure!(status.code() == Code::NotFound, "{status}");
    scene.stop()
}
