//! Reads the keys for a contained job that has taken home's terminal, and passes Ctrl-C and Ctrl-\ on to its caller.
//!
//! Only the job's terminal knows what a key means. Unless the deputy leads its process group, the relay therefore answers each such
//! key with `TIOCSIG`, whose argument is the caller's signal or 0. A key without an answer has come too late for the job.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use afield_home_sys::{process, signals};
use afield_linux::{Errno, Pid, proc};
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use rustix::termios::{LocalModes, SpecialCodeIndex, Termios, tcgetattr};

use crate::channel::Channel;
use crate::relayed_terminal::{self, Modes};
use crate::workers::Worker;
use crate::{caller_group, move_to_high_fd, terminal};

/// How often a waiting read checks that the job is still in the foreground.
const FOREGROUND_INTERVAL: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};
/// How often it checks whether a prompt for a passphrase has ended.
const PROMPT_INTERVAL: Duration = Duration::from_millis(50);
/// How long the callers may take to react to a signal.
const REACTION_TIME_MAX: Duration = Duration::from_millis(500);
const KEYS: [(SpecialCodeIndex, Signal); 2] = [
    (SpecialCodeIndex::VINTR, Signal::INT),
    (SpecialCodeIndex::VQUIT, Signal::QUIT),
];

/// The signal of a key that the relay has not answered yet. An heir must not lock this.
static UNANSWERED: Mutex<Option<Signal>> = Mutex::new(None);

/// Home's terminal, opened so that no read blocks. A blocked one would take the shell's next key if the job lost the foreground.
pub(crate) struct Keyboard {
    terminal: OwnedFd,
    original: Termios,
}

impl Keyboard {
    /// Returns `None` unless this deputy has taken the terminal, and that has not hung up.
    pub fn open() -> Option<Self> {
        let original = relayed_terminal::original_modes()?;
        let terminal = move_to_high_fd(terminal::open_controlling()?);
        rustix::io::ioctl_fionbio(&terminal, true).ok()?;
        Some(Self { terminal, original })
    }

    /// Returns whether the keys and the modes belong to another program for now.
    pub fn is_lent(&self) -> bool {
        relayed_terminal::has_passphrase_prompt(&self.terminal)
    }

    /// Waits for keys. Fails with `EIO` in the background.
    pub fn read(&self, worker: &mut Worker<'_>, keys: &mut [u8]) -> Result<usize, Errno> {
        *UNANSWERED.lock() = None;
        while !worker.cancelled() {
            if self.is_lent() {
                std::thread::sleep(PROMPT_INTERVAL);
                continue;
            }
            match self.read_now(keys) {
                Err(Errno::EAGAIN) => {}
                result => return result,
            }
            let polled = worker.wait(|_| {
                poll(
                    &mut [PollFd::new(&self.terminal, PollFlags::IN)],
                    Some(&FOREGROUND_INTERVAL),
                )
            });
            if let Err(errno) = polled
                && errno != rustix::io::Errno::INTR
            {
                return Err(errno.into());
            }
        }
        Err(Errno::EINTR)
    }

    fn read_now(&self, keys: &mut [u8]) -> Result<usize, Errno> {
        let mut unanswered = UNANSWERED.lock();
        let count = rustix::io::read(&self.terminal, &mut *keys)?;
        for (index, signal) in KEYS {
            let key = self.original.special_codes[index];
            if key != 0
                && self.original.local_modes.contains(LocalModes::ISIG)
                && keys[..count].contains(&key)
            {
                *unanswered = Some(signal);
            }
        }
        Ok(count)
    }
}

fn key_signal(number: i64) -> Option<Signal> {
    KEYS.into_iter()
        .map(|(_, signal)| signal)
        .find(|signal| i64::from(signal.as_raw()) == number)
}

/// Handles the relay's `TIOCSIG`.
pub(crate) fn answer(worker: &mut Worker<'_>, channel: &Channel, number: i64) -> Result<(), Errno> {
    *UNANSWERED.lock() = None;
    let Some(signal) = key_signal(number).filter(|_| relayed_terminal::is_in_foreground()) else {
        return Ok(());
    };
    let callers: Vec<Pid> = std::iter::successors(proc::parent(Pid::current()), |pid| proc::parent(*pid))
        .take_while(|pid| *pid != Pid::NONE && process::group(*pid) == process::group(Pid::NONE))
        .collect();

    // If the callers die, their shell takes the terminal at once, and must find the usual modes.
    let sending = channel.lock();
    sending.forward_signals();
    relayed_terminal::set(Modes::Original);
    caller_group::signal_others(signal)?;
    drop(sending);

    // Otherwise, they soon wait for the job again.
    let deadline = Instant::now() + REACTION_TIME_MAX;
    let is_waiting = |pid: &Pid| proc::Stat::of(pid).is_ok_and(|stat| stat.is_in("S"));
    while relayed_terminal::is_in_foreground() && !callers.iter().all(is_waiting) && Instant::now() < deadline
    {
        worker.wait(|_| std::thread::sleep(Duration::from_millis(1)));
    }

    let _sending = channel.lock();
    relayed_terminal::set(Modes::Raw);
    Ok(())
}

/// Gives the terminal back when the job has ended. If a key has come too late, this sends the callers its signal, and returns that. The
/// deputy must then die of it, or a shell would continue its script.
pub(crate) fn release(channel: &Channel) -> Option<i32> {
    let keyboard = Keyboard::open().filter(|_| process::group(Pid::NONE) != Pid::current().to_rustix());
    let keyboard = keyboard.map(|it| {
        (
            tcgetattr(&it.terminal).is_ok_and(|modes| !modes.local_modes.contains(LocalModes::ISIG)),
            it,
        )
    });
    relayed_terminal::set(Modes::Original);

    if let (true, keyboard) = keyboard? {
        // This fails if the raw terminal has left no key.
        let _ = keyboard.read_now(&mut [0; 4096]);
    }
    let signal = UNANSWERED.lock().take()?;

    let _sending = channel.lock();
    caller_group::signal_others(signal).ok()?;
    (signals::ignored() & signals::only(signal.as_raw()) == 0).then_some(signal.as_raw())
}
