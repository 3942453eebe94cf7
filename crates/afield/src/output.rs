//! Writes to standard output, and formats tables and times.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use afield_proto::text::json_document;
use afield_text::printable;
use serde_json::Value;

use crate::failure::{Failure, about};

/// Writes to standard output, ignoring a broken pipe.
pub fn output(text: &(impl AsRef<[u8]> + ?Sized)) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_ref()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(about("standard output")(error)),
        _ => Ok(()),
    }
}

pub fn json_array(objects: impl IntoIterator<Item = Value>) -> String {
    json_document(Value::from_iter(objects))
}

/// Prints `items` as a JSON array of their objects, or else as the text that `table` makes of them.
pub fn list<T>(
    items: &[T],
    as_json: bool,
    object: impl Fn(&T) -> Value,
    table: impl FnOnce(&[T]) -> String,
) -> Result<(), Failure> {
    output(&match as_json {
        true => json_array(items.iter().map(object)),
        false => table(items),
    })
}

/// Replaces the current line of standard error with `text`, if that is a terminal.
pub fn show_progress(text: &str) {
    if io::stderr().is_terminal() {
        // The command's result does not depend on it.
        let _ = write!(io::stderr(), "\r\x1b[K{}", printable(text));
    }
}

/// Prints `question` to standard error, and returns the line that the user types.
pub fn prompt(question: &str) -> Result<String, Failure> {
    let mut answer = String::new();
    write!(io::stderr(), "{question} ")
        .and_then(|()| io::stdin().read_line(&mut answer))
        .map_err(about("terminal"))?;
    Ok(answer)
}

/// Returns whether the user agrees, or `None` without a terminal.
pub fn confirm(question: &str) -> Result<Option<bool>, Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(None);
    }
    Ok(Some(matches!(
        prompt(&format!("{question} (yes/no)"))?.trim(),
        "yes" | "y"
    )))
}

/// Lays out a table. The first `text_columns` and the last column are aligned left, the others right.
pub fn align<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    text_columns: usize,
) -> String {
    let rows = Vec::from_iter([heading.map(str::to_owned)].into_iter().chain(rows));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths = Vec::from_iter((0..N - 1).filter_map(width));

    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (column, (field, width)) in row.iter().zip(&widths).enumerate() {
            line += &match column < text_columns {
                true => format!("{field:<width$} "),
                false => format!("{field:>width$} "),
            };
        }
        line += &row[N - 1];
        text += printable(&line).trim_end();
        text.push('\n');
    }
    text
}

/// Lays out a table whose columns are all aligned left.
pub fn table<const N: usize>(heading: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    align(heading, rows, N)
}

/// Returns the time elapsed since a Unix timestamp in milliseconds.
pub fn since(started_ms: u64) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_millis(started_ms))
}

/// Formats a duration as `[[days-]hours:]minutes:seconds`, like ps(1).
pub fn clock(span: Duration) -> String {
    let seconds = span.as_secs();
    let (days, hours, minutes, seconds) = (
        seconds / 86400,
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
    );
    match (days, hours) {
        (0, 0) => format!("{minutes:02}:{seconds:02}"),
        (0, _) => format!("{hours:02}:{minutes:02}:{seconds:02}"),
        _ => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_compactly() {
        let text = |seconds| clock(Duration::from_secs(seconds));
        assert_eq!(text(0), "00:00");
        assert_eq!(text(3599), "59:59");
        assert_eq!(text(3600), "01:00:00");
        assert_eq!(text(90061), "1-01:01:01");
    }
}
