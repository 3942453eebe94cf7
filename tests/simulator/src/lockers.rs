//! Scripts that treat lock files as cargo and SQLite do, and the check of what their `statfs` returns.
//!
//! Real free space depends on the rest of the machine, so home reports its time in place of that.

use afield_abi::fuse::{FileSystemReply, Opcode, ReplyHeader};
use afield_link::post_op::{self, FileSystemRecord};
use fastrand::Rng;
use libc::{O_CREAT, O_RDONLY, O_RDWR};
use zerocopy::{FromBytes, IntoBytes};

use crate::home::Process;
use crate::oracle::Acknowledged;
use crate::script::Call::{self, *};

const PATHS: [&str; 2] = ["d/a", "d/c"];

/// The result of a guest's `statfs`.
#[derive(Debug)]
pub struct FreeSpace {
    /// The event at which the call has begun, and the time that the node knew then.
    pub begun: usize,
    pub known: usize,
    /// The time at which home has taken the figures.
    pub time: usize,
}

impl FreeSpace {
    /// Describes the violation if the figures are older than a change that the guest may know of.
    pub fn check(&self, acknowledged: &[Acknowledged]) -> Result<(), String> {
        let own = acknowledged
            .iter()
            .filter(|request| request.returned < self.begun);
        let earliest = own
            .filter_map(|request| request.executed)
            .fold(self.known, usize::max);
        match self.time < earliest {
            true => Err(format!(
                "saw the free space of time {} after time {earliest}",
                self.time
            )),
            false => Ok(()),
        }
    }
}

/// Puts the time into all figures in home's `reply`.
pub fn stamp(opcode: Opcode, reply: &mut [u8], now: usize) {
    let Ok((header, _)) = ReplyHeader::read_from_prefix(reply) else {
        return;
    };
    let (reply, after) = reply.split_at_mut(header.length as usize);
    if let (Opcode::FileSystem, 0) = (opcode, header.error) {
        let (_, mut figures) = FileSystemReply::read_from_suffix(reply).expect("figures");
        figures.blocks_free = now as u64;
        figures.write_to_suffix(reply).expect("room");
    }

    let count = post_op::decode(after).expect("valid records").file_systems.len();
    for bytes in after.rchunks_exact_mut(size_of::<FileSystemRecord>()).take(count) {
        let mut record = FileSystemRecord::read_from_bytes(bytes).expect("a record");
        record.figures.blocks_free = now as u64;
        record.write_to(bytes).expect("room");
    }
}

/// Lets the `process` at home take each lock, once all guests have ended.
pub fn check_released(process: &mut Process) -> Result<(), String> {
    for path in PATHS {
        if ![Open(path.into(), O_RDWR), Lock, Close]
            .iter()
            .all(|call| process.execute(call))
        {
            return Err(format!("a lock on {path} has outlasted its file"));
        }
    }
    Ok(())
}

/// Returns a guest's script. It `downgrades` only record locks, since an `flock` is converted with a gap.
pub fn script(random: &mut Rng, downgrades: bool) -> Vec<Call> {
    let episodes = [0, 0, 4, 12][random.usize(..4)];
    let episode = |_| {
        let path = PATHS[random.usize(..2)].to_owned();
        let flags = [O_RDONLY, O_RDWR | O_CREAT][random.usize(..2)];

        let mut calls = vec![Open(path.clone(), flags), FileSystem, Lock];
        calls.extend((0..random.usize(..6)).map(|_| match random.u8(..12) {
            0 | 1 => Write(0, 1, random.u32(1000..)),
            2 => Read(0, 2),
            3 => Message,
            4 => Chmod(Some(path.clone()), 0o600 | random.u32(..0o200)),
            5 => Lock,
            6 => Unlock,
            7 | 8 if downgrades => Share,
            _ => FileSystem,
        }));
        calls.extend(random.bool().then_some(Unlock));
        calls.push(Close);
        calls.extend(random.bool().then_some(Message));
        calls
    };
    (0..episodes).flat_map(episode).collect()
}
