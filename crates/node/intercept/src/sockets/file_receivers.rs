//! Intercepts the `lseek` of guests that receive a file which is open at home over a socket pair on the node. The node's
//! kernel delivers such a descriptor by itself.

use std::collections::VecDeque;
use std::io;

use afield_abi::syscalls::nr;
use afield_guests::GuestThread;
use afield_guests::descriptors::look_up;
use afield_linux::proc::{self, Call, Census, Holders, call_now};
use afield_linux::{Limit, Pid};
use afield_sync::Mutex;
use afield_trace::{Order, Task, Watch};

use super::promotion::UnsharedObjects;
use crate::Calls;

/// Once this many pairs are recorded, any socket may be one that has been forgotten.
const PAIRS_MAX: Limit = Limit::new(1024, 1);

/// The inodes of the latest socket pairs that have carried such a file.
#[derive(Debug, Default)]
pub(crate) struct FileReceivers(Mutex<VecDeque<[u64; 2]>>);

impl FileReceivers {
    /// Returns whether such a file may arrive on a guest's `socket`.
    pub(super) fn includes(&self, tid: Pid, socket: u32) -> bool {
        let count = self.0.lock().len();
        count >= PAIRS_MAX.get()
            || count > 0
                && look_up(tid, socket)
                    .is_some_and(|socket| self.0.lock().iter().any(|ends| ends.contains(&socket.inode)))
    }

    /// Records that thread `sender` is about to send such a file, and watches the guests that already wait for it.
    pub(super) fn add(&self, calls: &Calls, sender: Pid, socket: u32) -> io::Result<()> {
        let objects = UnsharedObjects {
            context: &calls.context,
            installer: &calls.installer,
            leader: sender,
        };
        let ends = objects
            .ends_of(look_up(sender, socket).ok_or(io::ErrorKind::NotFound)?.inode)
            .map_err(io::Error::other)?;
        let mut pairs = self.0.lock();
        if pairs.contains(&ends) {
            return Ok(());
        }
        pairs.truncate(PAIRS_MAX.get() - 1);
        pairs.push_front(ends);
        drop(pairs);

        let is_end = |tid, number| look_up(tid, number).is_some_and(|socket| ends.contains(&socket.inode));
        let may_receive = |&tid: &Pid| match call_now(tid) {
            _ if tid == sender => false,
            Call::Blocked(call) => call.is_some_and(|call| {
                matches!(call.number, nr::RECVMSG | nr::RECVMMSG) && is_end(tid, call.arguments[0] as u32)
            }),
            Call::Running => {
                Census::without_links(tid).find(|open| is_end(tid, open.number), |_| false) != Holders::None
            }
        };
        for GuestThread { tid: leader, .. } in calls.context.guests.leaders() {
            if let Some(tid) = proc::empty_if_gone(proc::threads(leader))?
                .into_iter()
                .find(may_receive)
            {
                calls.tracer.send(Order::Watch {
                    tid,
                    watch: Watch::Seeks,
                    then: Task(Box::new(|| ())),
                });
            }
        }

        // The message must not arrive before the tracer has interrupted them.
        calls
            .tracer
            .run(|_| ())
            .map_err(|refusal| io::Error::other(refusal.why))
    }
}
