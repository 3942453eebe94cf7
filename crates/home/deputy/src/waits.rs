//! Executes a guest's `wait` calls, and accounts for the resource usage of its children.
//!
//! Home's kernel knows each child's parent and exit status, but measures the resource usage of the child's
//! deputy, not of its guest. The agent therefore sends the guest's usage to the parent deputy before it lets
//! the child deputy exit.

use std::sync::Arc;
use std::time::Duration;

use afield_abi::syscalls::nr;
use afield_home_sys::call::Prepared;
use afield_home_sys::interrupt::Flag;
use afield_home_sys::process;
use afield_home_sys::signals::INFO_BYTES;
use afield_linux::{Errno, Pid};
use afield_proto::messages::FromDeputy;
use afield_sync::{Mutex, rank};

use crate::channel::Channel;
use crate::children::{Children, put_usage};
use crate::workers::{Worker, Workers};

/// Maximum time to wait for a child deputy that was ordered to exit.
const EXIT_TIMEOUT: Duration = Duration::from_millis(100);

const EINTR: i64 = Errno::EINTR.negated();

/// A `wait4` or `waitid` call in progress.
struct Wait {
    call: Prepared,
    /// The wait options that the guest passed.
    options: u64,
    /// The positions of three arguments of the `wait4` or `waitid` call: the options, the status or siginfo
    /// buffer, and the rusage buffer.
    argument_indices: (usize, usize, usize),
}

/// The result of one attempt to wait for a child.
enum WaitOutcome {
    /// No child has changed state yet.
    Nothing,
    /// The wait call failed, or reported a child without reaping it. Holds the return value to send to the
    /// guest.
    Result(i64),
    /// The wait call reaped a child. Holds the call's return value and the child's pid.
    Ended(i64, Pid),
    /// The wait call reported a child that must stay hidden from the guest. A cancelled fork leaves such a
    /// child.
    Hidden,
}

impl Wait {
    fn new(mut call: Prepared) -> Self {
        let places = if call.number() == nr::WAIT4 {
            call.provide_memory(1, 4);
            (2, 1, 3)
        } else {
            call.provide_memory(2, INFO_BYTES);
            (3, 2, 4)
        };
        Self {
            options: call.register(places.0),
            argument_indices: places,
            call,
        }
    }

    /// Prepares the guest's `wait4` or `waitid` call for another attempt, adding the flags `more` to its
    /// options.
    fn prepare(&mut self, more: i32) {
        self.call
            .set_register(self.argument_indices.0, self.options | more as u32 as u64);
        if let (nr::WAITID, Some(info)) = (self.call.number(), self.call.memory(2)) {
            info[16..20].fill(0);
        }
    }

    /// Determines whether a `wait4` or `waitid` attempt found nothing, a child hidden from the guest, a
    /// terminated child, or some other result.
    fn classify(&mut self, children: &Children, result: i64) -> WaitOutcome {
        if result < 0 {
            return WaitOutcome::Result(result);
        }

        let pid = match self.call.number() {
            nr::WAIT4 => result as u32,
            _ => self.word(16),
        };
        if pid == 0 {
            return WaitOutcome::Nothing;
        }
        if children.is_hidden(Pid::new(pid)) {
            return WaitOutcome::Hidden;
        }

        match self.ended() {
            true => WaitOutcome::Ended(result, Pid::new(pid)),
            false => WaitOutcome::Result(result),
        }
    }

    /// Replies to a guest's `wait4` or `waitid` that has reaped child `pid`.
    fn answer_end(&mut self, channel: &Channel, children: &Children, id: u64, result: i64, pid: Pid) {
        // The child has been reaped, so its pid may be reused.
        let usage = children.reap(pid);
        channel.send_message(0, &FromDeputy::Reaped { pid });
        if let (Some(usage), Some(bytes)) = (usage, self.call.memory(self.argument_indices.2)) {
            put_usage(bytes, &usage);
        }
        channel.answer_call(id, result, &self.call);
    }

    fn word(&mut self, offset: usize) -> u32 {
        let bytes = self.call.memory(self.argument_indices.1);
        bytes
            .and_then(|bytes| bytes[offset..].first_chunk::<4>().copied())
            .map_or(0, u32::from_le_bytes)
    }

    /// Returns whether the call reaped the child: it has terminated and `WNOWAIT` was not set.
    fn ended(&mut self) -> bool {
        if self.call.number() == nr::WAIT4 {
            let status = self.word(0) as i32;
            return libc::WIFEXITED(status) || libc::WIFSIGNALED(status);
        }
        let code = self.word(8) as i32;
        self.options & libc::WNOWAIT as u64 == 0
            && [libc::CLD_EXITED, libc::CLD_KILLED, libc::CLD_DUMPED].contains(&code)
    }
}

/// Reaps the child deputy `pid`. The guest has already waited for that child on the node. Kills the child
/// deputy if it does not exit promptly, for example because it is stopped. That is harmless, since no
/// process observes its exit status.
pub(crate) fn reap(channel: &Channel, children: &Children, pid: Pid) {
    if children.take(pid) {
        process::await_end(pid, EXIT_TIMEOUT);
        process::kill_and_reap(pid);
    }
    channel.send_message(0, &FromDeputy::Reaped { pid });
}

/// Executes `wait4` or `waitid`, on a worker thread if it would block.
pub(crate) fn begin_wait(
    channel: &Arc<Channel>,
    children: &Arc<Children>,
    workers: &Arc<Workers>,
    id: u64,
    call: Prepared,
) {
    let mut wait = Wait::new(call);
    wait.prepare(libc::WNOHANG);
    let result = wait.call.execute(&Flag::default());
    match wait.classify(children, result) {
        WaitOutcome::Result(result) => return channel.answer_call(id, result, &wait.call),
        WaitOutcome::Ended(result, pid) if children.is_usage_pending(pid) => {
            // The main thread receives the usage report, so it must not block waiting for it.
            let wait = Arc::new(<Mutex<_, rank::DeputyCall>>::new(wait));
            let own = Arc::clone(&wait);
            let work = {
                let (channel, children) = (Arc::clone(channel), Arc::clone(children));
                move |worker: &mut Worker<'_>| {
                    children.await_usage(&channel, worker, pid);
                    wait.lock().answer_end(&channel, &children, id, result, pid);
                }
            };
            if workers.submit(id, Box::new(work)).is_err() {
                own.lock().answer_end(channel, children, id, result, pid);
            }
            return;
        }
        WaitOutcome::Ended(result, pid) => return wait.answer_end(channel, children, id, result, pid),
        WaitOutcome::Nothing if wait.options & libc::WNOHANG as u64 != 0 => {
            return channel.answer_call(id, 0, &wait.call);
        }
        WaitOutcome::Nothing | WaitOutcome::Hidden => {}
    }

    let work = {
        let (channel, children) = (Arc::clone(channel), Arc::clone(children));
        move |worker: &mut Worker<'_>| {
            let result = loop {
                wait.prepare(0);
                let result = worker.wait(|flag| wait.call.execute(flag));
                match wait.classify(&children, result) {
                    WaitOutcome::Result(EINTR) if !worker.cancelled() => {}
                    WaitOutcome::Result(result) => break result,
                    WaitOutcome::Ended(result, pid) => {
                        children.await_usage(&channel, worker, pid);
                        return wait.answer_end(&channel, &children, id, result, pid);
                    }
                    WaitOutcome::Nothing => break 0,
                    WaitOutcome::Hidden => std::thread::yield_now(),
                }
            };
            channel.answer_call(id, result, &wait.call);
        }
    };

    if let Err(errno) = workers.submit(id, Box::new(work)) {
        channel.fail_call(id, errno);
    }
}
