//! Lets the editing of a line overtake other guests' writes, such as a spool or one large `write`.
//!
//! Guests share a kernel, so any of them may have seen another's queued write, and its frames must normally follow that. But
//! what readline draws for a [key](super::keys) depends only on the keys, like the echo of a terminal in canonical mode. Home's
//! answer to the wait for that key proves that the guest's earlier frames have arrived. Anything else that the guest writes, or
//! that another does to the terminal, restores the order until the next such answer.

use std::collections::HashMap;

use afield_link::wire::{HandleOp, Variant};
use afield_linux::Pid;
use afield_sync::Mutex;

use crate::Operation;

/// The keys that run the program's own code by default. Other ways out of readline begin with an `ioctl`.
const COMMAND_KEYS: &[u8] = b"\t\n\r";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    AwaitsKey,
    Draws,
}

/// The guest that edits a line on each terminal, by handle.
#[derive(Debug, Default)]
pub struct Editors(Mutex<HashMap<u64, (Pid, Phase)>>);

impl Editors {
    /// Records an operation that guest `pid` is about to send. Returns whether it may overtake.
    pub(super) fn admit(&self, pid: Pid, operation: &Operation<'_>) -> bool {
        let (mut editors, awaits_key) = (self.0.lock(), operation.variant == Variant::NextKey);
        let edits = awaits_key
            || matches!(
                (operation.op, operation.variant),
                (HandleOp::Append, Variant::Plain) | (HandleOp::Poll, _)
            );
        let overtakes = edits && editors.get(&operation.handle) == Some(&(pid, Phase::Draws));

        if !overtakes {
            editors.retain(|handle, (editor, _)| *handle != operation.handle && *editor != pid);
        }
        if awaits_key {
            editors.insert(operation.handle, (pid, Phase::AwaitsKey));
        }
        overtakes
    }

    /// Records home's answer to the wait for a key.
    pub(super) fn arrived(&self, handle: u64, pid: Pid, key: Option<u8>) {
        let mut editors = self.0.lock();
        if editors.remove(&handle) == Some((pid, Phase::AwaitsKey))
            && key.is_some_and(|key| !COMMAND_KEYS.contains(&key))
        {
            editors.insert(handle, (pid, Phase::Draws));
        }
    }

    /// Records that guest `pid` changes a file.
    pub fn note_change(&self, pid: Pid) {
        self.0.lock().retain(|_, (editor, _)| *editor != pid);
    }

    pub(super) fn forget(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHELL: Pid = Pid::new(10);
    const OTHER: Pid = Pid::new(11);
    const TERMINAL: u64 = 1;

    fn echo_overtakes(key: u8, meanwhile: impl Fn(&Editors)) -> bool {
        let editors = Editors::default();
        let wait = Operation {
            variant: Variant::NextKey,
            ..Operation::new(HandleOp::Read, TERMINAL)
        };
        assert!(!editors.admit(SHELL, &wait));
        meanwhile(&editors);
        editors.arrived(TERMINAL, SHELL, Some(key));

        let overtakes = editors.admit(SHELL, &Operation::new(HandleOp::Append, TERMINAL));
        assert_eq!(editors.admit(SHELL, &wait), overtakes);
        overtakes
    }

    #[test]
    fn an_echo_overtakes_only_what_others_write_elsewhere() {
        let write = |pid, handle| {
            move |editors: &Editors| assert!(!editors.admit(pid, &Operation::new(HandleOp::Append, handle)))
        };
        assert!(echo_overtakes(b'a', write(OTHER, 2)));
        assert!(echo_overtakes(b'a', |editors| editors.note_change(OTHER)));

        assert!(!echo_overtakes(b'a', write(OTHER, TERMINAL)));
        assert!(!echo_overtakes(b'a', write(SHELL, 2)));
        assert!(!echo_overtakes(b'a', |editors| editors.note_change(SHELL)));
        assert!(!echo_overtakes(b'\r', |_| ()));
    }
}
