//! `curve copyset recover`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use curve_api::proto::{CopysetStatus, Health};
use curve_client::{MdsClient, MdsError};
use serde_json::json;
use tokio::time::Instant;

use crate::output::{self, OutputArgs};

/// A recovery fails if no further copyset becomes available for this long.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RECOVERY_POLL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub struct RecoverArgs {
    /// Copyset IDs, as shown by `curve copyset list`.
    #[arg(required_unless_present_any = ["all", "from_source"], conflicts_with = "all")]
    copysets: Vec<u32>,
    /// Recover every unavailable copyset that has a surviving replica.
    #[arg(long)]
    all: bool,
    /// Recover from the replica on this server. Needed only if an earlier recovery has
    /// discarded the running replica with the latest log. With --all, skips the copysets for
    /// which the server is not a candidate, or another discarded replica has a later log.
    #[arg(long, value_name = "SERVER")]
    from: Option<String>,
    /// Also recover these copysets, which have no running replica, from the copysets that they were
    /// split from. They get their data from before the split. Separate IDs with commas.
    #[arg(long, value_name = "COPYSETS", value_delimiter = ',')]
    from_source: Vec<u32>,
    /// Confirm the recovery. Without this flag, only report what would be lost.
    #[arg(long)]
    accept_data_loss: bool,
}

pub async fn run(
    mds: &MdsClient,
    known: Vec<CopysetStatus>,
    args: RecoverArgs,
    output: OutputArgs,
) -> Result<()> {
    let RecoverArgs { copysets: mut asked, all, from, from_source, accept_data_loss } = args;
    check_sources(&known, &from_source)?;
    asked.retain(|id| !from_source.contains(id));
    asked.extend(&from_source);
    let known = match &from {
        Some(server) => with_survivor(known, server, all),
        None => known,
    };
    let known = with_sources(known, &from_source, |id| all || asked.contains(&id));
    let chosen = choose(&known, &asked, all)?;
    let skipped = if all { skipped(&known) } else { Vec::new() };
    ensure!(accept_data_loss, "{}{}", warning(&chosen), reasons(&skipped));
    recover(mds, &known, &chosen, from).await?;
    if !skipped.is_empty() {
        eprintln!("warning: some copysets are still unavailable:{}", reasons(&skipped));
    }
    let ids = ids_of(&chosen);
    let json = || json!({"recovered": ids, "skipped": ids_of(&skipped)});
    let text = || format!("recovering {} copysets; see `curve status` for progress\n", ids.len());
    output::print(output.output, json, text)
}

fn ids_of(copysets: &[&CopysetStatus]) -> Vec<u32> {
    copysets.iter().map(|copyset| copyset.id).collect()
}

/// Recovers the `chosen` copysets, and waits until they are available. A copyset that is recovered
/// from another one is requested when the MDS is ready for it.
async fn recover(
    mds: &MdsClient,
    known: &[CopysetStatus],
    chosen: &[&CopysetStatus],
    from: Option<String>,
) -> Result<()> {
    let (first, deferred): (Vec<&CopysetStatus>, Vec<&CopysetStatus>) =
        chosen.iter().partition(|it| it.source_copyset == 0);
    mds.recover_copysets(ids_of(&first), from).await?;
    let mut deferred = BTreeSet::from_iter(ids_of(&deferred));
    let step = async |ids: &mut Vec<u32>| {
        let now = mds.list_copysets().await?;
        *ids = unfinished(known, &now, ids);
        if ids.is_empty() {
            return Ok(());
        }
        mds.continue_recoveries(ids.clone()).await?;
        deferred.retain(|id| ids.contains(id));
        // A copyset repeats one split at a time.
        let is_ready = |it: &&CopysetStatus| {
            let has_data = it.source_copyset != 0 || !it.survivor.is_empty();
            deferred.contains(&it.id) && has_data && it.irrecoverable.is_empty()
        };
        if let Some(ready) = now.iter().find(is_ready) {
            match ready.source_copyset {
                // The split was in the survivor's log, or a replica has returned.
                0 => mds.recover_copysets(vec![ready.id], None).await?,
                _ => mds.recover_from_source(ready.id).await?,
            }
            deferred.remove(&ready.id);
        }
        Ok(())
    };
    await_recovery(ids_of(chosen), step).await
}

/// The copysets of `ids` that are not available `now`, and the new halves of splits that have
/// inherited a recovery since `before`.
fn unfinished(before: &[CopysetStatus], now: &[CopysetStatus], ids: &[u32]) -> Vec<u32> {
    let split_again = before.iter().filter(|it| it.source_copyset != 0);
    let split_again = BTreeSet::from_iter(split_again.map(|it| it.id));
    let before = BTreeSet::from_iter(before.iter().map(|it| it.id));
    // The new half of a split counts as healthy for a moment before it has a leader.
    let is_available = |it: &CopysetStatus| {
        matches!(it.health(), Health::Ok | Health::Warn)
            && (!split_again.contains(&it.id) || it.replicas.iter().any(|replica| replica.leader))
    };
    let is_unfinished = |it: &&CopysetStatus| match ids.contains(&it.id) {
        true => it.recovery_pending || !is_available(it),
        false => it.recovery_pending && !before.contains(&it.id),
    };
    now.iter().filter(is_unfinished).map(|it| it.id).collect()
}

/// Repeats `step` until it has removed all of `ids`. A step may fail, as during an MDS election.
async fn await_recovery(
    mut ids: Vec<u32>,
    mut step: impl AsyncFnMut(&mut Vec<u32>) -> Result<(), MdsError>,
) -> Result<()> {
    let mut progress_at = Instant::now();
    while !ids.is_empty() {
        tokio::time::sleep(RECOVERY_POLL).await;
        let before = ids.clone();
        let outcome = step(&mut ids).await;
        if before.iter().any(|id| !ids.contains(id)) {
            progress_at = Instant::now();
        }
        if progress_at.elapsed() >= RECOVERY_TIMEOUT {
            let message = format!(
                "copysets {ids:?} are still unavailable after {} s: see `curve copyset list` and \
                 the log of their surviving server, then run the command again for them",
                RECOVERY_TIMEOUT.as_secs()
            );
            return Err(match outcome {
                Ok(()) => anyhow!(message),
                Err(error) => anyhow!(error).context(message),
            });
        }
    }
    Ok(())
}

/// The first discarded replica that the MDS ranks above the candidate `server`.
fn better_candidate<'a>(copyset: &'a CopysetStatus, server: &str) -> Option<&'a String> {
    let position = copyset.candidates.iter().position(|it| it == server)?;
    let is_discarded = |name: &&String| copyset.replicas.iter().all(|it| it.name != **name);
    copyset.candidates[..position].iter().find(is_discarded)
}

/// Makes `server` the survivor of the copysets that allow it, and the others irrecoverable.
fn with_survivor(mut copysets: Vec<CopysetStatus>, server: &str, all: bool) -> Vec<CopysetStatus> {
    for copyset in &mut copysets {
        let id = copyset.id;
        if let Some(better) = better_candidate(copyset, server).filter(|_| all) {
            copyset.irrecoverable = format!(
                "copyset {id} may have newer data on {better} than on {server}: pass --from \
                 {better}, or name the copyset instead of --all"
            );
            copyset.survivor.clear();
        } else if copyset.candidates.iter().any(|candidate| candidate == server) {
            copyset.survivor = server.to_owned();
            copyset.irrecoverable.clear();
        } else if !copyset.candidates.is_empty() {
            let candidates = copyset.candidates.join(" or ");
            copyset.survivor.clear();
            copyset.irrecoverable =
                format!("--from is {server:?}: copyset {id} can be recovered from {candidates}");
        } else if copyset.source_copyset != 0 {
            let source = copyset.source_copyset;
            copyset.irrecoverable = format!(
                "--from is {server:?}: copyset {id} can be recovered from copyset {source}"
            );
        } else if !copyset.survivor.is_empty() {
            copyset.survivor.clear();
            copyset.irrecoverable = "--from needs an MDS of version 0.3.0 or later".to_owned();
        } else if copyset.recovery_pending && copyset.irrecoverable.is_empty() {
            copyset.irrecoverable =
                format!("the recovery of copyset {id} has begun: continue it without --from");
        }
    }
    copysets
}

/// Refuses a copyset that would be recovered from its own replicas: `--from-source 1` is easily
/// mistaken for the ID of the source.
fn check_sources(known: &[CopysetStatus], named: &[u32]) -> Result<()> {
    let is_mistaken = |it: &&CopysetStatus| named.contains(&it.id) && !it.survivor.is_empty();
    if let Some(CopysetStatus { id, .. }) = known.iter().find(is_mistaken) {
        bail!(
            "--from-source names copyset {id}, which has a running replica: it accepts only \
             copysets without one. Pass {id} as an argument to recover it from that replica"
        );
    }
    Ok(())
}

/// Allows only the `named` copysets to be recovered from their source, also if that has yet to be
/// recovered and is selected. A source's data can be months old, and a last replica that stops between
/// the dry run and the recovery must not cause such a rollback.
fn with_sources(
    mut copysets: Vec<CopysetStatus>,
    named: &[u32],
    is_selected: impl Fn(u32) -> bool,
) -> Vec<CopysetStatus> {
    let mut recovered = BTreeSet::new();
    // A source has a lower id, and so comes first.
    for copyset in &mut copysets {
        let (id, source) = (copyset.id, copyset.source_copyset);
        if source != 0 && !named.contains(&id) {
            copyset.irrecoverable = format!(
                "copyset {id} has no running replica: pass --from-source {id} to recover its older \
                 data from copyset {source}"
            );
        } else if recovered.contains(&source) {
            copyset.irrecoverable.clear();
        }
        if is_selected(id) && is_due(copyset) {
            recovered.insert(id);
        }
    }
    copysets
}

/// An available copyset has no survivor, but its split may hold up an earlier recovery.
fn is_due(copyset: &CopysetStatus) -> bool {
    let needs_no_survivor = copyset.recovery_pending || copyset.source_copyset != 0;
    !copyset.survivor.is_empty() || needs_no_survivor && copyset.irrecoverable.is_empty()
}

/// The copysets that `--all` leaves unavailable.
fn skipped(known: &[CopysetStatus]) -> Vec<&CopysetStatus> {
    known.iter().filter(|copyset| !copyset.irrecoverable.is_empty()).collect()
}

/// An indented line for each skipped copyset, and a list of those that `--from-source` recovers.
fn reasons(skipped: &[&CopysetStatus]) -> String {
    let lines = skipped.iter().map(|copyset| format!("\n  skipped: {}", copyset.irrecoverable));
    let mut text: String = lines.collect();
    let mut lost = BTreeSet::new();
    let mut ids = Vec::new();
    // A source has a lower id, and so comes first.
    for copyset in skipped {
        if copyset.source_copyset == 0 || lost.contains(&copyset.source_copyset) {
            lost.insert(copyset.id);
        } else {
            ids.push(copyset.id.to_string());
        }
    }
    if ids.len() > 1 {
        text += &format!("\n  skipped copysets that have a source: {}", ids.join(","));
    }
    text
}

/// Selects the copysets to recover: those in `asked`, which must be recoverable, or all that are.
fn choose<'a>(
    known: &'a [CopysetStatus],
    asked: &[u32],
    all: bool,
) -> Result<Vec<&'a CopysetStatus>> {
    let find = |id: &u32| match known.iter().find(|copyset| copyset.id == *id) {
        None => bail!("copyset {id} does not exist: see `curve copyset list`"),
        Some(copyset) if !copyset.irrecoverable.is_empty() => bail!("{}", copyset.irrecoverable),
        Some(copyset) if !is_due(copyset) => {
            bail!("copyset {id} is available: there is nothing to recover")
        }
        Some(copyset) => Ok(copyset),
    };
    let named = asked.iter().map(find).collect::<Result<_>>()?;
    if !all {
        return Ok(named);
    }
    let due: Vec<_> = known.iter().filter(|copyset| is_due(copyset)).collect();
    ensure!(
        !due.is_empty(),
        "there is no copyset to recover: see `curve copyset list`{}",
        reasons(&skipped(known))
    );
    Ok(due)
}

fn warning(chosen: &[&CopysetStatus]) -> String {
    let mut text = "recovery can lose data; pass --accept-data-loss if the other replicas are \
                    permanently lost:"
        .to_owned();
    for copyset in chosen {
        if copyset.source_copyset != 0 {
            text += &format!(
                "\n  copyset {} would be recovered from copyset {}, which has only its data from \
                 before their split; all later writes are lost",
                copyset.id, copyset.source_copyset
            );
            continue;
        }
        if copyset.survivor.is_empty() {
            text += &format!("\n  the recovery of copyset {} would be continued", copyset.id);
            continue;
        }
        let names = copyset.replicas.iter().map(|replica| &replica.name).chain(&copyset.candidates);
        let others = BTreeSet::from_iter(names.filter(|name| **name != copyset.survivor));
        let others = Vec::from_iter(others.into_iter().map(String::as_str));
        // A recovery that is repeated has discarded the other replicas already.
        let others = match others.is_empty() {
            true => "its discarded replicas".to_owned(),
            false => others.join(" or "),
        };
        text += &format!(
            "\n  copyset {} would be recovered from {}; data held only by {others} is lost",
            copyset.id, copyset.survivor
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use curve_api::proto::ReplicaStatus;

    use super::*;
    use crate::command::copyset::list;

    #[test]
    fn the_recovery_warning_names_the_survivor_and_the_lost_replicas() {
        let replica = |name: &str, up| ReplicaStatus { name: name.to_owned(), up, leader: false };
        let lost = CopysetStatus {
            id: 3,
            health: Health::Error.into(),
            replicas: vec![replica("a", true), replica("b", false), replica("c", false)],
            survivor: "a".to_owned(),
            ..Default::default()
        };
        let whole = CopysetStatus { id: 4, health: Health::Ok.into(), ..Default::default() };
        let known = [lost.clone(), whole];
        assert!(list(&known).contains("unavailable  a, b (down), c (down)"), "{}", list(&known));
        let chosen = choose(&known, &[], true).expect("one");
        assert_eq!(chosen, [&lost]);
        assert!(warning(&chosen).ends_with("recovered from a; data held only by b or c is lost"));
        assert!(choose(&known, &[3, 4], false).is_err());
        assert!(choose(&known, &[5], false).is_err());
    }

    #[test]
    fn a_survivor_can_be_chosen_only_among_the_candidates() {
        let unavailable = |id, survivor: &str, candidates: &[&str]| CopysetStatus {
            id,
            health: Health::Error.into(),
            survivor: survivor.to_owned(),
            irrecoverable: if survivor.is_empty() { "pass --from" } else { "" }.to_owned(),
            replicas: vec![ReplicaStatus { name: "a".to_owned(), ..Default::default() }],
            candidates: candidates.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let known = vec![
            unavailable(3, "", &["a", "b"]),
            unavailable(4, "a", &["a"]),
            unavailable(5, "b", &[]),
        ];
        assert_eq!(reasons(&skipped(&known)), "\n  skipped: pass --from");
        let known = with_survivor(known, "b", true);
        let chosen = choose(&known, &[], true).expect("one");
        assert_eq!(chosen, [&known[0]]);
        assert!(warning(&chosen).ends_with("recovered from b; data held only by a is lost"));
        let refusal = |id| choose(&known, &[id], false).expect_err("refused").to_string();
        assert_eq!(refusal(4), "--from is \"b\": copyset 4 can be recovered from a");
        assert!(refusal(5).contains("0.3.0"));

        // Only a copyset that is named can be recovered from the earlier of two discarded logs.
        let from_b = |all| with_survivor(vec![unavailable(6, "", &["a", "c", "b"])], "b", all);
        assert!(reasons(&skipped(&from_b(true))).contains("may have newer data on c than on b"));
        assert!(choose(&from_b(true), &[], true).is_err());
        assert_eq!(choose(&from_b(false), &[6], false).expect("it is named")[0].survivor, "b");
    }

    #[test]
    fn a_copyset_without_a_replica_is_recovered_together_with_its_source() {
        let lost = |id, source_copyset| CopysetStatus {
            id,
            health: Health::Error.into(),
            source_copyset,
            irrecoverable: format!("{id} waits"),
            ..Default::default()
        };
        let parent =
            CopysetStatus { survivor: "a".to_owned(), irrecoverable: String::new(), ..lost(1, 0) };
        let known = vec![parent, lost(2, 0), lost(9, 1), lost(10, 2), lost(17, 9)];
        let all = with_sources(known.clone(), &[9, 17], |_| true);
        let chosen = choose(&all, &[], true).expect("three");
        assert_eq!(ids_of(&chosen), [1, 9, 17]);
        assert_eq!(ids_of(&skipped(&all)), [2, 10]);
        assert!(warning(&chosen).contains("copyset 17 would be recovered from copyset 9, which"));
        let only_one = with_sources(known.clone(), &[9], |_| true);
        assert_eq!(ids_of(&choose(&only_one, &[9], true).expect("two")), [1, 9]);
        let none = with_sources(known.clone(), &[], |_| true);
        assert!(reasons(&skipped(&none)).ends_with("that have a source: 9,17"));
        assert!(check_sources(&known, &[9, 17]).is_ok());
        let refusal = check_sources(&known, &[1]).expect_err("it is the source").to_string();
        assert!(refusal.starts_with("--from-source names copyset 1, which has a running"));
        assert!(choose(&only_one, &[99], true).is_err());

        let named = |asked: &[u32]| {
            let known = with_sources(known.clone(), asked, |id| asked.contains(&id));
            choose(&known, asked, false).map(|it| ids_of(&it)).map_err(|error| error.to_string())
        };
        assert_eq!(named(&[9, 1]), Ok(vec![9, 1]));
        assert_eq!(named(&[1]), Ok(vec![1]));
        assert_eq!(named(&[1, 17]), Err("17 waits".to_owned()));

        let ready = vec![CopysetStatus { irrecoverable: String::new(), ..lost(9, 1) }];
        assert!(choose(&ready, &[9], false).is_ok());
        let unnamed = with_sources(ready.clone(), &[], |_| true);
        let refusal = choose(&unnamed, &[], true).expect_err("skipped");
        assert!(refusal.to_string().contains("pass --from-source 9"), "{refusal}");
        let forming = [CopysetStatus { id: 9, health: Health::Ok.into(), ..Default::default() }];
        assert_eq!(unfinished(&ready, &forming, &[9]), [9], "it has no leader yet");
        let from_b = with_sources(with_survivor(ready, "b", false), &[9], |_| true);
        let refusal = choose(&from_b, &[9], false).expect_err("b has not reported").to_string();
        assert_eq!(refusal, "--from is \"b\": copyset 9 can be recovered from copyset 1");
    }

    #[test]
    fn a_recovery_that_waits_for_a_split_can_be_repeated() {
        let health = Health::Warn.into();
        let known = [CopysetStatus { id: 3, health, recovery_pending: true, ..Default::default() }];
        for (asked, all) in [(&[3][..], false), (&[], true)] {
            let chosen = choose(&known, asked, all).expect("it is pending");
            assert!(warning(&chosen).ends_with("the recovery of copyset 3 would be continued"));
        }
    }

    #[test]
    fn a_recovery_is_unfinished_until_both_halves_of_a_split_are_available() {
        let status = |id, health: Health, recovery_pending| CopysetStatus {
            id,
            health: health.into(),
            recovery_pending,
            ..Default::default()
        };
        // Another administrator recovers copyset 2, and copyset 8 is being formed.
        let before = [status(1, Health::Error, false), status(2, Health::Error, true)];
        let others = [status(2, Health::Error, true), status(8, Health::Error, false)];
        let left = |now: &[_], id| unfinished(&before, &[now, &others].concat(), &[id]);
        assert_eq!(left(&[status(1, Health::Error, false)], 1), [1], "as from version 0.2.0");
        assert_eq!(left(&[status(1, Health::Warn, true)], 1), [1]);
        assert_eq!(left(&[status(1, Health::Warn, false), status(9, Health::Error, true)], 1), [9]);
        assert!(left(&[status(9, Health::Warn, false)], 9).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_recovery_fails_only_after_a_minute_without_progress() {
        let began = Instant::now();
        let step = async |ids: &mut Vec<u32>| {
            ids.retain(|id| began.elapsed().as_secs() < u64::from(*id));
            Ok(())
        };
        await_recovery(vec![50, 100], step).await.expect("both recover");
        assert_eq!(began.elapsed().as_secs(), 100);
        let error = await_recovery(vec![150, 999], step).await.expect_err("one does not");
        assert!(error.to_string().starts_with("copysets [999] are still unavailable"), "{error}");
        assert_eq!(began.elapsed().as_secs(), 210);
    }
}
