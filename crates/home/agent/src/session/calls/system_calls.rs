//! Passes a guest's forwarded system calls to its deputy.

use std::sync::Arc;

use afield_abi::syscalls::{self, Arg, nr};
use afield_link::frame::{Frame, Kind};
use afield_link::wire::{self, CallContext, CallHeader};
use afield_linux::{Errno, Pid};
use afield_proto::trips::Operation;
use afield_streams::backlog::Disposition;

use super::{Calls, home_calls};
use crate::process::deputies::DeputyEntry;
use crate::process::servers::ServerUse;
use crate::session::error::SessionError;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::guests::pending::Outstanding;

/// A system call that a node has forwarded.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub id: u64,
    pub header: &'a CallHeader,
    pub context: CallContext,
    /// What follows the header.
    pub data: &'a [u8],
}

impl Calls {
    pub(crate) fn pass_call(&self, frame: &Frame) -> Result<(), SessionError> {
        let (header, data) = wire::split::<CallHeader>(&frame.payload, "call")?;
        let (number, context) = (header.number.get(), header.context.get()?);
        let call = Call {
            id: frame.id,
            header,
            context,
            data,
        };

        // The deputy may just have been killed. Kill the guest first, so that the reply does not resume it.
        let Some(deputy) = self.guests.deputy(header.pid.get()) else {
            self.link.node().kill(header.pid.get())?;
            return self.guests.replies().fail_call(frame.id, Errno::EINTR);
        };
        if let Some(result) = self.ask_to_share(&deputy, &call) {
            return result;
        }
        if home_calls::is_sharing(header) {
            return self.share_at_home(&deputy, &call);
        }

        if let Some(errno) = home_calls::refusal(header) {
            return self.call_home(&deputy, &call, errno);
        }

        let operation = Operation::call(number);
        let passing = self.guests.streams().pass_call(header, frame.id, &frame.payload);
        match passing {
            Disposition::Kept => return Ok(()),
            Disposition::TooMuch => return Err(SessionError::flooded()),
            Disposition::Ended(writers) => return self.guests.replies().end_stream(frame.id, writers),
            _ => {}
        }

        deputy.count_home_call(operation, frame.payload.len());
        self.note_effects(&deputy, &call)?;
        if (number, context) == (nr::SETPGID, CallContext::TargetHasExecuted)
            && let Some(errno) = refuse_group(self.guests.deputies(), &deputy, header)
        {
            return self.guests.replies().fail_call(frame.id, errno);
        }

        let arguments = header.arguments.map(|argument| argument.get());
        self.lend_arguments(&deputy, number, arguments)?;

        self.facts.watch_call(deputy.pid, number, arguments);
        self.guests
            .pending()
            .insert(frame.id, Outstanding::Call(Arc::clone(&deputy), operation))?;
        match self.admission.admit(&deputy, frame)? {
            Some(payload) => self
                .guests
                .channels()
                .deliver(&deputy, Kind::Call, frame.id, &payload),
            None => Ok(()),
        }
    }

    /// Records what a call is about to change, where the agent's shortcuts depend on it.
    fn note_effects(&self, deputy: &DeputyEntry, call: &Call<'_>) -> Result<(), SessionError> {
        let Call { header, context, .. } = *call;
        let number = header.number.get();
        let [first, second] = [0, 1].map(|index: usize| header.arguments[index].get());
        if changes_rights(number) && !is_harmless(number, first) {
            /// `SECBIT_NOROOT`, the `PR_SET_SECUREBITS` flag that stops uid 0 from gaining capabilities on
            /// `execve`.
            const NO_ROOT: u64 = 1;
            self.export.files().callers.set_mixed_credentials();
            if matches!(number, nr::CAPSET | nr::PRCTL) {
                self.link.node().rights_differ()?;
            }
            if number == nr::PRCTL && first as i32 == libc::PR_SET_SECUREBITS {
                deputy.status.lock().program.no_root = second & NO_ROOT != 0;
            }
        }

        if let CallContext::AclOf(inode) = context {
            self.files.prefetch().sibling_acls(inode)?;
        }
        if number == nr::RT_SIGACTION {
            deputy.job_record.set_reports_stops(false);
        }
        if matches!(number, nr::KILL | nr::PIDFD_SEND_SIGNAL) && second as i32 == libc::SIGSTOP {
            deputy.status.lock().has_sent_stop = true;
        }
        if number == nr::INOTIFY_ADD_WATCH {
            self.export
                .files()
                .cache
                .guest_watches
                .add(first, header.arguments[2].get() as u32);
        }

        // The deputy rejects a malformed call.
        if number == nr::CONNECT
            && let Ok([address]) = wire::decode_buffers(header.buffers.get(), call.data).as_deref()
        {
            self.note_connection(deputy, address.data);
        }
        Ok(())
    }

    fn note_connection(&self, deputy: &DeputyEntry, address: &[u8]) {
        let job = &deputy.job_record;
        if let Some(server) = ServerUse::of(address, &self.export.resources()) {
            job.server_use.get_or_init(|| server);
        }

        // A restricted node may be able to read the job's output, and so would learn of home's processes.
        if let Some(adviser) = job.adviser.get().filter(|_| !self.export.view().is_restricted()) {
            let (guests, pid) = (Arc::clone(&self.guests), job.pid);
            let show = move |text| guests.end_on_error(guests.notices().notice_once(pid, text));
            adviser.sockets.examine(address, show);
        }
    }

    /// Gives the deputy the descriptors among a call's arguments that its guest has received from another.
    fn lend_arguments(
        &self,
        deputy: &Arc<DeputyEntry>,
        number: u32,
        arguments: [u64; 6],
    ) -> Result<(), SessionError> {
        if !self.shared.is_empty() {
            let shape = syscalls::row(number).map(|row| row.shape(&arguments));
            for (argument, handle) in shape.into_iter().flatten().zip(arguments) {
                if *argument == Arg::Fd {
                    self.shared.lend(deputy, handle)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether system call `number` can change a guest's credentials, and thus its file access. `prctl`
/// counts because its capability options are forwarded to home.
pub(super) fn changes_rights(number: u32) -> bool {
    matches!(
        number,
        nr::SETUID
            | nr::SETGID
            | nr::SETREUID
            | nr::SETREGID
            | nr::SETRESUID
            | nr::SETRESGID
            | nr::SETFSUID
            | nr::SETFSGID
            | nr::SETGROUPS
            | nr::CAPSET
            | nr::PRCTL
    )
}

/// Returns true for a `prctl` call whose `option` does not affect the guest's capabilities. Returns false for
/// all other system calls.
fn is_harmless(number: u32, option: u64) -> bool {
    let rights = [
        libc::PR_CAPBSET_DROP,
        libc::PR_SET_SECUREBITS,
        libc::PR_CAP_AMBIENT,
    ];
    number == nr::PRCTL && !rights.contains(&(option as i32))
}

/// Returns the errno of a `setpgid` whose target has called `execve`, if that target is the caller's child. Home's
/// kernel would allow the call, because it never saw the `execve`.
fn refuse_group(deputies: &DeputyTable, deputy: &DeputyEntry, header: &CallHeader) -> Option<Errno> {
    let [target, group] = [0, 1].map(|index: usize| header.arguments[index].get() as i32);
    let child = deputies.get(Pid::new(u32::try_from(target).ok()?))?;
    if child.parent != Some(deputy.pid) {
        return None;
    }
    let session = afield_home_sys::process::session;
    Some(match () {
        () if group < 0 => Errno::EINVAL,
        () if session(child.pid) != session(deputy.pid) => Errno::EPERM,
        () => Errno::EACCES,
    })
}
