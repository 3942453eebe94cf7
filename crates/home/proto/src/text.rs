//! Formats error messages and quantities for users.

use std::fmt::Display;
use std::time::Duration;

use afield_text::printable;

/// Strips Rust's ` (os error N)` suffixes from an error message.
pub fn strip_os_error_codes(text: &str) -> String {
    let mut rest = text;
    let mut plain = String::with_capacity(text.len());
    while let Some(at) = rest.find(" (os error ") {
        plain.push_str(&rest[..at]);
        rest = rest[at..].split_once(')').map_or("", |(_, after)| after);
    }
    plain.push_str(rest);
    plain
}

/// Formats a JSON `value` for a command's output, with indentation.
pub fn json_document(value: impl Display) -> String {
    json_line(format_args!("{value:#}"))
}

/// Formats a JSON `value` for a command's output, and ends the line. JSON itself escapes only the characters below U+0020, so this
/// escapes the others that are not [printable]. The value stays the same.
pub fn json_line(value: impl Display) -> String {
    let mut text = String::new();
    for letter in value.to_string().chars() {
        match letter > '~' && printable(letter.encode_utf8(&mut [0; 4])) == "?" {
            true => text += &format!("\\u{:04x}", u32::from(letter)),
            false => text.push(letter),
        }
    }
    text + "\n"
}

/// Formats a duration in microseconds, milliseconds or seconds.
pub fn span(span: Duration) -> String {
    let us = span.as_secs_f64() * 1e6;
    match us {
        ..1e3 => format!("{us:.0} µs"),
        ..1e6 => format!("{:.1} ms", us / 1e3),
        _ => format!("{:.1} s", us / 1e6),
    }
}

/// Formats a number of bytes with a binary unit.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit = "B";
    for larger in UNITS {
        if value < 1024.0 {
            break;
        }
        value /= 1024.0;
        unit = larger;
    }
    match unit {
        "B" => format!("{count} B"),
        _ => format!("{value:.1} {unit}"),
    }
}

/// Explains the status of a job whose first process has ignored the loss of others with `node`.
pub fn lost_workers(node: &str) -> String {
    format!(
        "the job has lost a process with {node}, so its results may be incomplete; run it again, or use \
         `--allow-lost-workers` if it repeats lost work by itself"
    )
}
