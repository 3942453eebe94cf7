//! Makes the locks on [lock files](names) in the job's `TMPDIR` exclude home's processes.
//!
//! Before the node's kernel executes a member's call, init takes the same lock on that name in home's temporary directory: the
//! *mirror*. The kernel still decides among the members, and still ends their locks. Nothing reports that, so init polls.
//!
//! | case | difference |
//! |---|---|
//! | A lock ends with `close` or with its process, while the job continues. | Home's ends up to `RELEASE_INTERVAL` later. |
//! | Home lacks the file's directory, or the job may not open the file there. | The lock excludes only the container's processes. |
//! | Two jobs of a container share a record lock, and one makes it exclusive. | That waits until both have released it. |
//! | The file's contents, such as the holder's pid | Each side has its own. |

mod names;
mod twins;

use std::ffi::OsStr;
use std::io;
use std::mem::offset_of;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use afield_guests::contained::MemberCall;
use afield_guests::contained::locks::{LockAction, LockKind, LockMode, LockRequest};
use afield_guests::sys::memory;
use afield_link::wire::plain_error;
use afield_linux::Errno;
use afield_linux::proc::{self, Call, Stat};
use afield_sync::Mutex;

use self::twins::{HomeFile, JobFile, identity, try_flock};
use super::Init;
use super::calls::{self, EXECUTE, SUCCESS, Verdict};

/// How often init checks whether the members still hold a lock.
const RELEASE_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of home's files that are removed with the job's. Any further ones stay, empty.
const CREATED_MAX: usize = 1024;
/// How often one attempt follows a file that its holders at home keep replacing.
const REOPENINGS_MAX: usize = 4;
/// The fields of `/proc/PID/stat` with the time in user and in kernel mode.
const TIME_FIELDS: [usize; 2] = [14, 15];
/// A thread whose times have grown by this many ticks has run for a whole one.
const TICKS_MIN: u64 = 3;

pub(super) struct Locks {
    /// The job's temporary directory and home's.
    directories: Option<(PathBuf, PathBuf)>,
    /// Held while home answers, so that a mirror changes in the order of the members' calls.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    mirrors: Vec<Mirror>,
    /// Whether a thread polls them.
    is_polled: bool,
    /// The names that init has created at home.
    created: Vec<PathBuf>,
}

struct Mirror {
    /// The identity of the job's file, and the kind of lock.
    key: ((u64, u64), LockKind),
    job: JobFile,
    home: HomeFile,
    mode: LockMode,
    /// The calls that the kernel may have yet to execute, each with the CPU time of its thread until then.
    granted: Vec<(MemberCall, u64)>,
}

/// A member's call on a lock file.
struct Attempt<'a> {
    call: &'a MemberCall,
    request: LockRequest,
    /// A duplicate of the member's descriptor.
    descriptor: OwnedFd,
    status: std::fs::Metadata,
    name: PathBuf,
    at_home: PathBuf,
    /// Home's file stays open while another process holds its lock.
    opened: Option<HomeFile>,
}

impl Locks {
    pub fn new(directories: Option<(PathBuf, PathBuf)>) -> Self {
        let state = Mutex::default();
        Self { directories, state }
    }

    /// Releases what the members no longer hold. After the last, also removes the files at home that only stood for removed ones.
    pub fn end_job(&self, has_members: bool) -> io::Result<()> {
        let mut state = self.state.lock();
        state.release()?;

        let Some((own, homes)) = self.directories.as_ref().filter(|_| !has_members) else {
            return Ok(());
        };
        for name in state.created.iter().filter(|name| !own.join(name).exists()) {
            let file = HomeFile::open(&homes.join(name), None);
            if let Err(errno) = file.and_then(|file| file.iter().try_for_each(HomeFile::remove_if_unused)) {
                tracing::debug!("an empty lock file {} stays at home: {errno}", name.display());
            }
        }
        Ok(())
    }
}

impl State {
    /// Weakens each mirror to the lock that the members have.
    fn release(&mut self) -> Result<(), Errno> {
        for mirror in &mut self.mirrors {
            mirror.granted.retain(|(call, ticks)| may_be_in(call, *ticks));
            if mirror.granted.is_empty() {
                mirror.weaken(mirror.job.mode(mirror.key.1)?)?;
            }
        }
        self.mirrors.retain(|mirror| mirror.mode != LockMode::Unlocked);
        Ok(())
    }
}

impl Mirror {
    fn weaken(&mut self, mode: LockMode) -> Result<(), Errno> {
        if mode < self.mode {
            self.home.set(self.key.1, mode)?;
            self.mode = mode;
        }
        Ok(())
    }
}

/// Handles `flock`, and `fcntl` for a record lock.
pub(super) fn lock(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    let Some(request) = LockRequest::of(call.tid, call.number, &call.arguments) else {
        return EXECUTE;
    };
    let descriptor = calls::descriptor(call)?;
    if request.kind == LockKind::Flock && init.mounts.type_at_home(&descriptor)?.is_some() {
        return calls::lock_directory(init, call, &descriptor);
    }
    let Some(mut attempt) = Attempt::new(&init.locks, call, request, descriptor)? else {
        return EXECUTE;
    };

    let verdict = calls::repeat_lock(init, call, request.action == LockAction::Wait, || {
        attempt.run(init)
    });
    verdict.map_err(|errno| match errno {
        Errno::EAGAIN => errno,
        _ => {
            init.tell_user(format!(
                "a lock in the container's TMPDIR must also exclude home's processes, but {} cannot be locked there: {}; \
                 repair or remove that file",
                attempt.at_home.display(),
                plain_error(errno)
            ));
            Errno::ENOLCK
        }
    })
}

impl<'a> Attempt<'a> {
    /// Returns `None` if the lock concerns only the container.
    fn new(
        locks: &Locks,
        call: &'a MemberCall,
        request: LockRequest,
        descriptor: OwnedFd,
    ) -> Result<Option<Self>, Errno> {
        let path = calls::path_of(&descriptor)?;
        let Some((own, homes)) = &locks.directories else {
            return Ok(None);
        };
        let Ok(name) = Path::new(OsStr::from_bytes(&path)).strip_prefix(own) else {
            return Ok(None);
        };

        let status = std::fs::metadata(calls::link_to(&descriptor))?;
        let is_shared = match name.as_os_str().is_empty() {
            true => request.kind == LockKind::Flock,
            false => status.is_file() && status.nlink() > 0 && names::is_lock_file(own, name, call.tid),
        };
        Ok(is_shared.then(|| Self {
            call,
            request,
            descriptor,
            status,
            name: name.to_owned(),
            at_home: homes.join(name),
            opened: None,
        }))
    }

    /// Fails with `EAGAIN` while the lock is another's.
    fn run(&mut self, init: &Arc<Init>) -> Verdict {
        let LockRequest { kind, mode, action } = self.request;
        let (key, tid) = ((identity(&self.status), kind), self.call.tid);
        let mut state = init.locks.state.lock();
        for mirror in &mut state.mirrors {
            mirror.granted.retain(|(call, _)| call.tid != tid);
        }

        // The lock ends here, so that it has ended at home too when the call returns. Linux also converts an `flock` by ending it.
        if let Some(mirror) = state.mirrors.iter_mut().find(|it| it.key == key) {
            let is_unlock = mode == LockMode::Unlocked && action != LockAction::Test;
            match kind {
                LockKind::Flock if is_unlock || mode > mirror.mode => {
                    try_flock(&self.descriptor, LockMode::Unlocked)?
                }
                LockKind::Record
                    if is_unlock && mirror.granted.is_empty() && mirror.job.is_held_by(self.call.pid)? =>
                {
                    mirror.weaken(mode)?
                }
                _ => {}
            }
        }
        state.release()?;

        let granted = (*self.call, ticks_of(self.call).unwrap_or_default());
        match state.mirrors.iter_mut().find(|it| it.key == key) {
            _ if mode == LockMode::Unlocked => {}
            mirror if action == LockAction::Test => return self.test(mirror.map(|it| &it.home)),
            // Other members share it.
            Some(mirror) if mode > mirror.mode && kind == LockKind::Flock => return Err(Errno::EAGAIN),
            Some(mirror) => {
                if mode > mirror.mode {
                    mirror.home.set(kind, mode)?;
                    mirror.mode = mode;
                }
                mirror.granted.push(granted);
            }
            None => {
                let job = JobFile::open(&self.descriptor)?;
                let Some(home) = self.lock_at_home(&mut state.created)? else {
                    return EXECUTE;
                };
                if !state.is_polled {
                    init.spawn(|init| poll(&init.locks))?;
                    state.is_polled = true;
                }
                let granted = vec![granted];
                state.mirrors.push(Mirror {
                    key,
                    job,
                    home,
                    mode,
                    granted,
                });
            }
        }
        EXECUTE
    }

    fn lock_at_home(&mut self, created: &mut Vec<PathBuf>) -> Result<Option<HomeFile>, Errno> {
        let open = || HomeFile::open(&self.at_home, Some(self.status.mode()));
        for _ in 0..REOPENINGS_MAX {
            let home = match self.opened.take() {
                Some(home) => home,
                None => match calls::as_caller(self.call, open)? {
                    Some(home) => home,
                    None => return Ok(None),
                },
            };
            if home.is_new && created.len() < CREATED_MAX && !created.contains(&self.name) {
                created.push(self.name.clone());
            }

            if let Err(errno) = home.set(self.request.kind, self.request.mode) {
                self.opened = Some(home);
                return Err(errno);
            }
            if self.status.is_dir() || home.has_its_name()? {
                return Ok(Some(home));
            }
        }
        Err(Errno::EAGAIN)
    }

    /// Answers `F_GETLK` if a process at home has a conflicting lock.
    fn test(&self, mirrored: Option<&HomeFile>) -> Verdict {
        let opened = match mirrored {
            Some(_) => None,
            None => calls::as_caller(self.call, || HomeFile::open(&self.at_home, None))?,
        };
        let conflict = mirrored
            .or(opened.as_ref())
            .map(|home| home.conflict(self.request.mode));
        let kind = match conflict.transpose()? {
            None | Some(LockMode::Unlocked) => return EXECUTE,
            Some(LockMode::Shared) => libc::F_RDLCK,
            Some(LockMode::Exclusive) => libc::F_WRLCK,
        };

        // The zeros stand for the whole file, and a holder outside the container.
        let mut record = [0; size_of::<libc::flock>()];
        record[offset_of!(libc::flock, l_type)..][..2].copy_from_slice(&(kind as i16).to_ne_bytes());
        memory::write(self.call.tid, self.call.arguments[2], &record)?;
        SUCCESS
    }
}

/// Runs for as long as there are mirrors.
fn poll(locks: &Locks) -> io::Result<()> {
    loop {
        std::thread::sleep(RELEASE_INTERVAL);
        let mut state = locks.state.lock();
        state.release()?;
        if state.mirrors.is_empty() {
            state.is_polled = false;
            return Ok(());
        }
    }
}

/// Returns whether a thread, which had run for `ticks` when it made a call, may still be in that.
fn may_be_in(call: &MemberCall, ticks: u64) -> bool {
    match proc::call_now(call.tid) {
        Call::Running => ticks_of(call).is_some_and(|now| now < ticks + TICKS_MIN),
        Call::Blocked(Some(now))
            if now.number == call.number && now.arguments[..2] == call.arguments[..2] =>
        {
            true
        }
        // A held call is repeated after its stop.
        Call::Blocked(_) => call.is_held && afield_guests::sys::process::state(call.tid) == Some(b't'),
    }
}

/// Returns the CPU time of a call's thread, unless that has ended.
fn ticks_of(call: &MemberCall) -> Option<u64> {
    let stat = Stat::of(format_args!("{}/task/{}", call.pid, call.tid)).ok()?;
    TIME_FIELDS.iter().map(|field| stat.field::<u64>(*field)).sum()
}
