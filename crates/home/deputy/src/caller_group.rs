//! Joins a contained job's process group on the node with that of its caller at home.
//!
//! One deputy stands for all of the job's processes, so it must know whether a signal is for the first one or for the group. A
//! [`Witness`] tells it, and it marks the group's signals with [`SI_GROUP`].
//!
//! An heir's processes may have left the group, and must then survive even its `SIGKILL`. The heir therefore gets a group of its
//! own, and takes over the witness, which stays behind and reports the signals. It cannot report `SIGSTOP`.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::time::{Duration, Instant};

use afield_home_sys::process::{self, Forked, Title};
use afield_home_sys::signals::{self, INFO_BYTES, only};
use afield_home_sys::witness::Witness;
use afield_link::contain::{SI_GROUP, SI_MEMBERS};
use afield_linux::{Errno, Pid, proc};
use afield_proto::messages::FromDeputy;
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;

use crate::channel::Channel;
use crate::move_to_high_fd;

/// How long the group's leader may take to repeat a signal for the whole group.
const REPETITION_TIME_MAX: Duration = Duration::from_millis(200);
const HEIR_START_TIME_MAX: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};
/// The kernel queues the signals from this number on, and merges the others.
const REALTIME_MIN: i32 = 32;

/// Threads other than the main one must hold the channel's lock, so that no fork copies this one while it is held.
static ROLE: Mutex<Role> = Mutex::new(Role::None);

enum Role {
    /// The job is not contained, or has no witness.
    None,
    First(Witness),
    /// The first process has ended, and an heir has the witness.
    Replaced,
    Heir(Witness),
}

/// Starts the witness. The deputy must still be single-threaded.
pub(crate) fn watch() -> io::Result<()> {
    // `pkill -f` must not take the witness for the job.
    let rename = || {
        if let Some(mut title) = Title::of_this_process() {
            // The title is only for display, and `afield doctor` reports a kernel that refuses it.
            let _ = title.show(b"afield-signals\0");
        }
    };
    let witness = Witness::start(rename, move_to_high_fd)?;
    *ROLE.lock() = Role::First(witness);
    Ok(())
}

/// Reaps the witness before the deputy exits. A container's init might not.
pub(crate) fn end() {
    if let Role::First(witness) = std::mem::replace(&mut *ROLE.lock(), Role::None) {
        witness.shutdown();
    }
}

/// Marks a signal that the deputy has just dequeued, if it was sent to the group.
pub(crate) fn mark(info: &mut [u8; INFO_BYTES]) {
    let [signal, _, code, _, sender, ..]: [i32; 32] = zerocopy::transmute!(*info);
    let is_for_group = match &mut *ROLE.lock() {
        _ if signal == libc::SIGCHLD || code == SI_MEMBERS => false,
        Role::First(witness) => {
            await_repetition(witness, signal, Pid::from_raw(sender));
            take(witness, signal)
        }
        Role::Replaced => true,
        Role::None | Role::Heir(_) => false,
    };

    // The node knows that a terminal signals a whole group.
    if is_for_group && code != libc::SI_KERNEL {
        *info = group_signal(signal);
    }
}

/// `timeout` signals its child, and then its group. A native process usually gets both at once, and so runs its handler only once.
fn await_repetition(witness: &Witness, signal: i32, sender: Pid) {
    if sender == Pid::current() || sender.to_rustix() != process::group(Pid::NONE) {
        return;
    }

    let deadline = Instant::now() + REPETITION_TIME_MAX;
    let is_running = || proc::Stat::of(sender).is_ok_and(|stat| stat.is_in("R"));
    while is_running() && !witness.has(signal) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns whether the group has got `signal`. If so, it is pending neither here nor in the witness afterwards.
fn take(witness: &mut Witness, signal: i32) -> bool {
    if !witness.has(signal) {
        return false;
    }

    // Stop signals and `SIGCONT` cancel each other, so the deputy must see each of them.
    if signal < REALTIME_MIN && !(libc::SIGCONT..=libc::SIGTTOU).contains(&signal) {
        signals::take_pending(only(signal));
    }
    // A witness that is slow or stopped catches up later.
    let _ = witness.discard(signal);
    true
}

fn group_signal(signal: i32) -> [u8; INFO_BYTES] {
    let mut words = [0; 32];
    (words[0], words[2]) = (signal, SI_GROUP);
    zerocopy::transmute!(words)
}

/// Sends the rest of the group a signal that the job has already. The caller must hold the channel's lock.
pub(crate) fn signal_others(signal: Signal) -> Result<(), Errno> {
    rustix::process::kill_current_process_group(signal)?;

    signals::take_pending(only(signal.as_raw()));
    if let Role::First(witness) = &mut *ROLE.lock() {
        take(witness, signal.as_raw());
    }
    Ok(())
}

/// Passes the witness to the heir, which is the only child that a contained job's deputy forks. Both call this. `channel` is the
/// agent's end of the heir's.
pub(crate) fn hand_over(forked: Forked, channel: BorrowedFd<'_>) {
    let mut role = ROLE.lock();
    *role = match (std::mem::replace(&mut *role, Role::None), forked) {
        (Role::First(_), Forked::Parent(heir)) => {
            // Its first message shows that it is ready for signals, before any process learns its pid.
            process::join_group(heir, heir);
            // After a failure or a timeout, it may merely miss an early one.
            let _ = poll(
                &mut [PollFd::new(&channel, PollFlags::IN)],
                Some(&HEIR_START_TIME_MAX),
            );
            Role::Replaced
        }
        (Role::First(mut witness), Forked::Child) => {
            // The heir would take the group's signals so far for its own. The witness has them too.
            process::join_group(Pid::NONE, Pid::NONE);
            while signals::take_pending(signals::ALL).is_some() {}
            witness
                .begin_reports()
                .map_or(Role::None, |()| Role::Heir(witness))
        }
        (role, _) => role,
    };
}

/// Returns the descriptor that is readable when [`forward_report`] is due. Only the main thread closes it.
pub(crate) fn reports() -> Option<RawFd> {
    match &*ROLE.lock() {
        Role::Heir(witness) => Some(witness.as_fd().as_raw_fd()),
        _ => None,
    }
}

/// Sends the node a signal that an heir's witness has got.
pub(crate) fn forward_report(channel: &Channel) {
    let mut role = ROLE.lock();
    let Role::Heir(witness) = &mut *role else {
        return;
    };
    let signal = witness.next_report().unwrap_or_else(|_| {
        *role = Role::None;
        Some(libc::SIGKILL)
    });

    drop(role);
    if let Some(signal) = signal {
        channel.send_message(0, &FromDeputy::Signal(group_signal(signal).to_vec()));
    }
}
