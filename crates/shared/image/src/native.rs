//! Detects state that prevents an ordinary process from leaving home. One kind is confinement that a node
//! would not enforce. The other is state that does not survive `execve`, which the process calls to become a
//! deputy.

use std::fs;

use afield_abi::state::{memory as memory_rows, process as rows};
use afield_linux::arch::{Call, nr, page_bytes};
use afield_linux::inject::{Caller, Injector, wait_for_stop};
use afield_linux::ptrace::{self, Resume};
use afield_linux::{Errno, Pid, memory};
use rustix::thread::CapabilitySet;

use crate::capture::capture_with;
use crate::credentials::{Credentials, Privileges};
use crate::error::{Error, Refusal, Step};
use crate::hold::StoppedProcess;
use crate::image::{Image, ThreadId};
use crate::procfs;
use crate::settings::prctl;

/// The namespaces that a process must share with the agent in order to migrate to a node. Other
/// namespaces may differ: the deputy stays in them, so they still apply to the guest's system calls.
const NAMESPACES: [&str; 6] = ["mnt", "pid", "pid_for_children", "user", "ipc", "net"];

/// The maximum number of stacked Landlock rulesets.
const LANDLOCK_LAYERS_MAX: usize = 16;

/// Checks that a thread has no confinement that migration to a node would lose.
///
/// The thread must have the caller's namespaces and root directory, and at most `filters` seccomp filters. If
/// it has an enforced security profile, that must match the caller's too.
///
/// # Errors
///
/// A refusal that names the confinement.
pub fn check_confinement(tid: Pid, filters: u32) -> Result<(), Error> {
    let status = procfs::status(tid)?;

    let differs = |name: &str| {
        fs::read_link(format!("/proc/{tid}/{name}")).ok()
            != fs::read_link(format!("/proc/thread-self/{name}")).ok()
    };
    if let Some(name) = NAMESPACES.iter().find(|name| differs(&format!("ns/{name}"))) {
        return Err(Refusal::state(rows::NAMESPACE, name));
    }
    if differs("root") {
        return Err(Refusal::state(rows::ROOT_DIRECTORY, ""));
    }

    if status.is_strict || status.filters > filters {
        return Err(Refusal::state(rows::SECCOMP, ""));
    }

    let its = label(tid, "current")?;
    if its.contains("(enforce)") && its != label("self", "current")? {
        return Err(Refusal::state(rows::ACCESS_RULES, its.trim()));
    }
    Ok(())
}

fn label(process: impl std::fmt::Display, attribute: &str) -> Result<String, Error> {
    match fs::read_to_string(format!("/proc/{process}/attr/{attribute}")) {
        // No security module has that attribute.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENOENT | libc::EINVAL | libc::EOPNOTSUPP)
            ) =>
        {
            Ok(String::new())
        }
        label => label.step("its security label"),
    }
}

impl StoppedProcess {
    /// Captures an ordinary process at home that is to become a guest. Its main thread must already have
    /// passed [`check_confinement`].
    ///
    /// # Errors
    /// [`Error::Refused`] says why the process has to stay at home.
    pub fn image(&self) -> Result<Image, Error> {
        let leader = self.threads.first().ok_or(Error::Malformed("no thread"))?.outer;
        let (status, privileges) = (procfs::status(leader)?, Privileges::of(leader)?);
        for &ThreadId { outer, inner } in &self.threads {
            check_confinement(outer, status.filters)?;
            if !label(outer, "fscreate")?.is_empty() {
                return Err(Refusal::ChosenLabel.into());
            }

            let is_same = Privileges::of(outer)? == privileges
                && procfs::status(outer)?.no_new_privileges <= status.no_new_privileges;
            if !is_same {
                return Err(Refusal::state(
                    rows::THREAD_CREDENTIALS,
                    format!("thread {inner}"),
                ));
            }
        }

        let mut image = capture_with(&self.threads, &self.sleepers, self.injection)?;
        crate::capture_signal_frames(leader, &mut image)?;
        // The capability does not count in a node's sandbox, so later allocations would fail there.
        if image.future_locks != 0 && privileges.has(CapabilitySet::IPC_LOCK) {
            return Err(Refusal::state(
                memory_rows::LOCKS_BEYOND_LIMIT,
                "`MCL_FUTURE` with `CAP_IPC_LOCK`",
            ));
        }

        let checked = self.check_by_injection(leader);
        for (id, thread) in self.threads.iter().zip(&image.threads) {
            ptrace::set_registers(id.outer, &thread.registers).step("registers")?;
            ptrace::set_blocked(id.outer, thread.blocked).step("blocked signals")?;
        }
        checked?;
        Ok(image)
    }

    fn check_by_injection(&self, leader: Pid) -> Result<(), Error> {
        let mut injector = Injector::with(leader, self.injection)?;
        let leader = injector.prepare(leader)?;

        let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
        let map = Call::new(nr::MMAP, [0, page_bytes(), access, kind, u64::MAX, 0]);
        let scratch = injector.call_checked(&leader, "memory for calls", map)?;

        let checked = Credentials::read(&mut injector, &leader, scratch).and_then(|credentials| {
            credentials.check()?;
            let check = |thread: &ThreadId| {
                let caller = injector.prepare(thread.outer)?;
                check_thread(&mut injector, &caller, scratch)
            };
            self.threads.iter().try_for_each(check)
        });
        injector.call(&leader, Call::new(nr::MUNMAP, [scratch, page_bytes()]))?;
        checked
    }
}

fn check_thread(injector: &mut Injector, caller: &Caller, scratch: u64) -> Result<(), Error> {
    for keyring in [libc::KEY_SPEC_THREAD_KEYRING, libc::KEY_SPEC_PROCESS_KEYRING] {
        let find = Call::new(nr::KEYCTL, [libc::KEYCTL_GET_KEYRING_ID.into(), keyring as u64]);
        if injector.call(caller, find)? > 0 {
            return Err(Refusal::state(rows::KEYRING, ""));
        }
    }
    // No interface shows a Landlock domain, but it denies ptrace access to every process that is less restricted.
    let inspect = Call::new(nr::GET_ROBUST_LIST, [Pid::current().into(), scratch, scratch]);
    match injector.call(caller, inspect)? < 0 && has_landlock_layer(injector, caller, scratch)? {
        true => Err(Refusal::state(rows::ACCESS_RULES, "Landlock")),
        false => Ok(()),
    }
}

/// Returns whether a thread is confined by Landlock. To find out, a temporary clone of the thread tries to
/// stack the maximum number of rulesets. The attempt fails if the clone has already inherited a ruleset.
fn has_landlock_layer(injector: &mut Injector, caller: &Caller, scratch: u64) -> Result<bool, Error> {
    const STEP: &str = "checking for Landlock rules";
    const ACCESS_FS_EXECUTE: u64 = 1;
    memory::write(caller.tid, scratch, &ACCESS_FS_EXECUTE.to_ne_bytes()).step(STEP)?;
    // Without `CLONE_FILES`, so that the ruleset is closed when the thread exits.
    let flags = libc::CLONE_VM | libc::CLONE_SIGHAND | libc::CLONE_THREAD;
    let tid = injector.clone(caller, STEP, Call::new(nr::CLONE, [flags as u64]))?;
    let probe = Caller::prepare(tid)?;
    let mut injector = injector.for_temporary_thread()?;
    injector.call(&probe, prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0))?;
    let ruleset = injector.call(&probe, Call::new(nr::LANDLOCK_CREATE_RULESET, [scratch, 8]))?;
    let restrict = Call::new(nr::LANDLOCK_RESTRICT_SELF, [ruleset as u64]);
    let results = injector.run(&probe, &[restrict; LANDLOCK_LAYERS_MAX])?;
    injector.begin(&probe, Call::new(nr::EXIT, [0]))?;
    while ptrace::resume(tid, Resume::Run, 0).is_ok() && wait_for_stop(tid).is_ok() {}
    Ok(results.contains(&Errno::E2BIG.negated()))
}
