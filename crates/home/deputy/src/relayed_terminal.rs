//! Keeps home's terminal raw while a contained job has a terminal on its node.
//!
//! A job takes the terminal only if nothing else seems to use it. In a pipeline or in the background, it uses home's terminal like any
//! other guest.

use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;

use afield_home_sys::process;
use afield_link::contain::{Containment, TerminalSettings};
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::{Pid, proc};
use afield_sync::Mutex;
use rustix::stdio::{dup2_stdin, stdin, stdout};
use rustix::termios::{self, LocalModes, OptionalActions, Termios};

use crate::terminal::{self, Terminal};

/// The field of `/proc/PID/stat` that has the controlling terminal.
const TERMINAL_FIELD: usize = 7;

/// The deputy that has taken the terminal, and the modes that it found. An heir inherits this, but not the terminal.
static TAKEN: Mutex<Option<(Pid, Termios)>> = Mutex::new(None);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Modes {
    Raw,
    /// Raw, but Ctrl-C and Ctrl-Z work at home. This is the way out while the link is down.
    Interruptible,
    Original,
}

/// Adds what the node must know about the job's `descriptors`.
pub(crate) fn describe(
    mut containment: Containment,
    descriptors: &[Descriptor],
    saved: Option<&Terminal>,
) -> Containment {
    let select = |is_wanted: fn(BorrowedFd<'_>) -> bool| -> Vec<u32> {
        let at_home = descriptors
            .iter()
            .filter(|it| matches!(it.object, Inherited::Handle { .. }));
        at_home
            .map(|it| it.number)
            .filter(|number| is_wanted(process::borrow(*number as i32)))
            .collect()
    };
    containment.sockets = select(|file| rustix::net::sockopt::socket_type(file).is_ok());
    containment.terminals = select(process::is_controlling_terminal);
    containment.leads_group = process::group(Pid::NONE) == Pid::current().to_rustix();

    let is_interactive = [0, 1].iter().all(|number| containment.terminals.contains(number));
    containment.relayed_terminal = saved.filter(|_| is_interactive).and_then(settings);
    containment
}

/// Gives standard input its own open file if the job will take the terminal. A read is always waiting there, and writes to the
/// same open file would then wait for home too.
pub(crate) fn separate_input() {
    if [stdin(), stdout()]
        .into_iter()
        .all(process::is_controlling_terminal)
        && open_if_free().is_some()
    {
        // A failure costs only time.
        let _ = File::open("/dev/tty").map(dup2_stdin);
    }
}

fn open_if_free() -> Option<(OwnedFd, Termios)> {
    // The process that has changed the modes will change them back, at a time of its own.
    let terminal = open_in_foreground()?;
    let modes = termios::tcgetattr(&terminal).ok()?;
    modes
        .local_modes
        .contains(LocalModes::ICANON)
        .then_some((terminal, modes))
}

fn settings(saved: &Terminal) -> Option<TerminalSettings> {
    let (terminal, modes) = open_if_free()?;
    let size = termios::tcgetwinsize(&terminal).ok()?;

    *TAKEN.lock() = Some((Pid::current(), modes));
    Some(TerminalSettings {
        modes: saved.modes().to_vec(),
        size: [size.ws_row, size.ws_col, size.ws_xpixel, size.ws_ypixel],
        name: path().and_then(|path| path.into_os_string().into_string().ok()),
        unused_number: highest_number().map_or(0, |number| number.saturating_add(1)),
    })
}

/// Returns the path of the controlling terminal.
fn path() -> Option<PathBuf> {
    terminal::path_of_terminal(proc::Stat::of("self").ok()?.field(TERMINAL_FIELD)?)
}

fn highest_number() -> Option<u32> {
    let entries = std::fs::read_dir("/dev/pts").ok()?.flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .max()
}

/// Returns whether a pinentry at home is asking for a passphrase on `terminal`, whose keys are then not the job's. gpg-agent starts it
/// outside the session, where job control does not apply.
pub(crate) fn has_passphrase_prompt(terminal: &OwnedFd) -> bool {
    // The search is too slow for each key.
    let is_changed = original_modes()
        .zip(termios::tcgetattr(terminal).ok())
        .is_some_and(|(original, now)| {
            let raw = derive(original, Modes::Raw);
            (now.local_modes, now.input_modes, now.output_modes)
                != (raw.local_modes, raw.input_modes, raw.output_modes)
        });
    let Some(path) = is_changed.then(path).flatten() else {
        return false;
    };

    let is_terminal = |(_, link): (_, Vec<u8>)| link == path.as_os_str().as_encoded_bytes();
    proc::processes().into_iter().flatten().any(|pid| {
        proc::name(pid).is_ok_and(|name| name.starts_with(b"pinentry"))
            && proc::links(pid).is_ok_and(|links| links.into_iter().any(is_terminal))
    })
}

fn open_in_foreground() -> Option<OwnedFd> {
    let terminal = terminal::open_controlling()?;
    (termios::tcgetpgrp(&terminal).ok() == process::group(Pid::NONE)).then_some(terminal)
}

pub(crate) fn is_in_foreground() -> bool {
    open_in_foreground().is_some()
}

pub(crate) fn is_taken() -> bool {
    original_modes().is_some()
}

/// Returns the modes that this deputy has found, if it has taken the terminal.
pub(crate) fn original_modes() -> Option<Termios> {
    let (deputy, modes) = TAKEN.lock().clone()?;
    (deputy == Pid::current()).then_some(modes)
}

/// Sets the terminal's modes, if this deputy has taken it and is in the foreground. Threads other than the main one must hold the
/// channel's lock.
pub(crate) fn set(wanted: Modes) {
    let Some((modes, terminal)) = original_modes().and_then(|modes| Some((modes, open_in_foreground()?)))
    else {
        return;
    };

    // This fails only after a hangup, when the modes no longer matter.
    let _ = termios::tcsetattr(terminal, OptionalActions::Now, &derive(modes, wanted));
}

/// Turns the original `modes` into those that are `wanted`.
fn derive(mut modes: Termios, wanted: Modes) -> Termios {
    if wanted != Modes::Original {
        let control = modes.control_modes;
        modes.make_raw();
        modes.control_modes = control;
        modes
            .local_modes
            .set(LocalModes::ISIG, wanted == Modes::Interruptible);
    }
    modes
}

/// Gives the terminal back before the deputy stops. `is_typed` is true for a Ctrl-Z that only the node's terminal has seen.
pub(crate) fn suspend(is_typed: bool) {
    set(Modes::Original);

    // The shell waits for the whole group, which may include a script or `time`.
    if is_typed && is_taken() {
        let (own, group) = (Pid::current(), process::group(Pid::NONE));
        let others = proc::processes()
            .into_iter()
            .flatten()
            .filter(|pid| *pid != own && process::group(*pid) == group);
        // One may have exited, or belong to another user.
        others.for_each(|pid| _ = afield_linux::process::kill(pid, libc::SIGTSTP));
    }
}
