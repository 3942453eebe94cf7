//! Decides which FUSE requests may be served at the same time.
//!
//! A request that concerns one inode, and for which its guest waits, takes that inode's *lane*. Any other is served alone:
//! a release or a writeback, on which later requests may depend, an interrupt, or a request with a second inode.

use afield_abi::fuse::Opcode;
use afield_file_client::request::Request;
use afield_fuse_device::{HANDLE, RESERVED_BITS};
use afield_linux::Pid;
use afield_meter::LockTime;
use afield_sync::{Mutex, RwLock, rank};

pub const LANES: usize = 16;

macro_rules! lane_times {
    ($($number:literal)*) => { [$(LockTime::new(concat!("file requests in lane ", $number))),*] };
}

static LANE_TIMES: [LockTime; LANES] = lane_times!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16);
static ALONE_TIME: LockTime = LockTime::new("ordered file requests");

#[derive(Debug, Default)]
pub struct Lanes(RwLock<[Mutex<(), rank::Lane>; LANES], rank::AllLanes>);

impl Lanes {
    /// Calls `serve` in a lane, or else while no other request is served.
    pub fn run<T>(&self, lane: Option<usize>, serve: impl FnOnce() -> T) -> T {
        let Some(lane) = lane else {
            let (_lanes, _time) = (self.0.write(), ALONE_TIME.held());
            return serve();
        };

        let lanes = self.0.read();
        let (_lane, _time) = (lanes[lane].lock(), LANE_TIMES[lane].held());
        serve()
    }
}

/// Returns `None` if `request` must be served alone.
pub fn lane_of(request: &Request<'_>) -> Option<usize> {
    use Opcode::*;

    let header = &request.header;
    let is_independent = matches!(
        request.opcode,
        Lookup
            | GetAttributes
            | Statx
            | SetAttributes
            | Access
            | GetExtended
            | ReadLink
            | Create
            | Open
            | OpenDirectory
            | Read
            | Write
            | Flush
    );

    // Inode IDs can have any stride, so this multiplies by 2^64 divided by the golden ratio.
    let lane = header.inode.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - LANES.ilog2());
    (is_independent && header.pid != Pid::NONE && header.inode & RESERVED_BITS & !HANDLE == 0)
        .then_some(lane as usize)
}
