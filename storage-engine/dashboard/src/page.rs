//! The dashboard's HTML. `maud` escapes every value, so names stay text.

use curve_api::proto::{ClusterStatus, Health};
use curve_report::text::{backlog_text, count_text, latency_text};
use curve_types::ByteSize;
use maud::{DOCTYPE, Html, html};

use crate::advice::advise;
use crate::chart::chart;
use crate::model::{Model, Progress};
use crate::tables;

const REFRESH_SECS: u32 = 3;

/// A live page reloads itself. A paused one does not, and lists every volume.
pub fn render(model: &Model, is_live: bool) -> Html {
    let status = model.status.as_ref().map(|(_, status)| status);
    let name = status.map_or("", |status| &status.cluster_name);
    let current = status.filter(|_| model.error.is_none());
    let (class, headline) = current.map_or(("error", "Unreachable"), headline);
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if is_live { meta http-equiv="refresh" content=(REFRESH_SECS); }
                link rel="icon" href="data:,";
                title { (headline) " · Curve " (name) }
                style { (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body {
                header {
                    h1 { "Curve " span { (name) } }
                    span.muted { @if let Some(status) = status { "version " (status.version) } }
                    span.muted { (jiff::Timestamp::now().strftime("%H:%M:%S UTC")) }
                    @if is_live { a href="paused" { "Pause" } } @else { a href="./" { "Resume" } }
                }
                section.health.(class) {
                    h2 { (headline) }
                    (current.map_or_else(|| unreachable(model), |status| health(model, status)))
                }
                @if let Some(status) = status {
                    main.stale[current.is_none()] {
                        (progress("Rebuild", &model.rebuild))
                        (progress("Drain and balancing", &model.moves))
                        (charts(model))
                        (tables::pools(status))
                        (tables::servers(status))
                        @if !model.namespaces.is_empty() { (tables::claims(model, is_live)) }
                        (tables::volumes(model, is_live))
                    }
                }
            }
        }
    }
}

/// The CSS class and the title of the health section.
fn headline(status: &ClusterStatus) -> (&'static str, &'static str) {
    match status.health() {
        Health::Ok => ("ok", "Healthy"),
        Health::Unknown => ("warn", "Waiting for reports"),
        Health::Warn if status.copysets_degraded + status.copysets_lagging > 0 => {
            ("warn", "Degraded")
        }
        Health::Warn => ("warn", "Needs attention"),
        Health::Error if status.copysets_unavailable > 0 => ("error", "Data unavailable"),
        Health::Error => ("error", "Needs attention now"),
    }
}

fn health(model: &Model, status: &ClusterStatus) -> Html {
    let advice = advise(status);
    let copysets = status.copysets_whole + status.copysets_degraded + status.copysets_unavailable;
    let disks_up = status.devices.iter().filter(|device| device.up).count();
    let mds_up = status.mds.iter().filter(|mds| mds.up).count();
    html! {
        dl {
            div { dt { "Healthy copysets" } dd { (status.copysets_whole) " / " (copysets) } }
            div { dt { "Disks up" } dd { (disks_up) " / " (status.devices.len()) } }
            div { dt { "MDS up" } dd { (mds_up) " / " (status.mds.len()) } }
            div { dt { "Attached volumes" } dd { (status.attached_volumes) } }
            div { dt { "Mounts" } dd { (status.mounts) } }
        }
        ul { @for message in &status.messages { li { (message) } } }
        @if !advice.is_empty() {
            h3 { "What to do" }
            ol {
                @for step in advice {
                    li {
                        (step.text) " "
                        @if let Some(command) = step.command { code { (model.command) " " (command) } }
                    }
                }
            }
        }
    }
}

fn unreachable(model: &Model) -> Html {
    html! {
        ul {
            li { (model.error.as_deref().unwrap_or_default()) }
            @if let Some((at, _)) = &model.status {
                li { "The figures below are " (at.elapsed().as_secs()) " s old." }
            }
        }
        h3 { "What to do" }
        ol {
            li { "Check your connection to the cluster." }
            li { "Check that a majority of the MDS run. Attached volumes keep working without them." }
        }
    }
}

fn progress(title: &str, Progress { left, peak }: &Progress) -> Html {
    html! {
        @if left.replicas > 0 {
            section {
                h2 { (title) " " span.muted { (backlog_text(*left)) } }
                progress aria-label=(title) max=(peak.max(&1)) value=(peak - left.bytes) {}
            }
        }
    }
}

fn charts(model: &Model) -> Html {
    let rate = |bytes| format!("{}/s", ByteSize(bytes));
    let latency = |micros| if micros == 0 { "–".to_owned() } else { latency_text(micros) };
    html! {
        div.charts {
            (chart(model, "Throughput", |it| [it.read_bytes, it.written_bytes], rate))
            (chart(model, "IOPS", |it| [it.reads, it.writes], count_text))
            (chart(model, "Highest p99 latency", |it| [it.read_us_p99, it.write_us_p99], latency))
        }
    }
}
