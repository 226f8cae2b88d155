//! Lists in messages and table cells.

/// Joins the first `shown` items and counts the others, as in `a, b, and 7 more`.
pub fn abbreviate(items: &[String], shown: usize) -> String {
    match items.len().saturating_sub(shown) {
        0 => items.join(", "),
        more => format!("{}, and {more} more", items[..shown].join(", ")),
    }
}
