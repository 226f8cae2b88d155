//! Scrubs of three replicas, with this test in the place of the MDS.

use std::path::Path;

use curve_wire::proto::ScrubOrder;

use super::*;

const NAME: &str = "a name that one replica gets wrong";

/// Scrubs while mutations continue, and returns each replica's digest.
pub async fn scrub(rig: &mut Rig, number: u64) -> Result<[u64; 3]> {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let (mut digests, mut is_digesting) = (Vec::new(), false);
        for node in &rig.nodes {
            let report = node.server()?.scrub_reports().remove(&COPYSET).unwrap_or_default();
            digests.extend(report.digest.filter(|_| report.number == number));
            is_digesting |= report.is_digesting;
        }
        if digests.len() == 3 && digests.iter().all(|it| it.index == digests[0].index) {
            return Ok([0, 1, 2].map(|at| digests[at].value.expect("readable records")));
        }
        ensure!(tokio::time::Instant::now() < deadline, "the scrub has only {digests:?}");
        let (copyset, digest) = (COPYSET.0, !is_digesting);
        for node in &rig.nodes {
            let order = ScrubOrder { copyset, number, walk: true, digest, period_secs: 0 };
            node.server()?.scrub(vec![order]);
        }
        ensure!(rig.change(make(&rig.seq.to_string())).await?.errno == 0);
    }
}

/// Flips a bit of `NAME` in the records of a server that does not run. The checksums stay valid.
fn change_the_name(records: &Path) -> Result<()> {
    let database = fjall::Database::builder(records).open()?;
    for name in database.list_keyspace_names() {
        let table = database.keyspace(&name, fjall::KeyspaceCreateOptions::default)?;
        for found in table.prefix([1]) {
            let (key, record) = found.into_inner()?;
            if let Some(at) = record.windows(NAME.len()).position(|part| part == NAME.as_bytes()) {
                let mut record = record.to_vec();
                record[at] ^= 1;
                table.insert(key, record)?;
                return Ok(database.persist(fjall::PersistMode::SyncAll)?);
            }
        }
    }
    bail!("no record has the name")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_finds_the_replica_with_one_changed_bit() -> Result<()> {
    let mut rig = Rig::start().await?;
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    ensure!(rig.change(make(NAME)).await?.errno == 0);
    let [first, second, third] = scrub(&mut rig, 1).await?;
    ensure!(first == second && second == third);

    // Without a checkpoint, a start discards the records and replays the log.
    let (done, checkpointed) = tokio::sync::oneshot::channel();
    rig.nodes[1].server()?.store().checkpoint(Box::new(|result| drop(done.send(result))));
    checkpointed.await??;
    rig.power_off(1).await?;
    change_the_name(rig.nodes[1].records.path())?;
    rig.power_on(1).await?;
    rig.power_off(2).await?;
    rig.power_on(2).await?;
    let [intact, changed, replayed] = scrub(&mut rig, 2).await?;
    ensure!(intact == replayed && intact != changed);
    Ok(())
}
