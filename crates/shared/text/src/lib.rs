//! Text utilities: decodes hand-edited files, parses sizes such as `8G`, and formats text for display.
//!
//! This crate never opens a file.

pub mod file;
pub mod size;

use std::fmt::Display;

/// Makes text safe to display by replacing dangerous characters with `?`. These are control characters,
/// Unicode line separators and bidirectional formatting characters.
pub fn printable(text: &str) -> String {
    let is_layout = |letter| matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|letter: char| letter.is_control() || is_layout(letter), "?")
}

/// Formats an I/O error without the `(os error N)` suffix.
pub fn error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    match text.rfind(" (os error") {
        Some(end) => text[..end].to_owned(),
        None => text,
    }
}

/// Formats a count with the words that agree with it: `1 program`, `2 programs`.
pub fn counted<N: Display + PartialEq + From<u8>>(count: N, one: &str, several: &str) -> String {
    format!("{count} {}", if count == N::from(1) { one } else { several })
}

/// Formats each byte as two lower-case hexadecimal digits.
pub fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats a path for a message. One that is not UTF-8 is quoted, so that it differs from all others and can be typed.
pub fn shown_path(path: &std::path::Path) -> String {
    printable(&path.to_str().map_or_else(|| shell_word(path), str::to_owned))
}

/// Quotes `path` for a POSIX shell, if necessary.
pub fn shell_word(path: &std::path::Path) -> String {
    let Some(text) = path.to_str() else {
        let escaped = path.as_os_str().as_encoded_bytes().iter().map(|byte| match byte {
            b' '..=b'~' if !b"'\\!".contains(byte) => char::from(*byte).to_string(),
            _ => format!("\\{byte:03o}"),
        });
        return format!("$'{}'", String::from_iter(escaped));
    };

    match text
        .chars()
        .all(|letter| letter.is_alphanumeric() || "/._-".contains(letter))
    {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
