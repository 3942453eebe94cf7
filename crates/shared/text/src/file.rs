//! Decodes hand-edited files, whichever editor saved them.

use std::collections::HashMap;
use std::io::{self, Read};

/// Maximum size of a configuration, key or trust file.
const BYTES_MAX: u64 = 1 << 20;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads all of `source`. Fails without reading further once it exceeds 1 MiB.
pub fn read(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        let why = format!("larger than the limit of {} MiB", BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// Converts a file to text with `\n` line ends and no byte-order mark. A line that is not valid UTF-8 is read
/// as Latin-1. UTF-16 is recognized by its byte-order mark.
pub fn decode(bytes: &[u8]) -> String {
    let converted = from_utf16(bytes);
    lines(converted.as_deref().unwrap_or(bytes))
        .map(decode_line)
        .collect()
}

/// Converts edited text back to the encoding of the file that it came from.
///
/// `original` is the file's old contents, as passed to [`decode`]. Unchanged lines keep their bytes, and new
/// lines get the file's style of line ending. A UTF-16 file becomes UTF-8.
pub fn encode(text: &str, original: &[u8]) -> Vec<u8> {
    let converted = from_utf16(original);
    let original = converted.as_deref().unwrap_or(original);
    let body = original.strip_prefix(BYTE_ORDER_MARK).unwrap_or(original);
    // The last line gains a line end when another is appended.
    let mut terminated = body.to_vec();
    if !body.ends_with(b"\n") {
        terminated.push(b'\n');
    }
    let known: HashMap<String, &[u8]> = lines(&terminated).map(|line| (decode_line(line), line)).collect();
    let has_crlf = lines(body).next().is_some_and(|line| line.ends_with(b"\r\n"));
    let mut bytes = original[..original.len() - body.len()].to_vec();
    for line in text.split_inclusive('\n') {
        match known.get(line) {
            Some(unchanged) => bytes.extend_from_slice(unchanged),
            None if has_crlf => bytes.extend(line.replace('\n', "\r\n").bytes()),
            None => bytes.extend(line.bytes()),
        }
    }
    bytes
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

fn decode_line(line: &[u8]) -> String {
    // Concatenating files puts a byte-order mark at the start of a later line.
    let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
    let text: String = match std::str::from_utf8(line) {
        Ok(text) => text.replace('\u{feff}', ""),
        Err(_) => line.iter().copied().map(char::from).collect(),
    };
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn from_utf16(bytes: &[u8]) -> Option<Vec<u8>> {
    let (mark, units) = bytes.as_chunks::<2>().0.split_first()?;
    let unit = match mark {
        [0xff, 0xfe] => u16::from_le_bytes,
        [0xfe, 0xff] => u16::from_be_bytes,
        _ => return None,
    };
    let units: Vec<u16> = units.iter().copied().map(unit).collect();
    Some(String::from_utf16_lossy(&units).into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: [&[u8]; 5] = [
        b"#\xc3\xbc\na\n",
        b"\xef\xbb\xbf#\xfc\r\na\r\n",
        b"#\xfc\ra\r",
        b"\xff\xfe#\0\xfc\0\n\0a\0\n\0",
        b"\xfe\xff\0#\0\xfc\0\n\0a\0\n",
    ];

    #[test]
    fn encodings_give_the_same_text() {
        for bytes in SAVED {
            assert_eq!(decode(bytes), "#ü\na\n");
        }
        assert_eq!(encode("#ü\nb\n", SAVED[1]), b"\xef\xbb\xbf#\xfc\r\nb\r\n");
    }

    #[test]
    fn edits_of_any_file_are_read_back() {
        afield_fuzz::run(&SAVED.map(<[u8]>::to_vec), |_, bytes| {
            let edited = format!("first\n{}\nlast\n", decode(bytes));
            assert_eq!(decode(&encode(&edited, bytes)), edited);
        });
    }

    #[test]
    fn endless_input_is_refused() {
        assert!(read(io::repeat(0).take(BYTES_MAX)).is_ok());
        assert_eq!(
            read(io::repeat(0)).unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
    }
}
