//! Formats error messages for users.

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
