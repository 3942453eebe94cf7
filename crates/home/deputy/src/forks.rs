//! Forks the deputy when its guest forks.

use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;

use afield_home_sys::process::{self, Forked};
use afield_linux::{Errno, Pid};
use afield_proto::messages::FromDeputy;

use crate::channel::Channel;
use crate::children::Children;
use crate::main_loop::{MainLoop, Next};
use crate::{Deputy, Handles, caller_group, move_to_high_fd};

impl Deputy {
    /// Forks this deputy for a new child of the guest. Reports the result to the agent.
    pub(crate) fn fork(&self, lead: &mut MainLoop, id: u64, exit_signal: u32, sibling: bool) -> Next {
        let (agents, childs) = match UnixStream::pair() {
            Ok((agents, childs)) => (agents, move_to_high_fd(childs.into())),
            Err(error) => {
                let errno = Errno::of(&error).unwrap_or(Errno::EAGAIN);
                self.channel.send_message(id, &FromDeputy::Forked(Err(errno)));
                return Next::Same;
            }
        };

        let inventory = self.open_files.lock().inventory();
        let dispositions = *self.signals.dispositions();
        let delegated = self.open_files.readiness.delegated();
        let raw = sibling || exit_signal != libc::SIGCHLD as u32;

        self.workers.await_starting();
        let alone = raw.then(|| self.workers.quiesce());
        let sending = self.channel.lock();

        let forked = match raw {
            true => process::fork_raw(exit_signal, sibling),
            false => process::fork(),
        };
        if let Ok(forked) = forked {
            caller_group::hand_over(forked, agents.as_fd());
        }

        // Forward signals that arrived before or during the fork ahead of the reply. The child deputy did not
        // receive them, and the node compensates for that. It does receive later signals sent to its process
        // group.
        let answer = |result, descriptor| {
            sending.forward_signals();
            sending.send_control(id, &FromDeputy::Forked(result), descriptor);
        };

        match forked {
            Err(errno) => {
                answer(Err(errno), None);
                Next::Same
            }
            Ok(Forked::Parent(pid)) => {
                if !sibling {
                    self.children.register(pid);
                }
                answer(Ok(pid), Some(agents.as_fd()));
                Next::Same
            }
            Ok(Forked::Child) => {
                // These lock guards belong to the parent.
                std::mem::forget((alone, sending));
                afield_sync::forget_held_locks();
                let channel = process::adopt(childs.as_raw_fd());
                let mut keep: Vec<_> = inventory.iter().map(|handle| handle.number).collect();
                keep.push(channel.as_raw_fd());
                keep.extend(afield_home_sys::proc::saved_dir());
                keep.extend(caller_group::reports());
                keep.sort_unstable();
                process::close_all_but(&keep);
                std::mem::forget((agents, childs));
                let parts = self.config_for_child(channel, Handles::from_inventory(&inventory));
                match Self::build(parts, dispositions, raw || self.raw_forked) {
                    Ok(child) => {
                        child.open_files.readiness.inherit(delegated);
                        Next::Child(child, Box::new(lead.for_child()))
                    }
                    // The agent sees the channel close and kills the guest.
                    Err(_) => process::exit(process::EXIT_OWN_FAILURE.into()),
                }
            }
        }
    }
}

/// Undoes a fork by killing the child deputy without the guest noticing.
pub(crate) fn unfork(channel: &Channel, children: &Children, pid: Pid) {
    if !children.hide(pid) {
        // A sibling (`CLONE_PARENT`) cannot be reaped by this process.
        let _ = process::kill(pid, libc::SIGKILL);
        return;
    }

    let sending = channel.lock();
    sending.forward_signals();
    process::kill_and_reap(pid);
    sending.suppress_exit_signals(&[pid]);
}
