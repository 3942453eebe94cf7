//! Messages between programs and the hub, on a `SOCK_SEQPACKET` socket.
//!
//! A message is a line of words, and a body of any bytes behind its newline:
//!
//! ```text
//! send orders wait=2.5 id=7
//! Three of the blue ones, please.
//! ```
//!
//! The first word says what it is. Others are flags, values (`key=value`), or the name of what it is about. In names and values `%` and two hexadecimal digits stand for a
//! byte that would be mistaken: a blank, a control character, `%` or, in a name, `=`. What has `id=` is answered with the same.
//!
//! A message that is longer than a packet may be says `length=`, the bytes of its body; the body goes on in the packets that follow, which have no line.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

use thiserror::Error;

use crate::mailboxes::MESSAGE_BYTES_MAX;

/// Most bytes in a packet. Sockets of all usual settings take it.
pub const PACKET_BYTES_MAX: usize = 128 << 10;

/// Most bytes in a line, with its newline.
pub const LINE_BYTES_MAX: usize = 4096;

/// Most bytes of a name as it is meant.
pub const NAME_BYTES_MAX: usize = 200;

/// Why a message cannot be understood.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// Its line is no line.
    #[error("a message must begin with a text line of at most {LINE_BYTES_MAX} bytes")]
    Line,
    /// It is too long.
    #[error("a message is limited to {MESSAGE_BYTES_MAX} bytes")]
    Length,
    /// What follows does not belong to it.
    #[error("a packet exceeds its message's declared length")]
    Excess,
    /// A word is missing.
    #[error("`{0}` needs a name")]
    Name(String),
    /// A name that cannot be one.
    #[error("a name must be 1 to {NAME_BYTES_MAX} bytes of text")]
    BadName,
    /// A value is not what it has to be.
    #[error("`{0}` must be a number")]
    Number(&'static str),
}

/// A message's line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line<'a>(&'a str);

impl<'a> Line<'a> {
    /// From its text, without the newline.
    pub fn new(text: &'a str) -> Self {
        Self(text)
    }

    fn words(self) -> impl Iterator<Item = &'a str> {
        self.0.split_ascii_whitespace()
    }

    /// What the message is.
    pub fn verb(self) -> &'a str {
        self.words().next().unwrap_or_default()
    }

    /// What it is about: the second word, if that is no value.
    pub fn name(self) -> Result<Cow<'a, str>, ProtocolError> {
        let word = self.words().nth(1).filter(|word| !word.contains('='));
        let word = word.ok_or_else(|| ProtocolError::Name(self.verb().to_owned()))?;
        let name = unescape(word).ok_or(ProtocolError::BadName)?;
        match name.len() {
            1..=NAME_BYTES_MAX => Ok(name),
            _ => Err(ProtocolError::BadName),
        }
    }

    /// Whether the line has this flag. The second word is never a flag: it is a name or a value.
    pub fn has(self, flag: &str) -> bool {
        self.words().skip(2).any(|word| word == flag)
    }

    /// The value of a key.
    pub fn value(self, key: &str) -> Option<Cow<'a, str>> {
        let of_key = |word: &'a str| word.strip_prefix(key)?.strip_prefix('=');
        unescape(self.words().skip(1).find_map(of_key)?)
    }

    /// The same, as a number.
    pub fn number<T: std::str::FromStr>(self, key: &'static str) -> Result<Option<T>, ProtocolError> {
        let parse = |value: Cow<'_, str>| value.parse().map_err(|_| ProtocolError::Number(key));
        self.value(key).map(parse).transpose()
    }
}

/// Makes a message's line.
#[derive(Debug, Clone)]
pub struct LineWriter(String);

impl LineWriter {
    /// Begins with what it is.
    pub fn new(verb: &str) -> Self {
        let mut line = String::with_capacity(64);
        line.push_str(verb);
        Self(line)
    }

    /// What it is about, or a flag.
    pub fn word(mut self, word: &str) -> Self {
        self.0.push(' ');
        escape(word, true, &mut self.0);
        self
    }

    /// A flag, if it is set.
    pub fn flag(self, flag: &str, is_set: bool) -> Self {
        if is_set { self.word(flag) } else { self }
    }

    /// A value.
    pub fn value(mut self, key: &str, value: impl Display) -> Self {
        let _ = write!(self.0, " {key}=");
        let start = self.0.len();
        let _ = write!(self.0, "{value}");
        if self.0[start..].bytes().any(|byte| is_special(byte, false)) {
            let plain = self.0.split_off(start);
            escape(&plain, false, &mut self.0);
        }
        self
    }

    /// A value, if there is one.
    pub fn maybe(self, key: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.value(key, value),
            None => self,
        }
    }

    /// The line, without a newline.
    pub fn finish(self) -> String {
        self.0
    }
}

fn is_special(byte: u8, in_name: bool) -> bool {
    byte <= b' ' || byte == 0x7f || byte == b'%' || in_name && byte == b'='
}

fn escape(plain: &str, in_name: bool, line: &mut String) {
    for char in plain.chars() {
        match u8::try_from(char) {
            Ok(byte) if byte.is_ascii() && is_special(byte, in_name) => {
                let _ = write!(line, "%{byte:02x}");
            }
            _ => line.push(char),
        }
    }
}

fn unescape(word: &str) -> Option<Cow<'_, str>> {
    if !word.contains('%') {
        return Some(Cow::Borrowed(word));
    }
    let mut bytes = Vec::with_capacity(word.len());
    let mut rest = word.as_bytes();
    while let Some((&byte, behind)) = rest.split_first() {
        rest = behind;
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let digits = std::str::from_utf8(rest.get(..2)?).ok()?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        rest = &rest[2..];
    }
    String::from_utf8(bytes).ok().map(Cow::Owned)
}

/// Cuts a message into packets: the first has the line and the beginning of the body, those that follow are slices of the body.
/// Gives the line as it has to be, with its newline, and how many bytes of the body go with it.
pub fn first_packet(line: &str, body: &[u8]) -> (Vec<u8>, usize) {
    let mut first = Vec::with_capacity(line.len() + 24);
    first.extend_from_slice(line.as_bytes());
    if first.len() + 1 + body.len() > PACKET_BYTES_MAX {
        first.extend_from_slice(format!(" length={}", body.len()).as_bytes());
    }
    first.push(b'\n');
    let with_it = body.len().min(PACKET_BYTES_MAX - first.len());
    (first, with_it)
}

/// Puts packets together to messages.
#[derive(Debug, Default)]
pub struct Assembler {
    /// A message that is not whole: its line, and what has come of its body.
    part: Option<(String, Vec<u8>, usize)>,
}

impl Assembler {
    /// Takes a packet; gives the message that it ends.
    pub fn packet(&mut self, packet: &[u8]) -> Result<Option<(String, Vec<u8>)>, ProtocolError> {
        let (line, mut body, length) = match self.part.take() {
            Some((line, mut body, length)) => {
                body.extend_from_slice(packet);
                (line, body, length)
            }
            None => {
                let end = packet.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n');
                let (line, body) = match end {
                    Some(end) => (&packet[..end], &packet[end + 1..]),
                    // A line alone may do without its newline.
                    None if packet.len() < LINE_BYTES_MAX => (packet, &[][..]),
                    None => return Err(ProtocolError::Line),
                };
                let line = std::str::from_utf8(line).map_err(|_| ProtocolError::Line)?;
                let length = Line::new(line).number("length")?.unwrap_or(body.len());
                if length > MESSAGE_BYTES_MAX {
                    return Err(ProtocolError::Length);
                }
                let mut whole = Vec::with_capacity(length);
                whole.extend_from_slice(body);
                (line.to_owned(), whole, length)
            }
        };
        match body.len().cmp(&length) {
            std::cmp::Ordering::Less => {
                self.part = Some((line, body, length));
                Ok(None)
            }
            std::cmp::Ordering::Equal => {
                body.shrink_to_fit();
                Ok(Some((line, body)))
            }
            std::cmp::Ordering::Greater => Err(ProtocolError::Excess),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_survive() {
        let odd = "a b=c%\n\té\u{7f}";
        let text = LineWriter::new("lock")
            .word(odd)
            .flag("shared", true)
            .flag("not", false)
            .value("wait", 2.5)
            .value("address", odd)
            .maybe("id", None::<u32>)
            .finish();
        assert!(!text.contains('\n'));
        let line = Line::new(&text);
        assert_eq!(line.verb(), "lock");
        assert_eq!(line.name().unwrap(), odd);
        assert!(line.has("shared") && !line.has("not"));
        assert_eq!(line.number("wait"), Ok(Some(2.5)));
        assert_eq!(line.value("address").unwrap(), odd);
        assert_eq!(
            line.number::<u32>("address"),
            Err(ProtocolError::Number("address"))
        );
        assert_eq!(line.number::<u32>("id"), Ok(None));
        for text in ["lock", "", "lock wait=2", "lock %", "lock %zz", "lock %ff"] {
            assert!(Line::new(text).name().is_err(), "{text}");
        }
    }

    #[test]
    fn long_messages_are_cut_and_put_together() {
        let mut assembler = Assembler::default();
        let room = PACKET_BYTES_MAX - "send x\n".len();
        for length in [0, 1, room, room + 1, 3 * PACKET_BYTES_MAX, MESSAGE_BYTES_MAX] {
            let body: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let (mut packet, with_it) = first_packet("send x", &body);
            packet.extend_from_slice(&body[..with_it]);
            let mut whole = assembler.packet(&packet).unwrap();
            assert_eq!(whole.is_some(), length <= room);
            for packet in body[with_it..].chunks(PACKET_BYTES_MAX) {
                assert!(whole.is_none());
                whole = assembler.packet(packet).unwrap();
            }
            let (line, got) = whole.unwrap();
            assert_eq!((Line::new(&line).name().unwrap().as_ref(), got), ("x", body));
        }
        assert_eq!(
            assembler.packet(b"send x length=1048577\n"),
            Err(ProtocolError::Length)
        );
        assert_eq!(
            assembler.packet(b"send x length=1\nab"),
            Err(ProtocolError::Excess)
        );
        assert_eq!(
            assembler.packet(&[b'x'; LINE_BYTES_MAX]),
            Err(ProtocolError::Line)
        );
        assert_eq!(assembler.packet(b"\xff\n"), Err(ProtocolError::Line));
        assert_eq!(
            assembler.packet(b"ping"),
            Ok(Some(("ping".to_owned(), Vec::new())))
        );
    }
}
