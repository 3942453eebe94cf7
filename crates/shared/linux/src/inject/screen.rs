//! Checks the calls that raise seccomp stops during an injection.
//!
//! A tracee can replace the code that makes injected calls, and resuming it from such a stop lets its call execute.

use std::cell::Cell;
use std::io;

use crate::arch::{AUDIT_ARCH, Call, nr};
use crate::{Errno, Pid, memory, ptrace};

/// Returns whether a call of the architecture with this `AUDIT_ARCH_*` value may execute.
type Policy = fn(u32, Call) -> bool;

thread_local! {
    static POLICY: Cell<Option<Policy>> = const { Cell::new(None) };
    /// The `clone3` that is being injected, and its flags.
    static CLONE: Cell<Option<(Call, u64)>> = const { Cell::new(None) };
}

/// Makes the traced calls that `policy` rejects fail with `EPERM` during the calling thread's injections.
pub fn screen_calls(policy: Policy) {
    POLICY.set(Some(policy));
}

/// Runs `work`, during which `call` may execute once if it is a `clone3`.
pub(super) fn with_clone<T>(tid: Pid, call: Call, work: impl FnOnce() -> T) -> T {
    CLONE.set(with_flags(tid, call));
    let result = work();
    CLONE.set(None);
    result
}

fn with_flags(tid: Pid, call: Call) -> Option<(Call, u64)> {
    let address = (call.number == nr::CLONE3).then_some(call.arguments[0])?;
    Some((call, memory::read_word(tid, address).ok()?))
}

/// Skips the call of a thread in a seccomp stop, unless it is allowed.
pub(super) fn check(tid: Pid) -> io::Result<()> {
    let Some(policy) = POLICY.get() else {
        return Ok(());
    };

    let ptrace::SeccompStop { arch, call, .. } = ptrace::seccomp_stop(tid)?;
    let is_same = |clone| arch == AUDIT_ARCH && with_flags(tid, call) == Some(clone);
    if policy(arch, call) || CLONE.take().is_some_and(is_same) {
        return Ok(());
    }

    tracing::debug!(
        "thread {tid} may not make system call {} during an injection",
        call.number
    );
    ptrace::set_registers(tid, &ptrace::registers(tid)?.after_call(Errno::EPERM.negated()))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::inject::{Injector, wait_for_stop};
    use crate::seccomp::{self, Action, Filter};

    #[test]
    fn a_rejected_call_does_not_execute() {
        let start = || {
            rustix::thread::set_no_new_privs(true).unwrap();
            seccomp::install(&Filter::for_calls(&[nr::UMASK], Action::Trace)).unwrap();
            Command::new("cat").stdin(Stdio::piped()).spawn()
        };
        let mut child = std::thread::spawn(start).join().unwrap().unwrap();
        let tid = Pid::of(&child);
        ptrace::seize(tid, libc::PTRACE_O_TRACESECCOMP | libc::PTRACE_O_EXITKILL).unwrap();
        ptrace::interrupt(tid).unwrap();
        wait_for_stop(tid).unwrap();

        screen_calls(|_, call| call.arguments[0] != 0o77);
        let calls = [0o11, 0o77, 0o22].map(|mask| Call::new(nr::UMASK, [mask]));
        let results = Injector::scope(tid, |caller, injector| injector.run(caller, &calls));
        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!(results.unwrap()[1..], [Errno::EPERM.negated(), 0o11]);
    }
}
