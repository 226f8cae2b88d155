//! What to do about the problems in a cluster's status, most urgent first.

use curve_api::proto::{ClusterStatus, DeviceStatus, Health};
use curve_report::text::NAMES_SHOWN;
use curve_types::abbreviate;

pub struct Advice {
    pub text: String,
    /// Arguments of a CLI command that helps.
    pub command: Option<&'static str>,
}

pub fn advise(status: &ClusterStatus) -> Vec<Advice> {
    let mut all = Vec::new();
    let mut add = |applies: bool, text: &str, command| {
        all.extend(applies.then(|| Advice { text: text.to_owned(), command }))
    };
    let servers = |wanted: fn(&DeviceStatus) -> bool| {
        let found = status.devices.iter().filter(|device| wanted(device));
        let names = Vec::from_iter(found.map(|it| format!("{} on {}", it.name, it.host)));
        abbreviate(&names, NAMES_SHOWN)
    };
    if matches!(status.health(), Health::Ok | Health::Unknown) {
        return all;
    }
    add(
        status.copysets_unavailable > 0,
        "IO to some data is waiting. Start the servers that are down, and do not wipe their disks. \
         To see which ones are needed:",
        Some("copyset list"),
    );
    let down = servers(|it| !it.up && it.replicas > 0);
    add(
        !down.is_empty(),
        &format!("Bring back {down}: check the node, the disk and the server's log."),
        None,
    );
    add(
        status.mds.iter().any(|mds| !mds.up),
        "Start the MDS that is down. Without a majority, volumes cannot be created or attached.",
        None,
    );
    add(
        status.copysets_degraded > 0,
        "Do not stop or drain other servers until all replicas are back.",
        None,
    );
    add(
        status.pools.iter().any(|pool| matches!(pool.fill(), Health::Warn | Health::Error)),
        "Add chunkservers, or delete data. To see what uses the space:",
        Some("volume list"),
    );
    let slow = servers(|it| it.slow);
    add(
        !slow.is_empty(),
        &format!("Check the kernel log and SMART data of {slow}. Replace a disk that stays slow."),
        None,
    );
    add(
        !status.paused_schedulers.is_empty(),
        "Resume background work when the maintenance is over:",
        Some("scheduler resume"),
    );
    add(true, "To ask for help, collect a support bundle:", Some("must-gather"));
    all
}
