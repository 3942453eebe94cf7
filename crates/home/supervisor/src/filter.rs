//! The seccomp filter through which the supervisor sees a job's programs start.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use afield_linux::arch::nr;
use afield_linux::seccomp::{self, Action, Answer, Filter, Listener, Word, call};

use crate::{Jobs, Spread, jobs, watchers};

/// Builds the seccomp filter for a job's processes at home. The filter raises a user notification for
/// `execve`, `execveat`, `getrusage(RUSAGE_CHILDREN)`, `wait4` with a usage argument, and the `mmap` in
/// `sem_open`. An `execve` with `pass` in its unused fourth argument is exempt, as are other architectures'
/// calls.
fn job_rules(pass: u64) -> Filter {
    let mut filter = Filter::new(Action::Allow);
    let (lower, upper) = (Word::argument(3), Word::upper_argument(3));

    for (number, exempt) in [(nr::EXECVE, pass), (nr::WAIT4, 0)] {
        filter.rule(
            &[
                call(number),
                lower.is(exempt as u32),
                upper.is((exempt >> 32) as u32),
            ],
            Action::Allow,
        );
        filter.rule(&[call(number)], Action::Notify);
    }
    filter.rule(&[call(nr::EXECVEAT)], Action::Notify);

    let of_children = Word::argument(0).is(libc::RUSAGE_CHILDREN as u32);
    filter.rule(&[call(nr::GETRUSAGE), of_children], Action::Notify);

    let of_semaphore = [
        call(nr::MMAP),
        Word::argument(1).is(afield_abi::semaphore::BYTES as u32),
        Word::argument(3).is(libc::MAP_SHARED as u32),
    ];
    filter.rule(&of_semaphore, Action::Notify);
    filter
}

/// Installs [`job_rules`] and returns its listener. Also sets `no_new_privs` if the caller is unprivileged.
pub fn install(pass: u64, spread: &Spread) -> io::Result<OwnedFd> {
    let mut filter = job_rules(pass);
    if spread.jobs != Jobs::Off {
        let sizes = jobs::MASK_BYTES.map(|bytes| Word::argument(1).is(bytes));
        // This is the lowest of the impossible pids through which Python's module asks.
        let is_question = Word::argument(0).is_at_least(watchers::MEMORY_BASE);
        for test in sizes.into_iter().chain([is_question]) {
            filter.rule(&[call(nr::SCHED_GETAFFINITY), test], Action::Notify);
        }
        filter.rule(&[call(nr::SCHED_SETAFFINITY)], Action::Notify);
    }
    if let Some(jail) = &spread.jail {
        jail.intercept(&mut filter);
    }
    let filter = filter.otherwise(Action::Allow);

    match seccomp::listen(&filter) {
        Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
            rustix::thread::set_no_new_privs(true)?;
            seccomp::listen(&filter)
        }
        result => result,
    }
}

/// Lets the intercepted system call `id` continue. A failure must not end the service for other processes.
pub fn continue_call(listener: impl AsFd, id: u64) {
    answer_call(listener, id, Answer::Continue);
}

pub fn answer_call(listener: impl AsFd, id: u64, answer: Answer) {
    if let Err(error) = Listener(listener).answer(id, answer) {
        tracing::debug!("answering an intercepted call: {error}");
    }
}
