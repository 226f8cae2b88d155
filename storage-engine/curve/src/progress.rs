//! Progress bars on stderr. They are drawn only on a terminal, and erased when dropped.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Keeps the clock running while nothing advances.
const TICK: Duration = Duration::from_millis(500);

/// A bar with a percentage and a message.
pub fn percent(title: &str) -> ProgressBar {
    bar(title, "{prefix} [{bar:24}] {percent:>3}% {elapsed_precise} {wide_msg}")
}

/// A message, for work whose total is unknown.
pub fn counter(title: &str) -> ProgressBar {
    bar(title, "{prefix} {elapsed_precise} {wide_msg}")
}

/// A bar that counts bytes.
pub fn bytes(title: &str) -> ProgressBar {
    bar(
        title,
        "{prefix} [{bar:24}] {percent:>3}% {elapsed_precise} {bytes}/{total_bytes} {wide_msg}",
    )
}

/// Returns a function that sets the position and length of a new bar.
pub fn transfer(title: &str) -> impl Fn(u64, u64) + use<> {
    let bar = bytes(title);
    move |position, length| {
        bar.set_length(length);
        bar.set_position(position);
    }
}

fn bar(title: &str, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the templates are constants");
    let bar = ProgressBar::no_length()
        .with_style(style.progress_chars("=> "))
        .with_prefix(title.to_owned());
    if !bar.is_hidden() {
        bar.tick();
        bar.enable_steady_tick(TICK);
    }
    bar
}
