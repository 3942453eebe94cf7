//! Transfers `O_ASYNC` and the signal owner of a promoted file to home, whose kernel then sends the signals.

use std::os::fd::AsFd;
use std::sync::Arc;

use afield_link::sys::owner::{self, Owner};
use afield_link::wire::HandleOp;

use super::{Move, Refusal, ask};
use crate::Doors;
use crate::forwarded::{Call, Reply};

const F_SETSIG: u64 = 10;

/// An operation that sets up the signals of an end: its kind, the handle, and the arguments.
pub(super) type Raising = (HandleOp, u64, (i64, u64, usize));

/// Callback that runs once `O_ASYNC` has been set up at home.
type Then = Box<dyn FnOnce(Move, &Arc<Doors>, Call) + Send>;

impl Move {
    /// Returns the ends of object `thing` that have `O_ASYNC` set, with their future handles and signal
    /// owners.
    pub(super) fn raising(&self, doors: &Doors, thing: usize) -> Result<Vec<Raising>, Refusal> {
        let mut found = Vec::new();
        for end in self.ends.iter().filter(|end| end.thing == thing) {
            let (Some(holding), Some(copy)) = (self.first(thing, end.end), self.copy(thing, end.end)) else {
                continue;
            };
            let Owner { kind, id, signal } = Owner::of(copy?.as_fd()).map_err(|_| Refusal::Signals)?;
            // They are sent in reverse order, so signals are enabled last.
            if holding.flags & libc::O_ASYNC as u32 != 0 {
                found.push((
                    HandleOp::SetFlags,
                    end.handle,
                    (holding.number.into(), holding.flags.into(), 0),
                ));
            }
            if id != 0 {
                let pid = doors.mount.guests.pid_of(id).filter(|_| kind != owner::GROUP);
                let pid = pid.ok_or(Refusal::Signals)?;
                found.push((
                    HandleOp::Control,
                    end.handle,
                    (pid.into(), libc::F_SETOWN as u64, 0),
                ));
            }
            if signal != 0 {
                found.push((HandleOp::Control, end.handle, (signal.into(), F_SETSIG, 0)));
            }
        }
        Ok(found)
    }

    /// Sets the signal owner and `O_ASYNC` at home for each end in `raising`.
    pub(super) fn raise(self, doors: &Arc<Doors>, call: Call, mut raising: Vec<Raising>, then: Then) {
        let Some(operation) = raising.pop() else {
            return then(self, doors, call);
        };
        let next = move |doors: &Arc<Doors>, call: Call, result: Result<Reply, Refusal>| match result {
            Ok(_) => self.raise(doors, call, raising, then),
            Err(refusal) => self.fail(doors, call, refusal),
        };
        ask(doors, call, operation, (&[], 0), Box::new(next));
    }
}
