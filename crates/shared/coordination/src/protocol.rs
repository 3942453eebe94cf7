//! The wire format that programs use for afield's locks, mailboxes (message queues) and service names, on a
//! `SOCK_SEQPACKET` socket.
//!
//! A message is a header line of words, followed by a newline and an arbitrary binary body:
//!
//! ```text
//! send orders wait=2.5 id=7
//! Three of the blue ones, please.
//! ```
//!
//! The first word is the verb. The others are the name of the target object, flags, or `key=value` pairs.
//! Names and values percent-encode spaces, control characters and `%`; names also encode `=`. Replies echo a
//! request's `id=`.
//!
//! A message that does not fit in one packet gives its body size as `length=`. The body continues in the
//! following packets, which have no header line.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

use thiserror::Error;

use crate::mailboxes::MESSAGE_BYTES_MAX;

/// Maximum packet size, which fits the usual socket buffer settings.
pub const PACKET_BYTES_MAX: usize = 128 << 10;

/// Maximum length of a header line, including its newline.
pub const LINE_BYTES_MAX: usize = 4096;

/// Maximum length of a lock, mailbox or service name, in bytes after unescaping.
pub const NAME_BYTES_MAX: usize = 200;

/// An error in parsing a message.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The header line is too long or is not UTF-8.
    #[error("a message must begin with a text line of at most {LINE_BYTES_MAX} bytes")]
    Line,
    /// The message body is too long.
    #[error("a message is limited to {MESSAGE_BYTES_MAX} bytes")]
    Length,
    /// The packets contain more data than the declared length.
    #[error("a packet exceeds its message's declared length")]
    Excess,
    /// The request lacks the name of its target, such as a lock or mailbox (message queue). The field holds
    /// the request's verb.
    #[error("`{0}` needs a name")]
    Name(String),
    /// A request's lock, mailbox or service name is empty, too long or wrongly escaped.
    #[error("a name must be 1 to {NAME_BYTES_MAX} bytes of text")]
    BadName,
    /// A `key=value` pair in a message header has an invalid number. The field holds the key.
    #[error("`{0}` must be a number")]
    Number(&'static str),
}

/// A view of a message's header line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line<'a>(&'a str);

impl<'a> Line<'a> {
    /// Wraps the text of a header line, without its newline.
    pub fn new(text: &'a str) -> Self {
        Self(text)
    }

    fn words(self) -> impl Iterator<Item = &'a str> {
        self.0.split_ascii_whitespace()
    }

    /// Returns the first word, which identifies the message type.
    pub fn verb(self) -> &'a str {
        self.words().next().unwrap_or_default()
    }

    /// Returns the name of the lock, mailbox (message queue) or service that a request refers to. The name is
    /// the header line's second word, which must not be a `key=value` pair.
    pub fn name(self) -> Result<Cow<'a, str>, ProtocolError> {
        let word = self.words().nth(1).filter(|word| !word.contains('='));
        let word = word.ok_or_else(|| ProtocolError::Name(self.verb().to_owned()))?;
        let name = unescape(word).ok_or(ProtocolError::BadName)?;
        match name.len() {
            1..=NAME_BYTES_MAX => Ok(name),
            _ => Err(ProtocolError::BadName),
        }
    }

    /// Returns whether the header line contains the word `flag`. The first two words are skipped, since they
    /// are the verb and a name or value.
    pub fn has(self, flag: &str) -> bool {
        self.words().skip(2).any(|word| word == flag)
    }

    /// Returns the unescaped value of `key`.
    pub fn value(self, key: &str) -> Option<Cow<'a, str>> {
        let of_key = |word: &'a str| word.strip_prefix(key)?.strip_prefix('=');
        unescape(self.words().skip(1).find_map(of_key)?)
    }

    /// Parses the value of `key` as a number.
    pub fn number<T: std::str::FromStr>(self, key: &'static str) -> Result<Option<T>, ProtocolError> {
        let parse = |value: Cow<'_, str>| value.parse().map_err(|_| ProtocolError::Number(key));
        self.value(key).map(parse).transpose()
    }
}

/// A builder for a message's header line.
#[derive(Debug, Clone)]
pub struct LineWriter(String);

impl LineWriter {
    /// Starts a header line with `verb`.
    pub fn new(verb: &str) -> Self {
        let mut line = String::with_capacity(64);
        line.push_str(verb);
        Self(line)
    }

    /// Appends an escaped name or flag.
    pub fn word(mut self, word: &str) -> Self {
        self.0.push(' ');
        escape(word, true, &mut self.0);
        self
    }

    /// Appends `flag` if `is_set` is true.
    pub fn flag(self, flag: &str, is_set: bool) -> Self {
        if is_set { self.word(flag) } else { self }
    }

    /// Appends `key=value`, escaping the value.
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

    /// Appends `key=value` if `value` is `Some`.
    pub fn maybe(self, key: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.value(key, value),
            None => self,
        }
    }

    /// Returns the finished line, without a newline.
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

/// Builds the header line for a message's first packet, including the newline. Also returns how many bytes of
/// `body` fit in that packet.
///
/// If the body does not fit, the header gets a `length=` field. The remainder is sent in packets without a
/// header.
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

/// Reassembles packets into messages.
#[derive(Debug, Default)]
pub struct Assembler {
    /// The incomplete message: its header line, the body received so far, and the full body length.
    part: Option<(String, Vec<u8>, usize)>,
}

impl Assembler {
    /// Consumes a packet and returns the message that it completes, if any.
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
                    // A header line without a body may omit its newline.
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
    fn words_round_trip() {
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
    fn long_messages_are_split_and_reassembled() {
        let mut assembler = Assembler::default();
        let capacity = PACKET_BYTES_MAX - "send x\n".len();
        for length in [
            0,
            1,
            capacity,
            capacity + 1,
            3 * PACKET_BYTES_MAX,
            MESSAGE_BYTES_MAX,
        ] {
            let body: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let (mut packet, with_it) = first_packet("send x", &body);
            packet.extend_from_slice(&body[..with_it]);
            let mut whole = assembler.packet(&packet).unwrap();
            assert_eq!(whole.is_some(), length <= capacity);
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
