//! `curve volume move --host`, and how the place of a local volume is shown.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use curve_api::proto::{CopysetStatus, LocalPlacement, LocalState, Volume, VolumeRef, volume_ref};
use curve_client::MdsClient;
use serde_json::{Value, json};

use crate::command::disk::DEAD_AFTER;
use crate::moved_volumes;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(PartialEq, Eq, Debug)]
enum Progress {
    Moving,
    Arrived,
    Aborted,
    /// The move stays on record, and continues if its chunkservers return.
    Stalled,
}

/// Follows a move to `host`.
struct Move<'a> {
    host: &'a str,
    /// The start of the current outage. A short one is a restart, or the switch to the target.
    unavailable_since: Option<Instant>,
}

impl Move<'_> {
    fn on_placement(&mut self, now: Instant, place: &LocalPlacement) -> Progress {
        let since = self.unavailable_since.unwrap_or(now);
        self.unavailable_since = (place.state() != LocalState::Available).then_some(since);
        match place.state() {
            _ if place.host == self.host => Progress::Arrived,
            _ if place.moving_to != self.host => Progress::Aborted,
            LocalState::Lost => Progress::Stalled,
            LocalState::Unavailable if now - since > DEAD_AFTER => Progress::Stalled,
            LocalState::Unavailable | LocalState::Available => Progress::Moving,
        }
    }
}

pub async fn move_to(mds: &MdsClient, name: &str, host: &str, wait: bool) -> Result<Volume> {
    let mut volume = mds.move_volume(name, host).await?;
    if !wait {
        return Ok(volume);
    }
    let own = Some(VolumeRef { by: Some(volume_ref::By::Id(volume.id.clone())) });
    let mut followed = Move { host, unavailable_since: None };
    loop {
        let place = volume.local.clone().unwrap_or_default();
        match followed.on_placement(Instant::now(), &place) {
            Progress::Moving => tokio::time::sleep(POLL_INTERVAL).await,
            Progress::Arrived => break,
            Progress::Aborted => bail!(
                "the move was aborted because a chunkserver went down, is being drained or ran \
                 out of space; the volume is still on {}",
                place.host
            ),
            Progress::Stalled => bail!(stall_text(&place, &mds.copysets(own).await?)),
        }
        volume = mds.get_volume(name).await?;
    }
    moved_volumes::verify_volume(mds, name).await?;
    Ok(volume)
}

/// Names the chunkservers that a move waits for. `copysets` lists its source and its target.
fn stall_text(place: &LocalPlacement, copysets: &[CopysetStatus]) -> String {
    let replicas = copysets.iter().flat_map(|copyset| &copyset.replicas);
    let down = Vec::from_iter(replicas.filter(|it| !it.up).map(|it| it.name.as_str()));
    let source = &place.chunkserver;
    if place.state() == LocalState::Lost {
        format!("the volume is lost with the disk of chunkserver {source}: see `curve status`")
    } else if down.is_empty() {
        format!("the volume has no leader on chunkserver {source}: see `curve status`")
    } else {
        format!(
            "the volume and its move wait for chunkserver {}, which is down: start it, or see \
             `curve status`",
            down.join(" and ")
        )
    }
}

fn state_name(place: &LocalPlacement) -> &'static str {
    match place.state() {
        LocalState::Available => "available",
        LocalState::Unavailable => "unavailable",
        LocalState::Lost => "lost",
    }
}

/// The pool's name, with the host of a local volume and any problem there.
pub fn pool_text(volume: &Volume) -> String {
    let pool = &volume.pool_name;
    let text = match &volume.local {
        None => pool.clone(),
        Some(place) if place.state() == LocalState::Available => format!("{pool} ({})", place.host),
        Some(place) => format!("{pool} ({}, {})", place.host, state_name(place)),
    };
    volume.pool_move.iter().fold(text, |text, moving| format!("{text}, moving to {}", moving.pool))
}

pub fn text(place: &LocalPlacement) -> String {
    let LocalPlacement { host, chunkserver, moving_to, .. } = place;
    let text = format!("{host}, chunkserver {chunkserver}: {}", state_name(place));
    if moving_to.is_empty() { text } else { format!("{text}, moving to {moving_to}") }
}

pub fn json(place: &LocalPlacement) -> Value {
    json!({
        "host": place.host,
        "chunkserver": place.chunkserver,
        "state": state_name(place),
        "moving_to": Some(&place.moving_to).filter(|host| !host.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use curve_api::proto::ReplicaStatus;

    use super::*;

    fn moving(state: LocalState) -> LocalPlacement {
        let [host, chunkserver, moving_to] = ["a", "source", "b"].map(str::to_owned);
        LocalPlacement { host, chunkserver, state: state.into(), moving_to, copyset: 1 }
    }

    #[test]
    fn a_move_stalls_only_if_the_volume_is_lost_or_stays_unavailable() {
        let (start, mut followed) = (Instant::now(), Move { host: "b", unavailable_since: None });
        for (second, state, expected) in [
            (0, LocalState::Unavailable, Progress::Moving),
            (70, LocalState::Available, Progress::Moving),
            (80, LocalState::Unavailable, Progress::Moving),
            (140, LocalState::Unavailable, Progress::Moving),
            (141, LocalState::Unavailable, Progress::Stalled),
            (142, LocalState::Available, Progress::Moving),
            (143, LocalState::Lost, Progress::Stalled),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(followed.on_placement(now, &moving(state)), expected, "second {second}");
        }
        let ended = LocalPlacement { moving_to: String::new(), ..moving(LocalState::Available) };
        assert_eq!(followed.on_placement(start, &ended), Progress::Aborted);
        let arrived = LocalPlacement { host: "b".to_owned(), ..ended };
        assert_eq!(followed.on_placement(start, &arrived), Progress::Arrived);
    }

    #[test]
    fn a_stalled_move_names_the_chunkserver_that_it_waits_for() {
        for (state, down, expected) in [
            (LocalState::Unavailable, "source", "chunkserver source, which is down"),
            (LocalState::Unavailable, "target", "chunkserver target, which is down"),
            (LocalState::Unavailable, "", "no leader on chunkserver source"),
            (LocalState::Lost, "source", "lost with the disk of chunkserver source"),
        ] {
            let replica =
                |name: &str| ReplicaStatus { name: name.into(), up: name != down, leader: false };
            let replicas = ["source", "target"].map(replica).into();
            let text =
                stall_text(&moving(state), &[CopysetStatus { replicas, ..Default::default() }]);
            assert!(text.contains(expected), "{text}");
        }
    }
}
