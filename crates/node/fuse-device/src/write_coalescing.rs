//! Merges small consecutive writes into one request to home.
//!
//! Only asynchronous writes (write-behind) are merged. Each must start where the previous one ended, and come
//! from the same caller through the same open file.
//!
//! A write is held back briefly instead of being sent ([`Writer::hold_frame`]), and writes that follow within
//! `COALESCE_INTERVAL` are appended to it. No other frame can overtake the held write.

use std::time::{Duration, Instant};

use afield_abi::fuse::{Opcode, RequestHeader, WriteRequest, write_flag};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::WireError;
use afield_sync::{Mutex, rank};
use zerocopy::FromBytes;

/// Size of the headers that precede the data in a write request.
pub const WRITE_HEAD_BYTES: usize = size_of::<RequestHeader>() + size_of::<WriteRequest>();

/// Maximum interval between writes that are coalesced.
const COALESCE_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum size of a write that is eligible for coalescing.
const SMALL_BYTES_MAX: usize = 8 << 10;

/// Maximum size of a coalesced write.
const COALESCED_BYTES_MAX: usize = 64 << 10;

/// Merges small consecutive writes to a file into a single FUSE request to home.
#[derive(Debug, Default)]
pub struct WriteCoalescer {
    last: Mutex<Option<Last>, rank::WriteCoalescer>,
}

#[derive(Debug)]
struct Last {
    head: Head,
    when: Instant,
}

/// The headers that precede the data in a FUSE write request.
#[derive(Debug, Clone, Copy)]
struct Head {
    header: RequestHeader,
    record: WriteRequest,
}

impl Head {
    /// Parses the headers of the FUSE write request `bytes`. Returns `None` unless it is a small asynchronous
    /// write, which may be merged with adjacent writes.
    fn of(bytes: &[u8]) -> Option<Self> {
        let (header, body) = RequestHeader::read_from_prefix(bytes).ok()?;
        let (record, data) = WriteRequest::read_from_prefix(body).ok()?;
        let is_small = record.size as usize == data.len() && (1..=SMALL_BYTES_MAX).contains(&data.len());
        let is_plain = record.write_flags & !write_flag::KILL_SUIDGID == write_flag::BEHIND;
        (header.opcode == Opcode::Write as u32 && is_small && is_plain).then_some(Self { header, record })
    }

    fn end(&self) -> u64 {
        self.record.offset.saturating_add(self.record.size.into())
    }

    /// Returns true if the FUSE write `next` continues this one, so that the two can be merged.
    fn is_followed_by(&self, next: &Self) -> bool {
        let caller = |head: &Self| {
            (
                head.header.inode,
                head.header.uid,
                head.header.gid,
                head.header.pid,
                head.header.padding,
            )
        };
        let how = |head: &Self| {
            let WriteRequest {
                handle,
                flags,
                write_flags,
                lock_owner,
                ..
            } = head.record;
            (handle, flags, write_flags, lock_owner)
        };
        caller(self) == caller(next) && how(self) == how(next) && self.end() == next.record.offset
    }
}

impl WriteCoalescer {
    /// Returns whether `request` is a small asynchronous write.
    pub fn accepts(request: &[u8]) -> bool {
        Head::of(request).is_some()
    }

    /// [Holds](Writer::hold_frame) the [accepted](Self::accepts) request `bytes`. Returns true if it was merged
    /// into the previous one.
    ///
    /// # Errors
    ///
    /// Fails if sending to home fails.
    pub fn send(&self, writer: &Writer, bytes: &[u8], now: Instant) -> Result<bool, LinkError> {
        let head = Head::of(bytes).ok_or(WireError::Malformed("write"))?;
        let mut last = self.last.lock();
        let goes_on = last.as_ref().is_some_and(|last| {
            last.head.is_followed_by(&head) && now.saturating_duration_since(last.when) < COALESCE_INTERVAL
        });
        *last = Some(Last { head, when: now });
        if goes_on && writer.extend_held(|frame| extend(frame, &head, bytes)) {
            return Ok(true);
        }
        let frame = Frame {
            kind: Kind::File,
            id: head.header.unique | FILE_ID,
            payload: bytes.to_vec(),
        };
        writer.hold_frame(frame).map(|()| false)
    }
}

/// Appends the data of the FUSE write request `bytes` to the unsent `frame`, if that frame holds the directly
/// preceding write and has space. Returns true if the two writes were merged.
fn extend(frame: &mut Frame, next: &Head, bytes: &[u8]) -> bool {
    let length = frame.payload.len() + next.record.size as usize;
    let Ok((header, body)) = RequestHeader::mut_from_prefix(&mut frame.payload) else {
        return false;
    };
    let is_write = header.opcode == next.header.opcode;
    let Ok((record, _)) = WriteRequest::mut_from_prefix(body) else {
        return false;
    };
    let before = Head {
        header: *header,
        record: *record,
    };
    if !is_write || !before.is_followed_by(next) || length > WRITE_HEAD_BYTES + COALESCED_BYTES_MAX {
        return false;
    }
    header.length = length as u32;
    record.size += next.record.size;
    frame.payload.extend_from_slice(&bytes[WRITE_HEAD_BYTES..]);
    true
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use afield_link::stream::{Reader, Socket, split};
    use zerocopy::IntoBytes;

    use super::*;

    struct Fixture {
        joined: WriteCoalescer,
        writer: Writer,
        home: Reader,
        _back: Writer,
        now: Instant,
        unique: u64,
    }

    impl Fixture {
        fn new() -> Self {
            let (inode, home) = UnixStream::pair().unwrap();
            let (_, writer) = split(Socket::Unix(inode)).unwrap();
            let (home, back) = split(Socket::Unix(home)).unwrap();
            writer.start_holding().unwrap();
            Self {
                joined: WriteCoalescer::default(),
                writer,
                home,
                _back: back,
                now: Instant::now(),
                unique: 0,
            }
        }

        fn write_as(&mut self, handle: u64, offset: u64, data: &[u8], flags: u32) {
            self.unique += 1;
            let header = RequestHeader {
                length: (WRITE_HEAD_BYTES + data.len()) as u32,
                opcode: Opcode::Write as u32,
                unique: self.unique,
                inode: 7,
                ..RequestHeader::default()
            };
            let record = WriteRequest {
                handle,
                offset,
                size: data.len() as u32,
                write_flags: flags,
                ..WriteRequest::default()
            };
            let bytes = [header.as_bytes(), record.as_bytes(), data].concat();
            match WriteCoalescer::accepts(&bytes) {
                true => drop(self.joined.send(&self.writer, &bytes, self.now).unwrap()),
                false => self.other(&bytes),
            }
            self.writer.schedule_held();
        }

        fn write(&mut self, handle: u64, offset: u64, data: &[u8]) {
            self.write_as(handle, offset, data, write_flag::BEHIND);
        }

        fn other(&self, bytes: &[u8]) {
            self.writer
                .write_frame(Kind::File, self.unique, &[bytes])
                .unwrap();
        }

        /// Returns the file handle, offset and data of the next FUSE write that the test's mock home
        /// receives.
        fn next(&mut self) -> (u64, u64, Vec<u8>) {
            let frame = self.home.read_frame().unwrap();
            let (header, body) = RequestHeader::read_from_prefix(&frame.payload).unwrap();
            let (record, data) = WriteRequest::read_from_prefix(body).unwrap();
            assert_eq!(header.length as usize, frame.payload.len());
            assert_eq!(record.size as usize, data.len());
            (record.handle, record.offset, data.to_vec())
        }

        /// Returns the data of each write that the mock home receives. Stops at the frame whose payload is
        /// `last`.
        fn until(&mut self, last: &[u8]) -> Vec<Vec<u8>> {
            let mut all = Vec::new();
            loop {
                let frame = self.home.read_frame().unwrap();
                if frame.payload == last {
                    return all;
                }
                all.push(frame.payload[WRITE_HEAD_BYTES..].to_vec());
            }
        }
    }

    #[test]
    fn adjacent_write_extends_the_previous_one() {
        let request = |offset: u64, data: &[u8]| {
            let header = RequestHeader {
                length: (WRITE_HEAD_BYTES + data.len()) as u32,
                opcode: Opcode::Write as u32,
                inode: 7,
                ..RequestHeader::default()
            };
            let record = WriteRequest {
                offset,
                size: data.len() as u32,
                write_flags: write_flag::BEHIND | write_flag::KILL_SUIDGID,
                ..WriteRequest::default()
            };
            [header.as_bytes(), record.as_bytes(), data].concat()
        };
        let extend = |frame: &mut Frame, next: &[u8]| extend(frame, &Head::of(next).unwrap(), next);
        let mut frame = Frame {
            kind: Kind::File,
            id: 1,
            payload: request(3, b"abc"),
        };
        assert!(!extend(&mut frame, &request(5, b"x")));
        assert!(extend(&mut frame, &request(6, b"de")));
        assert!(extend(&mut frame, &request(8, b"f")));
        assert_eq!(frame.payload, request(3, b"abcdef"));
        frame.payload = request(0, &[7; COALESCED_BYTES_MAX]);
        assert!(!extend(&mut frame, &request(COALESCED_BYTES_MAX as u64, b"x")));
        assert!(Head::of(&request(0, &[7; SMALL_BYTES_MAX])).is_some());
        assert!(Head::of(&request(0, &[7; SMALL_BYTES_MAX + 1])).is_none());
        assert!(Head::of(&request(0, b"")).is_none());
    }

    #[test]
    fn rapid_writes_are_coalesced() {
        let mut fixture = Fixture::new();
        for (offset, data) in [(0, "ab"), (2, "c"), (3, "def"), (6, "g")] {
            // The kernel sets `KILL_SUIDGID` for guests, which have no capabilities outside their sandbox.
            let flags = write_flag::BEHIND | write_flag::KILL_SUIDGID;
            fixture.write_as(1, offset, data.as_bytes(), flags);
        }
        fixture.other(b"other");
        let all = fixture.until(b"other").concat();
        assert_eq!(all, b"abcdefg");
        // The number of frames depends on timing.
        assert_eq!(fixture.joined.last.lock().as_ref().unwrap().head.end(), 7);
    }

    #[test]
    fn held_write_is_flushed_automatically() {
        let mut fixture = Fixture::new();
        fixture.write(1, 0, b"ab");
        assert_eq!(fixture.next(), (1, 0, b"ab".to_vec()));
        // The thread that sends held frames is idle by now, or soon will be.
        for pause in [0, 30] {
            std::thread::sleep(Duration::from_millis(pause));
            fixture.write(1, 8, b"x");
            assert_eq!(fixture.next(), (1, 8, b"x".to_vec()));
        }
    }

    #[test]
    fn unrelated_writes_are_not_coalesced() {
        let mut fixture = Fixture::new();
        fixture.write(1, 0, b"ab");
        fixture.now += COALESCE_INTERVAL;
        fixture.write(1, 2, b"c");
        // Not coalesced: a different file, a different offset, a synchronous write and a late write.
        fixture.write(2, 3, b"d");
        fixture.write(2, 9, b"e");
        fixture.write_as(2, 10, b"f", 0);
        fixture.write(2, 11, b"g");
        fixture.write_as(2, 12, b"h", write_flag::BEHIND | write_flag::KILL_SUIDGID);
        fixture.now += COALESCE_INTERVAL;
        fixture.write_as(2, 13, b"i", write_flag::BEHIND | write_flag::KILL_SUIDGID);
        let seen: Vec<_> = (0..8).map(|_| fixture.next()).collect();
        let data: Vec<&[u8]> = seen.iter().map(|(_, _, data)| &data[..]).collect();
        assert_eq!(data, [&b"ab"[..], b"c", b"d", b"e", b"f", b"g", b"h", b"i"]);
        assert_eq!(seen[7].1, 13);
    }

    #[test]
    fn no_write_becomes_too_long() {
        let mut fixture = Fixture::new();
        let data = vec![7; SMALL_BYTES_MAX];
        for at in 0..20 {
            fixture.write(1, (at * SMALL_BYTES_MAX) as u64, &data);
        }
        fixture.other(b"other");
        let all = fixture.until(b"other");
        assert!(all.iter().all(|data| data.len() <= COALESCED_BYTES_MAX));
        assert_eq!(all.concat().len(), 20 * SMALL_BYTES_MAX);
    }
}
