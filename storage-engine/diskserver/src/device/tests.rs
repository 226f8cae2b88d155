//! Which devices a starting server wipes. Needs root, for loop devices.

use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;

/// A loop device with an XFS signature.
struct Used(PathBuf);

impl Used {
    fn new() -> Self {
        let file = tempfile::NamedTempFile::new().expect("a file");
        file.as_file().set_len(80 << 20).expect("resize");
        file.as_file().write_all_at(b"XFSB", 0).expect("write");
        let made = Command::new("losetup").args(["--find", "--show"]).arg(file.path()).output();
        let made = made.expect("run losetup");
        assert!(made.status.success(), "{made:?}");
        Self(String::from_utf8_lossy(&made.stdout).trim().into())
    }

    fn content(&self) -> Content {
        raw::examine(&FileDisk::open(&self.0).expect("open")).expect("examine")
    }
}

impl Drop for Used {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

fn start(data: &Used, log: &Used, wipes: bool) -> Result<(Disks, Option<Superblock>), String> {
    let unused = SocketAddr::from(([127, 0, 0, 1], 0));
    let options = DiskServerOptions {
        name: "cs-0".to_owned(),
        host: String::new(),
        zone: String::new(),
        zone_file: None,
        device_class: String::new(),
        device: data.0.clone(),
        device_size: None,
        log_device: Some((log.0.clone(), ByteSize(1 << 30))),
        wipe_foreign_signatures: wipes,
        store: crate::StoreOptions::default(),
        recovery_rate_max: None,
        busy_recovery_rate: None,
        read_policy: crate::ReadPolicy::Lease,
        listen: unused,
        advertise: String::new(),
        listen_metrics: unused,
        mds: Vec::new(),
        tls_dir: PathBuf::new(),
    };
    find(&options).map_err(|error| curve_wire::with_causes(&error))
}

#[test]
fn foreign_disks_are_wiped_only_on_request_and_never_beside_a_curve_disk() {
    let [data, log, other] = [(); 3].map(|()| Used::new());
    let refuses = |data, log, wipes, why: &str| {
        let error = start(data, log, wipes).err().expect(why);
        assert!(error.contains(why), "{error}");
    };
    refuses(&data, &log, false, "holds an xfs file system");
    let (disks, found) = start(&data, &log, true).expect("wipe");
    assert_eq!(found, None);
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let size = raw::usable_len(&*disks.data);
    let options = FormatOptions { cluster, device, name: "cs-0".to_owned(), size };
    format_with_log(disks.data, disks.log.expect("a log"), &options).expect("format");

    refuses(&other, &log, true, "contains the WAL of device");
    refuses(&data, &other, true, "xfs");
    refuses(&log, &other, true, "the WAL of a Curve device");
    assert!(matches!(other.content(), Content::Foreign { .. }));
    let (_, found) = start(&data, &log, true).expect("open");
    assert_eq!(found.map(|found| found.device), Some(device));
}

#[test]
fn volume_data_at_the_end_of_a_disk_of_the_first_release_is_never_a_signature() {
    let used = Used::new();
    let data: Arc<dyn Disk> = Arc::new(FileDisk::open(&used.0).expect("open"));
    let format_to = |size| {
        let (cluster, device) = (ClusterId::random(), DeviceId::random());
        let options = FormatOptions { cluster, device, name: "cs-0".to_owned(), size };
        format(&*data, &options).expect("format");
    };
    raw::clear(&*data).expect("clear");
    format_to(data.len());
    let writer = std::fs::File::options().write(true).open(&used.0).expect("open");
    writer.write_all_at(b"EFI PART", data.len() - 512).expect("write");
    writer.sync_all().expect("sync");
    assert_eq!(raw::examine(&*data).expect("examine"), Content::Curve);

    make_blank(&Disks { data: data.clone(), log: None }).expect("wipe");
    format_to(raw::usable_len(&*data));
    assert_eq!(raw::examine(&*data).expect("examine"), Content::Curve);
}

#[test]
fn a_reverted_device_stays_refused_after_an_mds_election_but_not_after_a_restore() {
    let known = |batch, restorations| KnownBatch { batch, restorations };
    assert_eq!(known(70, 1).then(known(0, 1)), known(70, 1));
    assert_eq!(known(70, 1).then(known(80, 1)), known(80, 1));
    assert_eq!(known(70, 1).then(known(0, 2)), known(0, 2));
}

#[test]
fn a_cluster_below_level_2_is_refused() {
    let (id, peer_key) = (Bytes::from(vec![1; 16]), Bytes::from(vec![2; 32]));
    let answer =
        RegisterResponse { device_id: id.clone(), cluster_id: id, peer_key, ..Default::default() };
    let refusal =
        |feature_level| admitted(RegisterResponse { feature_level, ..answer.clone() }).err();
    assert!(refusal(2).is_none());
    let message = refusal(1).expect("refused").to_string();
    assert!(message.contains("upgrade to version 0.3.0 first"), "{message}");
}
