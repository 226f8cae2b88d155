//! `curve volume move`, and how the place of a local volume is shown.

use std::time::Duration;

use anyhow::{Result, bail};
use curve_client::MdsClient;
use curve_wire::proto::{LocalPlacement, LocalState, Volume};
use serde_json::{Value, json};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn move_to(mds: &MdsClient, name: &str, host: &str, wait: bool) -> Result<Volume> {
    let mut volume = mds.move_volume(name, host).await?;
    loop {
        let place = volume.local.clone().unwrap_or_default();
        if !wait || place.host == host {
            return Ok(volume);
        }
        if place.moving_to != host {
            bail!(
                "the move was aborted because a chunkserver went down or is being drained; the \
                 volume is still on {}",
                place.host
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        volume = mds.get_volume(name).await?;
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
    match &volume.local {
        None => pool.clone(),
        Some(place) if place.state() == LocalState::Available => format!("{pool} ({})", place.host),
        Some(place) => format!("{pool} ({}, {})", place.host, state_name(place)),
    }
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
