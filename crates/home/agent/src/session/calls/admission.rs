//! Checks a node's requests before deputies execute them. The access rules of both the job and the node
//! apply. This module also resolves the paths in each request.

use std::borrow::Cow;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_confine::files::{PathOpener, stored_path};
use afield_confine::processes::JobMembership;
use afield_confine::requests::{RequestFilter, Verdict, allows_procedure};
use afield_confine::targets;
use afield_file_service::files::FileService;
use afield_link::control::HOME_INTERFACE;
use afield_link::frame::{Frame, Kind};
use afield_link::identity::Anchor;
use afield_link::wire::CallHeader;
use afield_linux::{Errno, Pid};
use afield_proto::messages::ToDeputy;
use afield_view::Guard;
use zerocopy::FromBytes;

use super::shared::SharedObjects;
use crate::process::deputies::DeputyEntry;
use crate::process::jailed::jail_of;
use crate::session::error::SessionError;
use crate::session::export::loan::Loan;
use crate::session::export::{Export, node_directories};
use crate::session::guests::Guests;
use crate::session::reports::Reports;

/// Maximum number of paths in one request forwarded to a deputy. Each path costs one descriptor in the agent
/// and one in the deputy.
const PATHS_MAX: usize = 256;

/// Applies one session's access rules.
#[derive(Debug)]
pub(crate) struct Admission {
    number: u64,
    guard: Arc<Guard>,
    loan: Arc<Loan>,
    files: Arc<FileService>,
    guests: Arc<Guests>,
    reports: Arc<Reports>,
    shared: Arc<SharedObjects>,
}

impl Admission {
    pub(crate) fn new(
        number: u64,
        export: &Export,
        guests: &Arc<Guests>,
        reports: &Arc<Reports>,
        shared: &Arc<SharedObjects>,
    ) -> Self {
        Self {
            number,
            guard: Arc::clone(export.guard()),
            loan: Arc::clone(export.confinement().loan()),
            files: Arc::clone(export.files()),
            guests: Arc::clone(guests),
            reports: Arc::clone(reports),
            shared: Arc::clone(shared),
        }
    }

    /// Returns whether the agent must inspect the node's forwarded calls before deputies execute them. For
    /// example, `--hide` needs access checks, and `--encrypt` needs path translation.
    fn is_filtered(&self) -> bool {
        let view = self.guard.view();
        view.confines() || !view.encrypt.is_empty() || view.private_tmp.is_some()
    }

    /// Sends `deputy` the access restrictions, such as `--hide`, that apply to guests on this session. Does
    /// nothing if they were already sent.
    pub(crate) fn confine(&self, deputy: &DeputyEntry) -> Result<(), SessionError> {
        if self.is_filtered() {
            // The lock keeps another thread's request from overtaking the message.
            let mut status = deputy.status.lock();
            if status.sent.confined_by.replace(self.number) != Some(self.number) {
                self.guests
                    .channels()
                    .tell(deputy, &ToDeputy::Confine(Box::new(self.guard.view().clone())))?;
            }
        }
        Ok(())
    }

    /// Checks a forwarded system call or descriptor operation against the guest's access rules. Returns the
    /// payload to pass to the deputy. Returns `None` if this function has already answered the request, for
    /// example with a denial.
    pub(crate) fn admit<'a>(
        &self,

        deputy: &Arc<DeputyEntry>,
        frame: &'a Frame,
    ) -> Result<Option<Cow<'a, [u8]>>, SessionError> {
        if let Err(errno) = node_directories::check_paths(&self.loan.resources(), &self.files, deputy, frame)
        {
            return self.guests.replies().fail_pending(frame, errno).map(|()| None);
        }
        if !self.is_filtered() {
            let is_pending = frame.kind != Kind::Call || self.send_anchor(deputy, frame)?;
            return Ok(is_pending.then_some(Cow::Borrowed(&frame.payload)));
        }

        self.confine(deputy)?;
        if self.answer_getcwd(deputy, frame)? {
            return Ok(None);
        }

        let has_deputy = |pid| self.is_in_job(deputy, pid);
        let filter = RequestFilter {
            guard: &self.guard,
            job: JobMembership {
                caller: deputy.pid,
                has_deputy: &has_deputy,
            },
        };
        let (mut payload, mut resolved) = (frame.payload.clone(), Vec::new());
        let verdict = self.reports.reporting_denials(deputy.pid, || {
            let verdict = match frame.kind {
                Kind::Call => filter.call(&mut payload)?,
                _ => filter.operation(&mut payload)?,
            };
            targets::rewrite(frame.kind, &payload, &mut |target| {
                if resolved.len() == PATHS_MAX {
                    return Err(Errno::ETOOMANYREFS);
                }
                let directory = deputy.status.lock().directory.entered.clone();
                resolved.push(self.files(deputy).resolve(target, directory.as_deref())?);
                Ok(Vec::new())
            })?;
            Ok::<_, Errno>(verdict)
        })?;
        if verdict == Ok(Verdict::Forward) {
            for (file, name) in resolved {
                self.guests.channels().send_message(
                    deputy,
                    frame.id,
                    &ToDeputy::Resolved { name },
                    Some(file),
                )?;
            }
            return Ok(Some(Cow::Owned(payload)));
        }

        self.guests
            .replies()
            .fail_pending(frame, verdict.err().unwrap_or(Errno::SUCCESS))
            .map(|()| None)
    }

    /// Gives the deputy the open file at which a call's path starts, if any. Returns `false` if it has failed the
    /// call instead.
    fn send_anchor(&self, deputy: &Arc<DeputyEntry>, frame: &Frame) -> Result<bool, SessionError> {
        let (mut handle, mut file) = (None, None);
        let found = targets::rewrite_anchor(&frame.payload, |anchor| {
            match anchor {
                Anchor::Handle(number) => handle = Some(number),
                Anchor::Inode(inode) => file = Some(self.files.tree.path_descriptor(inode)?),
            }
            Ok(Vec::new())
        });

        if let Some(handle) = handle {
            self.shared.lend(deputy, handle)?;
        }
        if file.is_some() {
            self.guests.channels().send_message(
                deputy,
                frame.id,
                &ToDeputy::Resolved { name: None },
                file,
            )?;
        }

        if let Err(errno) = found {
            self.guests.replies().fail_pending(frame, errno)?;
        }
        Ok(found.is_ok())
    }

    /// Answers a guest's `getcwd` if its deputy would return the wrong path. With `--scratch`, for example, a
    /// directory can be stored under a different path than the guest sees. Returns `false` if the request is left
    /// to the deputy.
    fn answer_getcwd(&self, deputy: &DeputyEntry, frame: &Frame) -> Result<bool, SessionError> {
        let size = match CallHeader::ref_from_prefix(&frame.payload) {
            Ok((header, _)) if frame.kind == Kind::Call && header.number.get() == nr::GETCWD => {
                header.arguments[1].get()
            }
            _ => return Ok(false),
        };
        let entered = deputy.status.lock().directory.entered.clone();
        let initial = || {
            Some(Arc::new(OwnedFd::from(
                std::fs::File::open(format!("/proc/{}/cwd", deputy.pid)).ok()?,
            )))
        };

        // A jailed deputy cannot follow its guest into a directory that the node has created in `/tmp`.
        let jailed = entered
            .as_ref()
            .filter(|_| jail_of(deputy).is_some())
            .and_then(|directory| {
                Some((
                    stored_path(directory).ok()?,
                    rustix::fs::fstat(directory).ok()?.st_nlink > 0,
                ))
            });

        let shown = || {
            self.files
                .tree
                .shown_as(entered.or_else(initial)?)
                .map(|shown| (shown.path, shown.is_linked))
        };
        let Some((path, is_linked)) = jailed.or_else(shown) else {
            return Ok(false);
        };

        let path = [path.as_os_str().as_encoded_bytes(), &[0]].concat();
        match is_linked {
            false => self.guests.replies().fail_pending(frame, Errno::ENOENT)?,
            true if path.len() as u64 > size => self.guests.replies().fail_pending(frame, Errno::ERANGE)?,
            true => self.guests.replies().complete_pending_call(frame.id, &path)?,
        }
        Ok(true)
    }

    /// Checks that a guest may open the FUSE inode `inode` with `flags`. Returns an `O_PATH` descriptor through
    /// which the guest's deputy can open the file, or an errno.
    pub(crate) fn open(
        &self,
        deputy: &DeputyEntry,
        inode: u64,
        flags: u32,
    ) -> Result<Result<OwnedFd, Errno>, SessionError> {
        if !self.guard.view().has_layers() {
            return Ok(self.files.tree.path_descriptor(inode));
        }
        self.confine(deputy)?;
        self.reports.reporting_denials(deputy.pid, || {
            self.files(deputy).open(inode, flags).map_err(Errno::from)
        })
    }

    /// Checks that the node may call the RPC with number `operation`. A node with `restrict = true` may call only
    /// some of home's RPCs.
    pub(crate) fn check_procedure(&self, operation: u16) -> Result<(), SessionError> {
        let name = HOME_INTERFACE
            .operations
            .get(usize::from(operation))
            .map_or("", |row| row.name);
        match self.guard.view().is_restricted() && !allows_procedure(name) {
            true => Err(SessionError::Violation(format!(
                "a restricted node may not call `{name}`"
            ))),
            false => Ok(()),
        }
    }

    fn files(&self, deputy: &DeputyEntry) -> PathOpener<'_> {
        PathOpener {
            service: &self.files,
            guard: &self.guard,
            pid: deputy.pid,
        }
    }

    /// Returns whether process `pid` belongs to the same job as `caller`. If `caller` is sandboxed at home, the
    /// job consists of the processes in that sandbox. Otherwise it consists of the job's guests on all nodes.
    fn is_in_job(&self, caller: &DeputyEntry, pid: Pid) -> bool {
        if let Some(jail) = jail_of(caller) {
            return jail.contains(pid);
        }
        self.guests.find_deputy(pid).is_some_and(|other| {
            let supervisors = caller
                .job_record
                .supervisor
                .as_ref()
                .zip(other.job_record.supervisor.as_ref());
            other.job == caller.job || supervisors.is_some_and(|(one, other)| Arc::ptr_eq(one, other))
        })
    }
}
