//! Samples the state of a terminal, most of whose changes raise no event.

use std::fs::File;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;

use afield_home_sys::interrupt::Flag;
use afield_home_sys::object;
use afield_home_sys::stream::ready_for;
use afield_home_sys::terminal::TerminalId;
use afield_link::streams::TerminalState;
use afield_linux::Pid;
use afield_linux::proc::Stat;
use rustix::event::PollFlags;
use zerocopy::FromZeros;

/// Fields of `/proc/PID/stat`.
const SESSION: usize = 6;
const TERMINAL: usize = 7;
const FOREGROUND: usize = 8;

/// Returns what all open files of a terminal have in common, or `None` after a hang-up.
pub(crate) fn sample(id: TerminalId, file: BorrowedFd<'_>) -> Option<TerminalState> {
    // Polling makes the kernel process the input that it has queued, so it comes first.
    let usual = PollFlags::IN | PollFlags::OUT;
    let events = Some(ready_for(file, usual | PollFlags::PRI)).filter(|events| usual.contains(*events))?;
    let mut state = TerminalState {
        id: id.map(Into::into),
        events: u32::from(events.bits()).into(),
        ..TerminalState::new_zeroed()
    };

    for (command, result) in [
        (libc::FIONREAD, &mut state.input_bytes[..]),
        (libc::TIOCGWINSZ, &mut state.size[..]),
        (libc::TCGETS2, &mut state.modes[..]),
    ] {
        object::control(&Flag::default(), file, command as u32, 0, result).ok()?;
    }
    Some(state)
}

/// The `stat` file of a session's leader. It shows the foreground group, for which only the session's members may ask the terminal.
#[derive(Debug, Default)]
pub(crate) enum Leader {
    #[default]
    Unneeded,
    Known(File),
    /// The session has lost the terminal. Its guests must not get the answers for a later one.
    Gone,
}

impl Leader {
    /// Call once `member` has got an answer to `TIOCGPGRP`, which proves that its session has the terminal.
    pub(crate) fn find(&mut self, member: Pid) {
        let open = || {
            let leader: u32 = Stat::of(member).ok()?.field(SESSION)?;
            File::open(format!("/proc/{leader}/stat")).ok()
        };
        if matches!(self, Self::Unneeded) {
            *self = open().map_or(Self::Gone, Self::Known);
        }
    }

    pub(crate) fn foreground(&mut self, [_, device]: TerminalId) -> Option<u32> {
        let Self::Known(file) = self else { return None };
        let mut text = [0; 256];
        let stat = file
            .read_at(&mut text, 0)
            .ok()
            .and_then(|length| Stat::parse(&text[..length]));

        let stat = stat.filter(|stat| stat.field(TERMINAL) == Some(device));
        if stat.is_none() {
            *self = Self::Gone;
        }
        stat?.field(FOREGROUND)
    }
}
