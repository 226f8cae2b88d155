//! Escapes the characters that a terminal would interpret. Names, versions and error messages come
//! from other users and servers, and must not move the cursor or reorder a line.
//!
//! The escapes are those of JSON, so an escaped JSON document has the same value.

use std::io::{self, Write};

/// Keeps line breaks and tabs.
pub fn escape(text: &str) -> String {
    escape_except(text, &['\n', '\t'])
}

/// For text that must stay on its line.
pub fn escape_line(text: &str) -> String {
    escape_except(text, &[])
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        let sets_direction = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match (character.is_control() || sets_direction) && !kept.contains(&character) {
            true => escaped += &format!("\\u{:04x}", u32::from(character)),
            false => escaped.push(character),
        }
    }
    escaped
}

/// Takes one log event per write, and writes it as one escaped line.
pub(crate) struct LogLines<W>(pub W);

impl<W: Write> Write for LogLines<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = escape_line(String::from_utf8_lossy(event).trim_end_matches('\n')) + "\n";
        self.0.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_terminal_interprets_is_escaped() {
        let text = "é\u{1b}[2J\r\u{9b}\u{202e}\t\\\n";
        assert_eq!(escape(text), "é\\u001b[2J\\u000d\\u009b\\u202e\t\\\n");
        let mut log = LogLines(Vec::new());
        log.write_all(b"name=\x1b[31m\nforged\n").expect("a vector takes it");
        assert_eq!(log.0, b"name=\\u001b[31m\\u000aforged\n");
    }
}
