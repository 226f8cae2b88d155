//! A light fio load in a pod that verifies `/data/load` until it is stopped.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{kubectl, wait};

const FIO: &str = "fio --name=verify --filename=/data/load --size=8M --rw=randwrite --bs=4k \
    --iodepth=4 --ioengine=libaio --direct=1 --rate_iops=40 --verify=crc32c --verify_backlog=64 \
    --verify_fatal=1 --time_based --runtime=1d --output-format=json --output=/tmp/fio.json \
    --write_lat_log=/tmp/io --log_unix_epoch=1";

pub fn start(ns: &str, pod: &str) -> Result<()> {
    let job = format!("rm -f /tmp/fio.*; ({FIO}; touch /tmp/fio.ended) >/tmp/fio.log 2>&1 &");
    kubectl::exec(ns, pod, &job).map(drop)
}

/// Fails unless fio was still running and saw no error or mismatch; returns its slowest IO.
pub fn stop(ns: &str, pod: &str) -> Result<Duration> {
    let interrupt =
        "test ! -e /tmp/fio.ended && pkill -INT -o -x fio || { cat /tmp/fio.* >&2; false; }";
    kubectl::exec(ns, pod, interrupt).with_context(|| format!("fio in {pod} ended early"))?;
    let text = wait::until("fio to end", || {
        kubectl::exec(ns, pod, "cat /tmp/fio.ended /tmp/fio.json")
            .map_err(|error| error.to_string())
    })?;
    let report: Value = serde_json::from_str(&text[text.find('{').context("fio's report")?..])?;
    let job = &report["jobs"][0];
    let has_verified = job["read"]["total_ios"].as_u64() > Some(0);
    ensure!(job["error"] == 0 && has_verified, "fio in {pod}: {text}");
    let slowest = ["read", "write"].map(|kind| job[kind]["lat_ns"]["max"].as_u64());
    Ok(Duration::from_nanos(slowest.into_iter().max().flatten().context("fio's latencies")?))
}

/// After `stop`, returns when each IO of a second or more ended, and how long it took.
pub fn slow_ios(ns: &str, pod: &str) -> Result<Vec<(SystemTime, Duration)>> {
    let lines = kubectl::exec(ns, pod, "awk -F', ' '$2 >= 1e9 {print $1, $2}' /tmp/io_lat.1.log")?;
    let parse = |line: &str| {
        let (unix_ms, nanos) = line.split_once(' ').with_context(|| format!("parse {line}"))?;
        let ended = UNIX_EPOCH + Duration::from_millis(unix_ms.parse()?);
        Ok((ended, Duration::from_nanos(nanos.parse()?)))
    };
    lines.lines().map(parse).collect()
}
