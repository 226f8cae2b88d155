//! The parts of the data fixture that need feature level 3: grown devices, an import, an export,
//! compressed backups, a standby, restores, retired keys, records of claims, and the list of nodes.

use std::fs;

use anyhow::{Result, ensure};
use curve_api::proto::update_path_request::Change;
use curve_api::proto::{ListedNode, Nodes, VolumeClaim, VolumeClaims, VolumeLimits};
use curve_client::{ClientConfig, MdsClient};
use curve_e2e::facts::Facts;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_types::VolumeId;
use curve_wire::pki::{Authority, Role};
use curve_wire::tls::Certificates;
use tokio::runtime::Runtime;

use super::contents::{add_file_system, ask, select, volume_sum};
use super::fixture::{pattern, qemu_io, words};
use super::level_1::serve_backups;
use super::level_2::FUNCTIONS;
use super::moves;

/// Is backed by the playground's bucket, and has the import and the standby's files.
const FILE_SYSTEM: &str = "lake";
/// Has the backups, the export `files/`, and the imported `source/` and `lost/`, which has no ETags.
const BUCKET: &str = "backups-3";
/// The year 2200. The list refuses each certificate that a test issues for a node of this time.
const FAR_FUTURE_UNIX_SECS: u64 = 7_258_118_400;

/// An import may not overlap an export, so it reads a copy.
const ROUND: &str = r#"
    round() {
        s3 fs export lake /first --prefix files --delete
        rm -rf buckets/$BUCKET/source; cp -a buckets/$BUCKET/{files,source}
        s3 fs import lake /imported --prefix source --uid 7
        s3 backup create db/files=lake/first --volume db/moved=moved --group
        s3 standby follow dr 'db/*' --once
    }
"#;

const CREATE: &str = r#"
    $CURVE pool set-overcommit default 300
    $CURVE tenant create strict --pools default,zoned --require-encryption
    $CURVE fs create lake; $CURVE fs metadata-copies lake --every 36500d --keep 5
    $CURVE fs trash set lake --retention 36500d
"#;

/// The limit on files has enough room for a delegation. The leader logs the limit on locks with a lock.
const FILL: &str = r#"
    mkdir mount/first; $CURVE fs quota lake /first --size 32Mi --files 100000
    mkdir mount/first/{inner,many}; $CURVE fs quota lake /first/inner --size 1Mi --files 50
    cp pattern mount/first/large; for name in changed removed inner/file; do echo $name >mount/first/$name; done
    touch mount/first/many/{1..25}; flock mount/first/large sync mount/first/many
    round
"#;

/// The backup of `/damaged` lacks the data of one file.
const CHANGE: &str = r#"
    echo again >>mount/first/changed; rm -r mount/first/{removed,many}; flock mount/first/large sync mount/first
    round
    mkdir buckets/$BUCKET/lost; echo data | tee buckets/$BUCKET/lost/{file,kept}
    s3 fs import lake /damaged --prefix lost; rm buckets/$BUCKET/lost/file
    refused 'cannot be read' s3 backup create lake/damaged; s3 fs import lake /damaged --prefix lost
    s3 volume restore db/moved --name recovered; s3 backup restore db/files lake/recovered
    $CURVE fs metadata-copies lake --now
"#;

/// The download hangs until the restore is killed. The MDS deletes its volume a minute later.
const KILL_A_RESTORE: &str = r#"
    pack=$(find buckets/$BUCKET/db/moved -name pack.0 | head -1); mv $pack intact; mkfifo $pack
    CURVE="timeout -s KILL 5 $CURVE" s3 volume restore db/moved --name killed || test $? = 137
    : <>$pack; rm $pack; mv intact $pack
    is_deleted() { grep -q 'deleting the volume of a killed restore' playground/log/mds-0.log; }
    soon is_deleted || soon is_deleted
"#;

/// The first backups and metadata copies of encrypted data then need the retired key.
const DROP_THE_OLD_MASTER_KEY: &str = r#"
    soon holds '.master_key as $new | all(.master_keys[]; .name == $new or .volumes == 0)' keys
    sed -i '2,$d' playground/tls/master.key
"#;

/// The backup of each restored source continues its series, and the standby applies only the changes.
const CONTINUE: &str = r#"
    s3 fs export lake /first --prefix files -o json | jq -e '.uploaded_files == 0'
    echo new >mount/first/new; round
    holds '.groups[0].states | length == 3 and .[-1].bytes < 20000' standby show dr
    grep -qx new mount/imported/new
    s3 backup create db/files=lake/recovered --volume db/moved=recovered
    s3 volume restore db/moved --name successor; s3 backup restore db/files lake/successor
    diff -r mount/{recovered,successor}; $CURVE standby delete dr; $CURVE fs check lake
"#;

/// Runs a script while the bucket is served, and the file system is mounted at `mount`.
fn in_mount(playground: &Playground, directory: &Directory, script: &str) -> Result<()> {
    let (_server, prelude) = serve_backups(directory, BUCKET)?;
    let at = directory.path.join("mount");
    let mount = Mount::with_options(playground, FILE_SYSTEM, at, &["--options", "writeback"])?;
    directory.bash(&format!("BUCKET={BUCKET}; {prelude}{ROUND}{script}"))?;
    mount.unmount()
}

/// Creates the cluster with the smallest devices, which grow at its next start. The fixture does not
/// fit on those, so the added extents get data too.
pub fn create_small_devices(directory: &Directory, args: &str) -> Result<()> {
    let args = format!("{args} --device-size 64Mi --log-device-size 8Mi");
    let playground = Playground::start(directory, &words(&args))?;
    playground.curve(&words("volume create early --size 4Mi"))?;
    qemu_io(&playground, directory, "early", &["write -P 1 0 1M"])?;
    playground.stop()?;
    // As after an expansion of its volume.
    let device = directory.path.join("playground/mds-0/mds.device");
    Ok(fs::File::options().write(true).open(device)?.set_len(320 << 20)?)
}

/// Runs before the fixture's restart, so that a checkpoint covers it.
pub fn write(playground: &Playground, directory: &Directory) -> Result<()> {
    directory.bash("holds 'all(.devices[]; .capacity > 128e6)' status")?;
    directory.bash(CREATE)?;
    moves::write(playground, directory)?;
    fs::write(directory.path.join("pattern"), pattern(FILE_SYSTEM, 300_000))?;
    in_mount(playground, directory, FILL)?;
    report(playground, "/first", &["kept", "deleted"])
}

/// Runs between the restart and the crash.
pub fn change(playground: &Playground, directory: &Directory) -> Result<()> {
    qemu_io(playground, directory, "moved", &["write -P 4 8k 4k", "discard 64k 64k"])?;
    in_mount(playground, directory, &[CHANGE, KILL_A_RESTORE].concat())?;
    directory.bash(DROP_THE_OLD_MASTER_KEY)?;
    report(playground, "/recovered", &["kept", "replaced"])
}

/// Sets the rate limit of a file claim and the list of nodes, as the CSI driver and the operator would.
fn report(playground: &Playground, claim_path: &str, nodes: &[&str]) -> Result<()> {
    Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let limits = VolumeLimits { iops: Some(6000), ..VolumeLimits::default() };
        mds.update_path(file_system_id(&mds).await?, claim_path, Change::Limits(limits)).await?;
        let listed = |name: &&str| ListedNode {
            name: (*name).to_owned(),
            valid_from_unix_secs: if *name == "replaced" { FAR_FUTURE_UNIX_SECS } else { 1 },
        };
        let nodes = Nodes { nodes: nodes.iter().map(listed).collect(), listed_unix_secs: 2 };
        Ok(mds.set_nodes(nodes).await?)
    })
}

async fn file_system_id(mds: &MdsClient) -> Result<VolumeId> {
    Ok(VolumeId::from_bytes(mds.get_file_system(FILE_SYSTEM).await?.id[..].try_into()?))
}

pub fn describe(playground: &Playground, directory: &Directory, facts: &mut Facts) -> Result<()> {
    playground.curve(&words("volume create limits --from moved@before"))?;
    let import = "path source state keep snapshot last/files last/bytes";
    let state = "point time_unix_ms bytes copies/files/snapshot copies/moved/snapshot";
    for (command, at, keys) in [
        ("tenant show strict", "", "pools require_encryption"),
        ("volume show moving", "", "local/host"),
        ("volume show limits", "", "pool limits/iops"),
        ("fs import lake", "/0", import),
        ("fs import lake", "/1", import),
        ("standby show dr", "/groups/0/states/0", state),
        ("standby show dr", "/groups/0/states/1", state),
    ] {
        let shown = ask(playground, command)?;
        let fact = format!("{command}: {}", select(shown.pointer(at).unwrap_or(&shown), keys));
        ensure!(!fact.contains("=null"), "{fact} lacks a value of {shown}");
        facts.add(fact);
    }
    playground.curve(&words("volume delete limits"))?;
    describe_nodes(playground, facts)?;
    // The imported files are read from this bucket.
    let (_server, _) = serve_backups(directory, BUCKET)?;
    add_file_system(playground, directory, facts, FILE_SYSTEM, "file lake:")
}

pub fn describe_copies(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
) -> Result<()> {
    let (_server, prelude) = serve_backups(directory, BUCKET)?;
    let bash = |script: &str| directory.bash(&[FUNCTIONS, &prelude, script].concat());
    describe_backups(playground, directory, facts, bash)?;
    let copy = bash(
        "own fs restore copy --from lake --prefix lake >&2
        $CURVE fs trash set copy -o json | jq -c .retention_secs
        $CURVE fs import copy -o json | jq -c 'map([.path, .source])'
        $CURVE fs delete copy >&2",
    )?;
    copy.lines().for_each(|line| facts.add(format!("metadata copy of lake: {line}")));
    Ok(())
}

fn describe_nodes(playground: &Playground, facts: &mut Facts) -> Result<()> {
    let read = |name: &str| fs::read_to_string(playground.dir().join("tls").join(name));
    let authority = Authority::from_pem(&read("ca.crt")?, &read("ca.key")?);
    let config = ClientConfig::load(&playground.config())?;
    Runtime::new()?.block_on(async {
        let id = file_system_id(&playground.mds()?).await?;
        for node in ["kept", "replaced"] {
            let certificates = Certificates::from(&authority.issue(Role::Agent, node)?);
            let reply = MdsClient::connect(&config.mds, certificates)?.snapshot_names(id).await;
            facts.add(format!("agent of node {node} is accepted: {}", reply.is_ok()));
        }
        Ok(())
    })
}

/// Restores both recovery points, and lists the files that the damaged backup lacks.
fn describe_backups(
    playground: &Playground,
    directory: &Directory,
    facts: &mut Facts,
    bash: impl Fn(&str) -> Result<String>,
) -> Result<()> {
    bash("$CURVE fs create restored --pool default")?;
    let points = bash("s3 backup points db -o json | jq -r '.[] | select(.complete).name'")?;
    for point in points.lines() {
        let settings = bash(&format!(
            "s3 volume restore db/moved@{point} --name restored-volume >&2
            s3 backup restore db/files@{point} restored/{point} >&2
            $CURVE volume show restored-volume -o json | jq -c '[.pool, .limits.iops]'
            $CURVE fs quota restored /{point}/inner -o json | jq -c '[.bytes_max, .files_max]'"
        ))?;
        settings.lines().for_each(|line| facts.add(format!("point {point} {line}")));
        let sum = volume_sum(playground, directory, "restored-volume")?;
        facts.add(format!("point {point} {sum}"));
        playground.curve(&words("volume delete restored-volume"))?;
    }
    add_file_system(playground, directory, facts, "restored", "files of points ")?;
    bash("$CURVE fs delete restored; refused '\"/file\"' s3 backup verify lake/damaged").map(drop)
}

/// Continues the release's export, import, backups and standby.
pub fn takes_new_writes(playground: &Playground, directory: &Directory) -> Result<()> {
    in_mount(playground, directory, CONTINUE)?;
    let reads = ["read -P 1 0 4k", "read -P 3 4k 4k", "read -P 4 8k 4k", "read -P 0 64k 64k"];
    qemu_io(playground, directory, "successor", &reads)?;
    moves::takes_new_writes(playground, directory)?;
    check_records_of_claims(playground, directory)
}

/// The MDS shows the records only of reported claims. This must come last: after such a report, it
/// refuses deletions unless an operator keeps reporting.
fn check_records_of_claims(playground: &Playground, directory: &Directory) -> Result<()> {
    Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let block = mds.get_volume("near").await?.id;
        let files = mds.get_file_system(FILE_SYSTEM).await?.id;
        let claims = [("a", &block, ""), ("b", &files, "/first"), ("c", &files, "/recovered")];
        let claims = claims.map(|(name, id, path)| VolumeClaim {
            volume_id: id.clone(),
            namespace: "lab".into(),
            name: name.into(),
            path: path.into(),
            ..VolumeClaim::default()
        });
        let claims = VolumeClaims { claims: claims.into(), ..VolumeClaims::default() };
        anyhow::Ok(mds.set_claims(&claims).await.into_iter().collect::<Result<(), _>>()?)
    })?;
    let script = "holds '.[0].claims | sort_by(.name)
        | .[0].last_backup_unix_ms > 0 and map(.limits.iops) == [0, 6000, 6000]' claim list lab";
    directory.bash(script).map(drop)
}
