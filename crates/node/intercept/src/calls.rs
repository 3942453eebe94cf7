//! Delivers home's replies to forwarded system calls.

use std::sync::Arc;

use afield_abi::siginfo::INFO_BYTES;
use afield_abi::syscalls::{Restart, nr};
use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_guests::sys::signals::State;
use afield_link::frame::FILE_ID;
use afield_link::stream::LinkError;
use afield_link::wire::{self, CallReply, HandleReply, WireError, reply_flags};
use afield_linux::proc::Stat;
use afield_linux::{Errno, Pid};
use afield_proxies::readiness_of;
use afield_trace::Order;
use tracing::warn;

use crate::forwarded::{Call, Reply, ReplyAction};
use crate::{Calls, MemoryTask};

const ERESTARTSYS: i64 = 512;
/// Kernel-internal errno that restarts a system call regardless of which signal handler ran.
pub(crate) const ERESTARTNOINTR: i64 = 513;
const ERESTARTNOHAND: i64 = 514;

impl Calls {
    /// Handles home's reply to the forwarded system call `id`. The thread that receives home's messages must not
    /// access guest memory, so any such work is returned as a task.
    pub fn reply(&self, id: u64, payload: Vec<u8>) -> Result<Option<MemoryTask>, LinkError> {
        let (head, data) = wire::split::<CallReply>(&payload, "call reply")?;
        let (result, data) = (head.result.get(), data.to_vec());
        let Some(call) = self.take_call(id) else {
            return Ok(None);
        };

        self.context
            .facts
            .replied(call.pid, call.cache_effect, result, &data);
        if let Some(handle) = call.object {
            // Calls such as `connect` change the object's readiness.
            self.proxies.handles().update_readiness(handle, call.pid, None);
        }

        let reply = Reply {
            result,
            notes: 0,
            data,
        };
        self.finish(call, reply)
    }

    /// Handles the deputy's reply to a file or socket operation (`HandleOp`). The node requested the operation in
    /// order to serve the intercepted system call `id`.
    pub fn handle_reply(&self, id: u64, mut payload: Vec<u8>) -> Result<Option<MemoryTask>, LinkError> {
        debug_assert_eq!(id & FILE_ID, 0, "this reply is for the proxies");
        let (head, data) = wire::split::<HandleReply>(&payload, "handle reply")?;
        let head = *head;
        let Some(call) = self.take_call(id) else {
            self.finish_access(id, data);
            return Ok(None);
        };
        let notes = head.notes.get();
        if let Some(handle) = call.object {
            self.proxies
                .handles()
                .update_readiness(handle, call.pid, readiness_of(&head));
        }
        payload.drain(..size_of::<HandleReply>());
        let reply = Reply {
            result: head.result.get(),
            notes,
            data: payload,
        };
        self.finish(call, reply)
    }

    /// Completes a guest's forwarded system call with home's reply. If this may need access to guest memory, the
    /// work is returned as a task for another thread.
    pub(super) fn finish(&self, mut call: Call, mut reply: Reply) -> Result<Option<MemoryTask>, LinkError> {
        let facts = &self.context.facts;
        match (call.number, reply.result) {
            (nr::WAIT4, 1..) | (nr::WAITID, 0) => facts.invalidate_volatile(call.pid),
            (nr::TIMES, 0..) => reply.result = facts.ticks(reply.result),
            _ => {}
        }

        if matches!(call.then, ReplyAction::Continue(_)) {
            let then = std::mem::replace(&mut call.then, ReplyAction::Answer);
            let ReplyAction::Continue(go_on) = then else {
                return Ok(None);
            };
            return Ok(Some(Box::new(move |calls| go_on(calls, call, reply))));
        }
        if let (nr::WAITID, true, Some(&(place, length))) =
            (call.number, reply.result < 0, call.outputs.first())
            && length == INFO_BYTES
        {
            return Ok(Some(Box::new(move |calls| {
                // The kernel writes these `siginfo_t` fields even when there is no child to report.
                let cleared = memory::write(call.tid, place, &[0; 12])
                    .and_then(|()| memory::write(call.tid, place + 16, &[0; 12]));
                if let Err(error) = cleared {
                    reply.result = Errno::from(&error).negated();
                }
                calls.complete(call, &reply);
            })));
        }

        let installs = reply.result >= 0 && matches!(call.then, ReplyAction::Install(_));
        if (reply.result < 0 || call.outputs.is_empty()) && !installs {
            self.complete(call, &reply);
            return Ok(None);
        }
        if matches!(call.number, nr::READLINK | nr::READLINKAT) {
            // The link target may have any length; truncate it to the buffer.
            call.outputs[0].1 = call.outputs[0].1.min(reply.data.len());
            reply.result = call.outputs[0].1 as i64;
        } else if matches!(call.number, nr::GETCWD | nr::GETXATTR | nr::LGETXATTR) {
            // The kernel writes only the actual value, not the whole buffer.
            call.outputs[0].1 = call.outputs[0].1.min(reply.data.len()).min(reply.result as usize);
        } else if reply.data.len() != call.outputs.iter().map(|(_, length)| length).sum::<usize>() {
            return Err(WireError::Malformed("call reply").into());
        }

        Ok(Some(Box::new(move |calls| {
            if call.number == nr::TIMES {
                add_own_times(&calls.context, call.tid, &mut reply.data);
            }
            if let Err(errno) = write_outputs(&call, &reply.data) {
                reply.result = errno.negated();
            }
            calls.complete(call, &reply);
        })))
    }

    /// Completes a call by answering its seccomp notification with the reply's result.
    pub fn complete(&self, mut call: Call, reply: &Reply) {
        let result = reply.result;
        let is_attached = match self.context.guests.lock().thread_mut(call.tid) {
            Some(thread) => {
                thread.call = None;
                thread.attached
            }
            None => false,
        };

        let install = match std::mem::replace(&mut call.then, ReplyAction::Answer) {
            ReplyAction::Install(gift) if result >= 0 => Some(gift),
            ReplyAction::Install(gift) => {
                self.proxies.handles().forget(gift.handle);
                None
            }
            then => {
                call.then = then;
                None
            }
        };

        self.proxies.raise_signals(
            GuestThread {
                tid: call.tid,
                pid: call.pid,
            },
            reply.notes,
        );
        if [Errno::EINTR.negated(), -ERESTARTNOINTR].contains(&result) && call.cancelled {
            let error = match call.restart {
                // The cancellation came before home had begun the call.
                _ if result == -ERESTARTNOINTR => result,
                // An interruption for migration or `ptrace` inspection must be invisible to the guest.
                _ if (is_attached || self.context.guests.is_departing(call.pid))
                    && !is_signalled(call.tid) =>
                {
                    -ERESTARTNOINTR
                }
                _ if reply.notes & reply_flags::NO_RESTART != 0 => Errno::EINTR.negated(),
                Restart::Always => -ERESTARTNOINTR,
                Restart::Fails => Errno::EINTR.negated(),
                Restart::Restart => -ERESTARTSYS,
                Restart::NoHandler => -ERESTARTNOHAND,
            };
            self.tracer.send(Order::AnswerInterrupted {
                tid: call.tid,
                listener: Arc::clone(&call.listener),
                notification: call.notification,
                error,
            });
            return;
        }

        // Home must not be able to inject kernel-internal error codes such as `ERESTARTSYS`.
        let result = if (-4095..0).contains(&result) && result <= -512 {
            Errno::EIO.negated()
        } else {
            result
        };
        let answer = match (install, &call.then) {
            (Some(gift), _) => match self.installer.install(&call.listener, call.notification, gift) {
                Ok(_) => return,
                Err(error) => {
                    self.proxies.handles().forget(gift.handle);
                    self.close_object(call.pid, gift.handle);
                    Answer::Result(Errno::from(&error).negated())
                }
            },
            (None, ReplyAction::Execute) if result >= 0 => Answer::Continue,
            (None, _) => Answer::Result(result),
        };
        self.tracer.after_holds(call.pid, move || {
            if let Err(error) = call.listener.answer(call.notification, answer) {
                warn!("answering a call of {}: {error}", call.pid);
            }
        });
    }
}

/// Copies a call's output data to guest memory, never exceeding the guest's buffer lengths.
pub(super) fn write_outputs(call: &Call, data: &[u8]) -> Result<(), Errno> {
    let mut starts = Vec::with_capacity(call.outputs.len());
    let mut start = 0;
    for (_, length) in &call.outputs {
        starts.push(start..start + length);
        start += length;
    }
    if data.len() < start {
        return Err(Errno::EIO);
    }

    if let Some((cut, count)) = call.sized_output
        && let (Some(range), Some(count)) = (
            starts.get(cut).cloned(),
            starts
                .get(count)
                .and_then(|range| data[range.clone()].first_chunk::<4>()),
        )
    {
        let count = i32::from_ne_bytes(*count).max(0) as usize;
        starts[cut] = range.start..range.start + range.len().min(count);
    }

    let mut outcome = Ok(());
    for ((address, _), range) in call.outputs.iter().zip(starts) {
        if let Err(error) = memory::write(call.tid, *address, &data[range]) {
            outcome = Err(Errno::from(&error));
        }
    }
    outcome
}

/// Writes the guest's own user and system CPU time into the `struct tms` that `times` returned at home. Home
/// knows only the times of the guest's children.
pub(super) fn add_own_times(context: &Context, tid: Pid, times: &mut [u8]) {
    let Ok(stat) = Stat::of(tid) else {
        return;
    };
    let own = (14..=15).filter_map(|number| stat.field::<i64>(number));
    let earlier = context.guests.earlier_usage(tid).ticks();
    for ((slot, ticks), earlier) in times.as_chunks_mut().0.iter_mut().zip(own).zip(earlier) {
        *slot = ticks.saturating_add_unsigned(earlier).to_ne_bytes();
    }
}

/// Returns whether a thread has a pending signal that would interrupt a system call.
fn is_signalled(tid: Pid) -> bool {
    State::of(tid).is_ok_and(|state| state.interrupting(state.pending) != 0)
}
