//! `curve backup points`.

use anyhow::{Result, ensure};
use curve_backup::{Group, Point, PointKey, SeriesName};
use curve_bucket::Objects;
use curve_report::text::time_text;
use curve_types::ByteSize;
use futures::{StreamExt, stream};
use serde_json::{Value, json};

use crate::output::{self, Format, print_error, table};

const READS_IN_FLIGHT: usize = 16;

type Listed<'a> = (&'a Group, PointKey, Point);

pub async fn list(format: Format, bucket: &Objects, under: Option<SeriesName>) -> Result<()> {
    let groups =
        Group::all(bucket, &under.map(|name| name.to_string()).unwrap_or_default()).await?;
    let (mut points, mut unreadable) = (Vec::new(), 0);
    for group in &groups {
        let reads =
            stream::iter(group.keys().await?).map(async |key| (group.read(&key).await, key));
        for (point, key) in reads.buffered(READS_IN_FLIGHT).collect::<Vec<_>>().await {
            match point {
                Ok(point) => points.push((group, key, point)),
                // Retention has deleted it meanwhile.
                Err(curve_backup::BackupError::NoPoint(_)) => {}
                Err(error) => {
                    unreadable += 1;
                    print_error(&error.into());
                }
            }
        }
    }
    let head = ["POINT", "CREATED", "BACKUPS", "SIZE", "STATE"];
    let text = || table(&head, &Vec::from_iter(points.iter().map(row)));
    output::print(format, || points.iter().map(point_json).collect(), text)?;
    ensure!(unreadable == 0, "{unreadable} recovery points are unreadable");
    Ok(())
}

fn row((group, key, point): &Listed<'_>) -> Vec<String> {
    let state = match &point.missing[..] {
        _ if key.is_complete => "complete".to_owned(),
        [] => "partial: not one instant".to_owned(),
        missing => format!("partial: lacks {}", missing.join(", ")),
    };
    let size = ByteSize(point.members.iter().fold(0, |sum, it| it.size.saturating_add(sum)));
    let count = point.members.len().to_string();
    vec![group.path(key), time_text(key.time_unix_ms()), count, size.to_string(), state]
}

fn point_json((group, key, point): &Listed<'_>) -> Value {
    let backups = point.members.iter().map(|member| {
        json!({
            "series": group.series_name(member),
            "name": member.backup,
            "size": member.size,
            "claim": serde_json::from_slice::<Value>(&member.claim).ok(),
        })
    });
    json!({
        "group": group.name,
        "name": key.name,
        "created_unix_ms": key.time_unix_ms(),
        "complete": key.is_complete,
        "backups": Value::from_iter(backups),
        "missing": point.missing,
    })
}
