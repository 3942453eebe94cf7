//! Answers queries and polls of a terminal from the state that home sends ahead of its other frames.
//!
//! That state is a round trip late for one purpose: a program may write an escape sequence, and give the terminal little time to
//! answer. So after output, only home may say that there is no input, until it has answered a *probe*. That is a read, or a poll
//! that no timeout is running for. The guest has then waited for as long as the state lags.
//!
//! During an outage, that rule applies only after a [query](super::escapes), so that progress bars keep running. The write of a query always
//! waits for home, because the program's timeout must not begin before the terminal has it.
//!
//! Edge-triggered polls always go to the deputy, because two samples do not show what has happened between them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_context::facts::FactQuery;
use afield_link::shortcuts::Shortcut;
use afield_link::streams::{StreamUpdate, TerminalState, WITHHELD};
use afield_link::wire::HandleOp;
use afield_linux::Pid;
use afield_sync::Mutex;
use zerocopy::FromBytes;

use crate::ObjectKind;
use crate::Proxies;
use crate::escapes::Scanner;
use crate::pending::{OperationKind, PendingOperation};

const IN: u32 = libc::POLLIN as u32;
const OUT: u32 = libc::POLLOUT as u32;
const READS: u32 = IN | libc::POLLRDNORM as u32;
const WRITES: u32 = OUT | libc::POLLWRNORM as u32;

/// A terminal has answered this long after the output, so that any later poll is a probe.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
struct Terminal {
    state: TerminalState,
    /// See [`WITHHELD`].
    is_withheld: bool,
    /// The time of the latest output, until a later probe has been answered.
    written: Option<Instant>,
    /// The FUSE request that is such a probe.
    probe: Option<u64>,
    /// Whether the output since the last probe has a query.
    is_queried: bool,
}

/// The terminals that home watches, by handle.
#[derive(Debug, Default)]
pub struct Terminals(Mutex<HashMap<u64, Terminal>>);

impl Terminals {
    /// Stores a record from home. Returns whether pollers must be woken.
    pub(super) fn update(&self, news: &StreamUpdate<'_>) -> bool {
        let (mut all, handle) = (self.0.lock(), news.head.handle.get());
        let before = all.remove(&handle);
        let Ok(state) = TerminalState::read_from_bytes(news.data) else {
            return before.is_some();
        };

        let (written, probe) = before.map_or((Some(Instant::now()), None), |before| {
            (before.written, before.probe)
        });
        let is_withheld = news.head.flags.get() & WITHHELD != 0;
        all.insert(
            handle,
            Terminal {
                state,
                is_withheld,
                written,
                probe,
                is_queried: before.is_some_and(|before| before.is_queried),
            },
        );
        state.events.get() & IN != 0
    }

    pub(super) fn forget(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }

    fn get(&self, handle: u64) -> Option<Terminal> {
        self.0.lock().get(&handle).copied()
    }

    /// Returns whether an update will announce `events`, so that the deputy need not.
    pub(super) fn announces(&self, handle: u64, events: u32) -> bool {
        events & WRITES == 0
            && self
                .get(handle)
                .is_some_and(|terminal| terminal.state.events.get() & IN == 0)
    }

    /// Call before the FUSE request `unique` is sent home.
    pub(super) fn note_request(&self, unique: u64, request: &PendingOperation) {
        let may_block = match request.kind {
            OperationKind::Read { .. } | OperationKind::NextKey => false,
            OperationKind::Poll { may_block, .. } => may_block,
            _ => return,
        };
        if let Some(terminal) = self.0.lock().get_mut(&request.handle)
            && terminal
                .written
                .is_some_and(|time| !may_block || time.elapsed() >= ANSWER_TIME_MAX)
        {
            terminal.probe = Some(unique);
        }
    }

    pub(super) fn note_reply(&self, unique: u64, handle: u64) {
        if let Some(terminal) = self
            .0
            .lock()
            .get_mut(&handle)
            .filter(|it| it.probe == Some(unique))
        {
            (terminal.written, terminal.probe, terminal.is_queried) = (None, None, false);
        }
    }
}

/// Call after `op` has been sent home.
pub(super) fn note_sent(proxies: &Proxies, op: HandleOp, handle: u64) {
    let handles = &proxies.handles;
    if !matches!(op, HandleOp::Write | HandleOp::Append)
        || !handles
            .get(handle)
            .is_some_and(|known| known.kind == ObjectKind::Terminal)
    {
        return;
    }

    note_output(&handles.terminals, handle, false);
}

/// Returns whether thread `tid` completes a query by writing `data` to a terminal. Call once for each write.
pub(super) fn sends_query(proxies: &Proxies, tid: Pid, handle: u64, data: &[u8]) -> bool {
    // The relay of a contained job passes on what has been written before, and must not hold up the rest.
    if proxies.context.guests.are_contained() && proxies.context.guests.member(tid).is_none() {
        return false;
    }

    let handles = &proxies.handles;
    let mut scanner = handles.get(handle).map_or(Scanner::Text, |known| known.scanner);
    let is_query = scanner.scan(data);
    handles.change(handle, |known| known.scanner = scanner);

    if is_query {
        note_output(&handles.terminals, handle, true);
    }
    is_query
}

fn note_output(terminals: &Terminals, handle: u64, is_query: bool) {
    // A terminal that home does not watch may be any of the others.
    let mut all = terminals.0.lock();
    let id = all.get(&handle).map(|terminal| terminal.state.id);
    for terminal in all
        .values_mut()
        .filter(|other| id.is_none_or(|id| id == other.state.id))
    {
        (terminal.written, terminal.probe) = (Some(Instant::now()), None);
        terminal.is_queried |= is_query;
    }
}

/// Calls `answer` if the node has a usable state for `handle`. During an outage, the last one has to do.
fn consult<T>(proxies: &Proxies, handle: u64, answer: impl FnOnce(Terminal) -> Option<T>) -> Option<T> {
    let terminal = proxies.handles.terminals.get(handle)?;
    match proxies.context.spool.is_open() {
        true => answer(Terminal {
            written: terminal.written.filter(|_| terminal.is_queried),
            ..terminal
        }),
        false if terminal.is_withheld => None,
        false => proxies
            .tree
            .try_shortcut(Shortcut::TerminalState, || answer(terminal)),
    }
}

/// Answers a `TIOCSPGRP` by which the foreground group names itself, as bash does after each command substitution.
pub(super) fn idle_change(
    proxies: &Proxies,
    request: &PendingOperation,
    data: &[u8],
) -> Option<(i64, Vec<u8>)> {
    if !matches!(request.kind, OperationKind::Ioctl { command, .. } if command == libc::TIOCSPGRP as u32) {
        return None;
    }

    consult(proxies, request.handle, |terminal| {
        let foreground = terminal.state.foreground.get();
        proxies
            .context
            .facts
            .get(request.pid, FactQuery::ControlledBy(request.handle))?;
        let own = proxies.context.facts.get(request.pid, FactQuery::Group)?.result;
        let is_idle = foreground != 0 && own == i64::from(foreground) && *data == foreground.to_ne_bytes();
        is_idle.then(|| (0, Vec::new()))
    })
}

/// Returns the result and data with which home would answer `query`, if they are known.
pub(super) fn known_answer(proxies: &Proxies, query: &PendingOperation) -> Option<(i64, Vec<u8>)> {
    let handle = query.handle;
    consult(proxies, handle, |Terminal { state, written, .. }| {
        match query.kind {
            OperationKind::Poll { events, .. } => {
                let (ready, streams) = (state.events.get(), &proxies.handles.streams);
                let has_room = || {
                    streams.may_write(handle, 1)
                        || proxies.context.spool.is_open() && streams.can_spool(handle)
                };
                let knows_input = events & READS == 0 || ready & IN != 0 || written.is_none();
                let knows_output = events & WRITES == 0 || ready & OUT != 0 && has_room();
                (knows_input && knows_output).then(|| (ready.into(), Vec::new()))
            }
            OperationKind::Ioctl { command, .. } => {
                let data = match command.into() {
                    libc::TIOCGWINSZ => state.size.to_vec(),
                    libc::TCGETS | libc::TCGETS2 => state.modes.to_vec(),
                    libc::TIOCGPGRP if state.foreground.get() != 0 => {
                        proxies
                            .context
                            .facts
                            .get(query.pid, FactQuery::ControlledBy(handle))?;
                        state.foreground.get().to_ne_bytes().to_vec()
                    }
                    _ => return None,
                };
                Some((0, data))
            }
            _ => None,
        }
    })
}

impl Proxies {
    /// Returns the result of `F_GETFL`, if it is known.
    pub fn terminal_flags(&self, handle: u64) -> Option<u32> {
        consult(self, handle, |terminal| {
            terminal.state.flags.get().try_into().ok()
        })
    }

    /// Returns the result of `FIONREAD`, if it is known.
    pub fn terminal_input_bytes(&self, handle: u64) -> Option<[u8; 4]> {
        consult(self, handle, |terminal| {
            terminal.written.is_none().then_some(terminal.state.input_bytes)
        })
    }
}
