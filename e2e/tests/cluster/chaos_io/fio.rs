//! fio in a pod, in rounds of random writes that it then verifies, until the pod ends.

use anyhow::{Result, bail};
use curve_e2e::length::short_or_long;
use curve_e2e::{kubectl, wait};

const JOB: &str = "fio --name=verify --size=128M --rw=randwrite --bs=4k --iodepth=16 --direct=1 \
    --ioengine=libaio --randrepeat=0 --verify=crc32c --verify_fatal=1 --verify_state_save=0";

pub struct Fio<'a> {
    ns: &'a str,
    pod: &'a str,
}

impl<'a> Fio<'a> {
    pub fn start(ns: &'a str, pod: &'a str, file: &str) -> Result<Self> {
        // At full speed it takes both processors from the servers that have to restart.
        let round = short_or_long("--number_ios=512 --rate_iops=300", "--number_ios=8192");
        let job = format!("{JOB} {round} --filename={file} >/tmp/fio.log 2>&1");
        let rounds =
            format!("while {job}; do printf . >>/tmp/rounds; done; printf ! >>/tmp/rounds");
        kubectl::exec(ns, pod, &format!("touch /tmp/rounds; ({rounds}) >/dev/null 2>&1 &"))?;
        Ok(Self { ns, pod })
    }

    /// A dot for each round that has passed, and `!` for one that has failed.
    fn rounds(&self) -> Result<String> {
        kubectl::exec(self.ns, self.pod, "cat /tmp/rounds")
    }
}

/// Waits until each load has passed a round that began after this call. Fails if any round failed.
pub fn wait_progress(loads: &[Fio<'_>]) -> Result<()> {
    let before = loads.iter().map(Fio::rounds).collect::<Result<Vec<_>>>()?;
    for (load, before) in loads.iter().zip(before) {
        let Fio { ns, pod } = load;
        let rounds = wait::until(&format!("fio in {pod}"), || match load.rounds() {
            Ok(rounds) if rounds.len() >= before.len() + 2 || rounds.ends_with('!') => Ok(rounds),
            other => Err(format!("{other:?}")),
        })?;
        if rounds.ends_with('!') {
            bail!("fio in {pod} failed:\n{}", kubectl::exec(ns, pod, "tail -n 40 /tmp/fio.log")?);
        }
    }
    Ok(())
}
