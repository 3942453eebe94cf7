//! Lets programs bypass the notify door when they receive and send on [relayed](crate::fs::handles::relays) connections: their calls are
//! patched ([`detour`]) to carry a mark, and the filter lets marked calls pass.
//!
//! A program is patched while none of its threads runs: its only one waits here, or all are stopped. The added code stands behind the code of
//! the same file, in the rest of its last page.
//!
//! Being asked at the notify door takes longer than what is asked about, so this pays for programs that exchange many small messages. The C
//! library makes such a call by `mov $number, %eax; syscall; cmp $-4096, %rax`. The first and the last instruction become jumps: to code that
//! marks an argument which does not count without an address, and to code that removes the mark. The filter lets marked calls pass. If the
//! kernel answers `ENOTSOCK`, because the descriptor is home's or is none, the call is made again without the mark. The `syscall` instruction
//! stays where it is, so threads that wait in it, restart it after a signal, or are cancelled there are where the program's unwinding tables
//! say. A signal that arrives on the detour first moves its thread back into the program's own code. Children inherit the change; the next
//! program that is executed does not.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use afield_abi::arch::native::detour::{CALL_BYTES, DETOUR_BYTES, SITE_BYTES, detour, is_site, site_of};
use afield_abi::elf;

use crate::Doors;
use crate::sys::memory;

/// Most bytes of a file's beginning that are looked at: its first page.
const HEAD_BYTES: usize = PAGE_BYTES as usize;
const PAGE_BYTES: u64 = 4096;

/// Where a program makes calls of a number that are led past the door if they have no flags but these.
#[derive(Debug, Clone, Copy)]
pub(super) struct Site {
    number: u32,
    flags: u32,
    start: u64,
}

impl Site {
    /// The place of a call that returns there.
    pub(super) fn before(returns_to: u64, (number, flags): (u32, u32)) -> Option<Self> {
        let start = returns_to.checked_sub(CALL_BYTES as u64)?;
        // It is changed whole or not at all if it is in one page.
        let is_in_one_page = start / PAGE_BYTES == (start + SITE_BYTES as u64 - 1) / PAGE_BYTES;
        is_in_one_page.then_some(Self { number, flags, start })
    }

    /// Whether the program of a thread makes the call as the C library does, and is not led yet.
    fn is_there(&self, tid: i32) -> bool {
        let mut instructions = [0; SITE_BYTES];
        memory::read(tid, self.start, &mut instructions).is_ok() && is_site(&instructions, self.number)
    }

    /// Leads all past the door who make it, in the program of a thread. Nobody runs that meanwhile.
    fn lead_past(&self, tid: i32) -> Option<()> {
        if !self.is_there(tid) {
            return None;
        }
        let maps = fs::read_to_string(format!("/proc/{tid}/maps")).ok()?;
        let place = free_place(tid, &maps, self.start)?;
        let detour = detour(self.number, self.flags, self.start, place)?;
        let program = File::options()
            .write(true)
            .open(format!("/proc/{tid}/mem"))
            .ok()?;
        program.write_all_at(&detour.code, place).ok()?;
        program.write_all_at(&detour.site, self.start).ok()
    }
}

/// Leads the program of a thread that waits at this door past it: now if it is the only one, else when all of them are still.
pub(super) fn lead_past(doors: &Doors, (tid, pid): (i32, u32), site: Site) {
    if !site.is_there(tid) {
        return;
    }
    doors.mount.files.handles.relays.set_led();
    let threads = fs::read_dir(format!("/proc/{tid}/task"));
    if threads.is_ok_and(|threads| threads.count() == 1) {
        site.lead_past(tid);
        return;
    }
    let lead = move |doors: &Arc<Doors>| {
        // The thread may have ended, and the first one before the others.
        let leader = doors.mount.guests.leader_of(pid);
        let mut threads = [Some(tid), leader].into_iter().flatten();
        threads.find_map(|tid| site.lead_past(tid));
    };
    doors.promotions.while_still(doors, pid, lead);
}

/// A part of a file in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mapping<'a> {
    start: u64,
    end: u64,
    is_own_code: bool,
    offset: u64,
    /// Device and inode.
    file: (&'a str, &'a str),
}

fn read_mapping(line: &str) -> Option<Mapping<'_>> {
    let mut words = line.split_whitespace();
    let (start, end) = words.next()?.split_once('-')?;
    let number = |text| u64::from_str_radix(text, 16).ok();
    let access = words.next()?;
    Some(Mapping {
        start: number(start)?,
        end: number(end)?,
        is_own_code: access == "r-xp",
        offset: number(words.next()?)?,
        file: (words.next()?, words.next()?),
    })
}

/// Where there is room behind the code that a site is in.
fn free_place(tid: i32, maps: &str, site: u64) -> Option<u64> {
    let mappings: Vec<_> = maps.lines().filter_map(read_mapping).collect();
    let code = mappings
        .iter()
        .find(|mapping| (mapping.start..mapping.end).contains(&site) && mapping.is_own_code)?;
    let first = mappings
        .iter()
        .rfind(|mapping| mapping.file == code.file && mapping.offset == 0 && mapping.start <= code.start)?;
    let mut head = vec![0; HEAD_BYTES];
    memory::read(tid, first.start, &mut head).ok()?;
    let end = code.start + end_of_code(&head, site - code.start + code.offset)?.checked_sub(code.offset)?;
    let mut place = end.next_multiple_of(DETOUR_BYTES as u64);
    while place + DETOUR_BYTES as u64 <= code.end {
        let mut there = [0; DETOUR_BYTES];
        memory::read(tid, place, &mut there).ok()?;
        if site_of(&there, place).is_none() {
            return Some(place);
        }
        place += DETOUR_BYTES as u64;
    }
    None
}

/// Where in a file the code ends that is at `offset`.
fn end_of_code(head: &[u8], offset: u64) -> Option<u64> {
    elf::segments(head)?.find_map(|segment| {
        let start = segment.offset;
        let end = start.checked_add(segment.file_bytes.max(segment.memory_bytes))?;
        let is_code = segment.kind == elf::LOADED && segment.flags & elf::EXECUTED != 0;
        (is_code && (start..end).contains(&offset)).then_some(end)
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::process::Command;
    use std::time::{Duration, Instant};

    use afield_abi::arch::native::detour::MARK;
    use afield_abi::syscalls::nr;

    use super::*;
    use crate::sockets::STARTING;

    const ECHO: &str = "import socket, sys, threading, time\ns = socket.socket(fileno=0)\n\
        if len(sys.argv) > 1: threading.Thread(target=time.sleep, args=[1000], daemon=True).start()\n\
        while data := s.recv(100): s.send(data)";

    /// The last argument of the `recvfrom` in which a thread comes to wait, and where that returns to.
    fn waits(tid: i32) -> (u64, u64) {
        let on_its_input = format!("{} 0x0 ", nr::RECVFROM);
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            // One read gives both: the thread also wakes without data, when its peer takes the echo.
            let call = fs::read_to_string(format!("/proc/{tid}/syscall")).unwrap();
            if call.starts_with(&on_its_input) {
                let hex = |word: &str| u64::from_str_radix(word.trim_start_matches("0x"), 16).unwrap();
                let words: Vec<_> = call.split_whitespace().collect();
                return (hex(words[6]), hex(words[8]));
            }
            assert!(Instant::now() < until, "it never receives: {call}");
            std::thread::yield_now();
        }
    }

    fn goes_on_with_a_mark(arguments: &[&str]) {
        let (mut here, there) = UnixStream::pair().unwrap();
        let mut program = Command::new("python3");
        program
            .args(["-c", ECHO])
            .args(arguments)
            .stdin(OwnedFd::from(there));
        let starting = STARTING.lock();
        let mut child = program.spawn().unwrap();
        drop(starting);
        drop(program);
        let tid = child.id() as i32;
        let (unmarked, returns_to) = waits(tid);
        assert_eq!(unmarked, 0);
        let site = |number| Site::before(returns_to, (number, 0)).unwrap();
        assert_eq!(site(nr::SENDTO).lead_past(tid), None);
        assert_eq!(site(nr::RECVFROM).lead_past(tid), Some(()));
        assert_eq!(site(nr::RECVFROM).lead_past(tid), None);
        for _ in 0..3 {
            here.write_all(b"data").unwrap();
            let mut echo = [0; 4];
            here.read_exact(&mut echo).unwrap();
            assert_eq!(&echo, b"data");
            // It waits where it has waited before.
            assert_eq!(waits(tid), (u64::from(MARK), returns_to));
        }
        drop(here);
        assert!(child.wait().unwrap().success());
    }

    #[test]
    fn a_program_goes_on_with_a_mark() {
        goes_on_with_a_mark(&[]);
    }

    #[test]
    fn so_does_one_with_threads() {
        goes_on_with_a_mark(&["threads"]);
    }
}
