//! The recovery points of a group, and the lock of its runs.

use super::*;

fn name(run: u64) -> String {
    format!("20270101-0000{run:02}.000")
}

/// Adds the point of a run whose one volume has this ID. Returns the names that retention spares.
async fn add(group: &Group, run: u64, source: u8, is_complete: bool) -> Vec<String> {
    let member = Member { source_id: vec![source].into(), ..Member::default() };
    let point = Point { members: vec![member], ..Point::default() };
    let keep = Keep { last: 2, ..Keep::default() };
    let kept = group.add((&name(run), &point), is_complete, Some(&keep)).await.expect("added");
    Vec::from_iter(BTreeSet::from_iter(kept))
}

async fn latest(group: &Group, until_run: Option<u64>) -> Result<String, BackupError> {
    let until = until_run.and_then(|run| time_of(&name(run)));
    Ok(group.find_latest(until).await?.0.name)
}

#[tokio::test]
async fn only_a_complete_point_is_chosen() {
    let group = Group::new(&World::new().bucket, "nightly/shop");
    add(&group, 1, 7, false).await;
    assert!(matches!(latest(&group, None).await, Err(BackupError::NoPoint(_))));
    add(&group, 2, 7, true).await;
    add(&group, 3, 7, false).await;
    assert_eq!(latest(&group, None).await.expect("found"), name(2));
    assert_eq!(add(&group, 4, 7, true).await, [2, 3, 4].map(name));
    assert_eq!(latest(&group, None).await.expect("found"), name(4));
    assert_eq!(latest(&group, Some(2)).await.expect("found"), name(2));
}

#[tokio::test]
async fn the_latest_point_is_that_of_the_last_run_after_a_clock_step() {
    let group = Group::new(&World::new().bucket, "nightly/shop");
    for run in [50, 51, 10] {
        add(&group, run, 7, true).await;
    }
    assert_eq!(latest(&group, None).await.expect("found"), name(10));
}

#[tokio::test]
async fn empty_successors_of_lost_volumes_neither_hide_nor_expire_their_points() {
    let group = Group::new(&World::new().bucket, "nightly/shop");
    add(&group, 1, 7, true).await;
    for run in 2..6 {
        add(&group, run, 8, true).await;
    }
    let error = latest(&group, None).await.expect_err("two generations").to_string();
    assert!(error.contains(&format!("nightly/shop@{}", name(1))), "{error}");
    assert_eq!(latest(&group, Some(1)).await.expect("found"), name(1));
}

#[tokio::test]
async fn retention_spares_a_point_until_its_hold_moves_on() {
    let group = Group::new(&World::new().bucket, "nightly/shop");
    add(&group, 1, 7, true).await;
    group.hold("standby", &[&name(1)]).await.expect("held");
    add(&group, 2, 7, true).await;
    assert_eq!(add(&group, 3, 7, true).await, [1, 2, 3].map(name));
    group.hold("standby", &[&name(3)]).await.expect("held");
    assert_eq!(add(&group, 4, 7, true).await, [3, 4].map(name));
}

#[tokio::test(start_paused = true)]
async fn a_run_waits_for_an_earlier_one_but_not_for_its_own_attempt() {
    let group = Group::new(&World::new().bucket, "nightly/shop");
    let _killed = group.lock(Some("first")).await.expect("locked");
    assert!(matches!(group.lock(Some("second")).await, Err(BackupError::Busy)));
    group.lock(Some("first")).await.expect("locked").release().await;
    group.lock(Some("second")).await.expect("locked");
}
