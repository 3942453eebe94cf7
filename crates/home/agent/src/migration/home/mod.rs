//! Home as the target of a migration: each guest is restored into its deputy's process.
//!
//! That is irreversible, so the agent first collects all memory, and a child of the deputy does a dry run
//! ([`restore`]). Then the deputy executes the program, and the agent replaces its memory and threads before
//! the first instruction.

mod clocks;
mod deputy;
mod restore;
mod seized;
mod sharing;
mod walks;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_abi::state::descriptors::DIRECTORY_WALK;
use afield_coordination::events;
use afield_deputy::terminal;
use afield_image::{PageBuffer, Stacks, ThreadId};
use afield_link::migration::Refusal;
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::arch::cpu::Cpu;
use afield_linux::{Errno, Pid, ptrace};
use afield_proto::activity::program_name;
use afield_proto::reports::{Explained, Moved, Progress};
use afield_proto::trips::Cause;
use afield_text::printable;
use tracing::debug;

use self::clocks::Pause;
use self::deputy::Guest;
use self::seized::Seized;
use self::sharing::SharedFiles;
use self::walks::find_recorded;
use super::driver::{Failure, Sink, Snapshot, Target};
use super::guest::deputy::Migration;
use super::node::Start;
use super::vacate::terminal_of;
use super::waiting::Check;
use super::{HOME, Migrator, MoveError, ReturnReason, Watcher, stopped};
use crate::process::deputies::DeputyEntry;
use crate::session::Session;
use crate::stats::returned::Expected;

/// A callback that receives the threads of the migrated processes after they are restored at home and before
/// they resume.
pub(crate) type BeforeResume<'a> = dyn FnMut(&[ThreadId]) -> Result<(), FailedCall> + 'a;

/// A system call that must return `errno` after its caller has migrated home. Normally the call that
/// triggered the migration is restarted. But `ptrace`, for example, must fail unless both tracer and tracee
/// could migrate home.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedCall {
    pub(crate) call: u32,
    pub(crate) errno: Errno,
}

/// Whether a move is refused if the guest has recorded a node's device number for an open regular file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordedFiles {
    Ignore,
    Check,
    /// The move has been refused for that reason.
    Found,
}

pub(super) struct Home<'a, 'b> {
    migrator: &'a Migrator,
    /// The session with the node that the guests are leaving.
    session: &'a Arc<Session>,
    /// The deputy of the process named in the migration request. Other processes may migrate along because
    /// they share its memory.
    named: &'a DeputyEntry,
    why: ReturnReason<'a>,
    before_it_runs: Option<&'a mut BeforeResume<'b>>,
    pub(super) files: RecordedFiles,
    group: Group<'a>,
}

/// The state of processes that migrate home together. A process is in `created` while its memory arrives, in
/// `completed` when it is ready to be restored, and in `threads` afterwards.
#[derive(Default)]
struct Group<'a> {
    precopy: PageBuffer,
    created: HashMap<Pid, (Migration<'a>, Snapshot, VecDeque<Vec<u8>>)>,
    completed: HashMap<Pid, (Migration<'a>, Guest)>,
    seized: HashMap<Pid, Seized>,
    /// The restored threads, starting with those of the process whose migration was requested. `outer` is a
    /// thread's id at home, `inner` its id on the node.
    threads: Vec<ThreadId>,
    shared: SharedFiles,
    pauses: Vec<Pause>,
    explained: HashMap<Pid, (Option<Explained>, Expected<'a>)>,
}

impl<'a, 'b> Home<'a, 'b> {
    pub(super) fn new(
        migrator: &'a Migrator,
        session: &'a Arc<Session>,
        named: &'a DeputyEntry,
        why: ReturnReason<'a>,
        before_it_runs: Option<&'a mut BeforeResume<'b>>,
    ) -> Self {
        Self {
            migrator,
            session,
            named,
            why,
            before_it_runs,
            files: RecordedFiles::Ignore,
            group: Group::default(),
        }
    }

    /// Tells the user of the job's first unrequested move. Drains and memory pressure have their own notices.
    fn announce(&self) {
        let guest = self.named;
        if !matches!(self.why, ReturnReason::Asked | ReturnReason::Drained)
            && !guest.status.lock().mobility.crashes
            && let Some(path) = terminal_of(guest.job)
            && guest.job_record.announces_move.swap(false, Ordering::Relaxed)
        {
            let name = printable(program_name(&guest.command()));
            let text = format!(
                "{name} ({}) has moved home from {}{}",
                guest.pid,
                self.session.link.name(),
                self.why.text()
            );
            terminal::print_to(&path, &text);
        }
    }
}

impl Target for Home<'_, '_> {
    fn name(&self) -> &str {
        HOME
    }

    fn cpu(&self) -> Cpu {
        afield_image::local_cpu()
    }

    /// Returns whether to copy a guest's memory home while the guest still runs. Only migrations requested by
    /// the user do this. Automatic migrations gain little: a guest that migrates to make a system call is
    /// blocked anyway, and one that mostly waits for home writes little memory.
    fn wants_precopy(&self) -> bool {
        matches!(self.why, ReturnReason::Asked)
    }

    fn prepare(&mut self, _: Snapshot, _: &Check<'_>) -> Result<(), MoveError> {
        Ok(())
    }

    fn create(
        &mut self,
        deputy: &Arc<DeputyEntry>,
        snapshot: Snapshot,
        _: &Check<'_>,
    ) -> Result<(), Failure> {
        seized::refuse_traced(deputy.pid)?;

        let is_renumbered =
            (snapshot.guest.spawn.devices.as_deref()).is_none_or(|numbers| !numbers.is_empty());
        // A program may hold a device number in a form that no search finds, as `tar` does for the links that it creates last.
        if is_renumbered
            && matches!(self.why, ReturnReason::Waits(_))
            && (!is_launcher(deputy) || snapshot.guest.spawn.descriptors.iter().any(is_directory))
        {
            self.files = RecordedFiles::Found;
            return Err("its device numbers would change".into());
        }

        let (pid, explained) = (deputy.pid, self.session.reports.explain(deputy.pid));
        let expected = self.migrator.returned.expect(std::slice::from_ref(&explained));
        self.group.explained.insert(pid, (explained, expected));
        self.group.shared.announce(&snapshot.guest);
        let member = Migration {
            source: self.session,
            deputy: Arc::clone(deputy),
        };
        self.group
            .created
            .insert(pid, (member, snapshot, VecDeque::new()));
        Ok(())
    }

    fn write(
        &mut self,
        pid: Pid,
        _: &Check<'_>,
        read: impl FnOnce(&mut Sink<'_>) -> Result<(), MoveError>,
    ) -> Result<(), MoveError> {
        let Some((_, Snapshot { image, .. }, pieces)) = self.group.created.get_mut(&pid) else {
            return read(&mut |piece| {
                let stored = self.group.precopy.insert(std::mem::take(piece));
                stored.map_err(MoveError::system("its memory"))
            });
        };
        // A private mapping of a memfd must be filled after the memfd itself.
        let present = image
            .present
            .as_deref()
            .filter(|_| !image.files.iter().any(|file| file.memory));
        read(&mut |piece| {
            let rest = self
                .group
                .precopy
                .merge(std::mem::take(piece), present.unwrap_or_default());
            pieces.extend(rest.map_err(MoveError::system("its memory"))?);
            Ok(())
        })
    }

    fn complete(&mut self, pid: Pid, _: &Check<'_>) -> Result<(), Refusal> {
        let group = &mut self.group;
        let (member, mut snapshot, pieces) = group.created.remove(&pid).ok_or(MoveError::NOT_ARRIVED)?;
        group
            .pauses
            .extend(Pause::plan(pid, &mut snapshot.image, Pause::limit(self.why))?);

        let precopy = std::mem::take(&mut group.precopy).into_chunks();
        let (guest, memory) = (
            (&snapshot.guest.spawn, &snapshot.image),
            precopy.iter().chain(&pieces),
        );
        if let Some(number) = find_recorded(guest, memory.clone(), Stacks::Search, is_directory) {
            // A program that lists a single directory, as Python does for an import, soon closes it.
            return Err(Refusal {
                may_be_temporary: true,
                ..Refusal::new(DIRECTORY_WALK.refusal(format_args!("descriptor {number}")))
            });
        }
        if self.files == RecordedFiles::Check
            && let Some(number) = find_recorded(guest, memory, Stacks::Skip, |open| !is_directory(open))
        {
            self.files = RecordedFiles::Found;
            return Err(Refusal::new(format!(
                "it has recorded a node's device number for the file at descriptor {number}, and may not recognize \
                 the file at home; use `--force` if it does not compare that number, or start it with `afield run --portable`"
            )));
        }

        let mut guest = member.unpack(snapshot, precopy, pieces, &mut group.shared)?;
        member.rehearse(&mut guest)?;
        group.completed.insert(pid, (member, guest));
        Ok(())
    }

    fn secure(&mut self, watcher: &mut Watcher<'_>) -> Result<(), MoveError> {
        if let Some(notice) = self.group.pauses.iter().find_map(|pause| pause.notice()) {
            watcher(Progress::Waiting(notice))?;
        }

        for (&pid, (member, _)) in &self.group.completed {
            stopped::detach(&self.session.guests, &member.deputy);
            self.group.seized.insert(pid, Seized::new(&member.deputy)?);
        }

        let mut members = self.group.completed.values();
        match members.any(|(member, _)| !self.session.guests.may_come_home(&member.deputy)) {
            true => Err(MoveError::EndedMeanwhile),
            false => Ok(()),
        }
    }

    fn install(&mut self, pid: Pid) -> Result<(), MoveError> {
        let (member, guest) = self.group.completed.remove(&pid).ok_or(MoveError::NOT_ARRIVED)?;
        self.group
            .seized
            .remove(&pid)
            .ok_or(MoveError::NOT_ARRIVED)?
            .keep();
        let threads = member.restore(guest)?;
        let at = if pid == self.named.pid {
            0
        } else {
            self.group.threads.len()
        };
        self.group.threads.splice(at..at, threads);
        Ok(())
    }

    fn run(&mut self, pids: &[Pid]) -> Vec<Start> {
        std::mem::take(&mut self.group.shared).seal(pids);
        if pids.contains(&self.named.pid) {
            self.announce();
        }

        // The agent must not exit for lack of guests during a pause.
        let _busy = self.migrator.connections.activity.begin();
        let hook = self
            .before_it_runs
            .as_mut()
            .filter(|_| pids.contains(&self.named.pid));
        self.group
            .run(hook.and_then(|hook| hook(&self.group.threads).err()));
        Vec::new()
    }

    fn record(&mut self, pid: Pid, moved: &mut Moved) {
        match self.why {
            ReturnReason::Call(call) if pid == self.named.pid => moved.for_call = Some(call.to_owned()),
            ReturnReason::Waits(loss) => moved.loss = Some(loss),
            _ => {}
        }
        let text = format!("home from {}{}", moved.from, self.why.text());
        self.session
            .reports
            .journal()
            .record(events::Kind::Move, pid, text);
        if let Some((Some(mut explained), _expected)) = self.group.explained.remove(&pid) {
            HOME.clone_into(&mut explained.node);
            explained.moves.0 += 1;
            explained.moves.1.push(moved.clone());
            self.migrator.returned.add(explained);
        }

        if let Some(node) = self.named.job_record.lost_with.get()
            && pid == self.named.job
        {
            self.migrator.fail_at_exit(pid, node);
        }
    }

    /// Handles the failure of a migration home. If the guest was migrating to make a system call that only
    /// works at home, reports the failure and marks the guest as staying on its node. Must run before the
    /// guest resumes, because the system call then fails and the guest may exit at once.
    fn give_up(&mut self, refusal: &Refusal) {
        if let ReturnReason::Call(call) = self.why {
            self.session
                .guests
                .end_on_error(
                    self.session
                        .guests
                        .notices()
                        .explain_stay(self.named.pid, call, &refusal.why),
                );
            let mobility = &mut self.named.status.lock().mobility;
            (mobility.stays, mobility.refusal) = (true, Some(refusal.why.clone()));
        }
    }

    fn discard(&mut self) {
        self.group = Group::default();
    }
}

impl Group<'_> {
    /// Resumes the threads restored at home. If a thread was in the system call named by `fails`, the call
    /// returns the given errno instead of restarting.
    fn run(&self, fails: Option<FailedCall>) {
        for thread in &self.threads {
            if let Some(FailedCall { call, errno }) = fails
                && let Ok(registers) = ptrace::registers(thread.outer)
                && registers.system_call() == Some(call)
            {
                let registers = registers.after_call(errno.negated());
                if let Err(error) = ptrace::set_registers(thread.outer, &registers) {
                    debug!("registers of {}: {error}", thread.outer);
                }
            }
            // An error means that the thread has been killed meanwhile.
            let _ = ptrace::set_options(thread.outer, 0);
        }

        self.pauses.iter().for_each(|pause| pause.wait());
        // Detach only after clearing `PTRACE_O_EXITKILL` on all threads: the process may crash as soon as one
        // runs, and a kill would truncate its core dump.
        for thread in &self.threads {
            afield_image::monitor::detach(thread.outer);
        }
    }
}

/// Returns whether a guest mainly starts other programs. Its job can place those only if it runs natively.
fn is_launcher(guest: &DeputyEntry) -> bool {
    /// Many programs start a single helper, for example to compress their output.
    const FORKS_MIN: u64 = 2;
    const CHANGES_PER_FORK_MAX: u64 = 8;

    let forks = u64::from(guest.status.lock().program.fork_count);
    let changes = guest.tally.lock().by_cause()[Cause::Change as usize].trips;
    forks >= FORKS_MIN && changes <= CHANGES_PER_FORK_MAX * forks
}

/// Returns whether a descriptor has the `O_DIRECTORY` flag.
///
/// afield does not migrate a guest home merely for speed while it has a directory open. The directory's
/// device number would change, which can break a program that is walking a directory tree.
fn is_directory(descriptor: &Descriptor) -> bool {
    match descriptor.object {
        Inherited::File { flags, .. } | Inherited::Path { flags, .. } => {
            flags & libc::O_DIRECTORY as u32 != 0
        }
        _ => false,
    }
}
