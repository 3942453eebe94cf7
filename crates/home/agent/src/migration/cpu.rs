//! Migrates a process when its current machine lacks a CPU feature that the process needs.
//!
//! A program may rely on the features of the CPU on which it started. It may also have been compiled for
//! home's CPU. After an unsupported instruction, the process therefore moves to a machine with more of those
//! features. Home does not decode the instruction, but remembers the CPUs on which it faulted. A truly
//! invalid instruction thus raises `SIGILL` after a bounded number of migrations.

use std::collections::VecDeque;
use std::sync::Arc;

use afield_home_sys::thread::spawn;
use afield_image::monitor::{self, Fault};
use afield_image::{Origin, local_cpu};
use afield_link::control::CpuNeed;
use afield_link::wire::{Welcome, presentable};
use afield_linux::Pid;
use afield_linux::arch::cpu::{Cpu, Features};
use afield_linux::arch::portable;
use afield_proto::messages::ToSupervisor;
use afield_sched::CpuMatch;
use afield_sync::Mutex;

use super::{Destination, Migrator, MoveError, Purpose, RetryPolicy, ReturnReason};
use crate::process::deputies::DeputyEntry;
use crate::session::guests::notices::Notices;
use crate::session::{Session, SessionError};

/// The environment variable for `--portable`. Programs that the job starts on nodes inherit it.
pub const PORTABLE: (&str, &str) = ("AFIELD_PORTABLE", "1");

/// Maximum number of faulting instructions that home remembers. For each one, home records the features of
/// the CPUs on which it raised `SIGILL`.
const FAULTS_MAX: usize = 1024;

/// Compares a node's CPU with home's.
pub(crate) fn compare(node: &Cpu) -> CpuMatch {
    let home = local_cpu();
    if !(home.features - node.features).is_empty() {
        CpuMatch::Other
    } else if (home.features, home.signature) == (node.features, node.signature) {
        CpuMatch::Same
    } else {
        CpuMatch::Superset
    }
}

/// For a job run with `--portable`, hides the CPU features in which the node differs from home. `afield run`
/// has already done so for the nodes that it could ask.
pub(crate) fn make_portable(spawn: &mut afield_link::wire::Spawn, node: &Cpu) {
    let environment = &mut spawn.environment;
    if environment.contains(&format!("{}={}", PORTABLE.0, PORTABLE.1).into_bytes()) {
        let current = |name: &str| {
            let value = environment
                .iter()
                .find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
            value.map(|value| String::from_utf8_lossy(value).into_owned())
        };
        for (name, value) in portable::hide(
            portable::uncommon(local_cpu().features, &[Some(node.features)]),
            current,
        ) {
            environment.retain(|entry| !entry.starts_with(format!("{name}=").as_bytes()));
            environment.push(format!("{name}={value}").into_bytes());
        }
        spawn.devices = Some(Vec::new());
    }
}

/// The instructions that recently raised `SIGILL`, by pid and address. Each entry holds the combined features
/// of all CPUs that failed to execute the instruction.
#[derive(Debug, Default)]
pub(crate) struct Faults(Mutex<VecDeque<((Pid, u64), Features)>>);

impl Faults {
    /// Records a `SIGILL` on a CPU with `features`. Returns the union of the features of all CPUs on which
    /// that instruction has failed.
    fn record(&self, fault: Fault, mut features: Features) -> Features {
        let (mut faults, key) = (self.0.lock(), (fault.pid, fault.address));
        let known = faults.iter().position(|(other, _)| *other == key);
        if let Some((_, earlier)) = known.and_then(|index| faults.remove(index)) {
            features = features | earlier;
        }
        faults.push_front((key, features));
        faults.truncate(FAULTS_MAX);
        features
    }
}

/// Handles a node's report that a guest needs a machine with different CPU features. The guest stays
/// stopped until it has migrated or home replies.
pub(crate) fn needs_cpu(
    migrator: &Arc<Migrator>,
    session: &Arc<Session>,
    pid: Pid,
    need: CpuNeed,
) -> Result<(), SessionError> {
    let Some(guest) = session.guests.deputy(pid) else {
        return Ok(session.link.node().keep_cpu(pid)?);
    };
    // One thread per guest, whatever the node sends.
    if guest
        .status
        .lock()
        .mobility
        .needs_cpu
        .replace(session.link.number())
        == Some(session.link.number())
    {
        return Ok(());
    }

    let work = {
        let (migrator, session, guest) = (Arc::clone(migrator), Arc::clone(session), Arc::clone(&guest));
        move || {
            let handled = match need {
                CpuNeed::Instruction { address, origin } => find_instruction(
                    session.link.welcome(),
                    session.guests.notices(),
                    &migrator,
                    &guest,
                    address,
                    origin,
                ),
                CpuNeed::Semaphore => use_semaphore_at_home(session.guests.notices(), &migrator, pid),
                CpuNeed::NativeFlag(flag) => compile_natively(&session, &migrator, &guest, &flag),
            };
            guest
                .status
                .lock()
                .mobility
                .needs_cpu
                .take_if(|number| *number == session.link.number());
            session
                .guests
                .end_on_error(handled.and_then(|()| Ok(session.link.node().keep_cpu(pid)?)));
        }
    };

    spawn("cpu mismatch", work).or_else(|error| {
        tracing::warn!(%pid, "it cannot change its CPU: {error}");
        guest.status.lock().mobility.needs_cpu = None;
        Ok(session.link.node().keep_cpu(pid)?)
    })
}

fn find_instruction(
    welcome: &Welcome,
    notices: &Notices,
    migrator: &Arc<Migrator>,
    guest: &DeputyEntry,
    address: u64,
    origin: Features,
) -> Result<(), SessionError> {
    let pid = guest.pid;
    let missing = (origin | local_cpu().features)
        - migrator
            .faults
            .record(Fault { pid, address }, welcome.cpu.features);
    if missing.is_empty() {
        return Ok(());
    }

    if let Some(supervisor) = &guest.job_record.supervisor {
        supervisor.send(&ToSupervisor::MissingInstruction(guest.job));
    }

    // A program that chooses its code at run time does not fault where it has started. So this one was compiled for a newer CPU.
    let misread = local_cpu().misread_by(origin);
    if !misread.is_empty() {
        let text = format!(
            "process {pid} may have computed wrong results: it was compiled for a newer CPU, and started on one that \
             misreads the instructions of {misread}; start it on another machine, or compile it for this CPU"
        );
        notices.notice(pid, &text)?;
    }

    let stays = guest.stays();
    let moved = match stays {
        true => Err(MoveError::Stays),
        false => migrator.move_to_features(pid, missing),
    };
    moved.or_else(|why| notices.notice(pid, &sigill_message(pid, missing, &why)))
}

fn use_semaphore_at_home(notices: &Notices, migrator: &Arc<Migrator>, pid: Pid) -> Result<(), SessionError> {
    let reason = ReturnReason::Call("an unusual instruction on a semaphore");
    let Err(why) = migrator.bring_home(pid, reason, RetryPolicy::for_one()) else {
        return Ok(());
    };

    let text = format!(
        "process {pid} gets SIGBUS, because it cannot come home to use a semaphore ({why}); name the program in `stay`"
    );
    notices.notice_once(pid, text)
}

fn compile_natively(
    session: &Session,
    migrator: &Arc<Migrator>,
    guest: &DeputyEntry,
    flag: &str,
) -> Result<(), SessionError> {
    let (pid, cpu) = (guest.pid, &session.link.welcome().cpu_model);
    if compare(&session.link.welcome().cpu) == CpuMatch::Same {
        return Ok(());
    }
    if guest.job_record.supervisor.is_none() {
        let text = format!(
            "options such as -march=native refer to its CPU ({cpu}), which differs from this machine's; name the architecture, or use `afield run --spread`"
        );
        return session.guests.notices().notice(pid, &text);
    }

    if session.link.has_other_page_size() && session.calls.rerun_at_home(guest) {
        return Ok(());
    }

    // The program has not run yet, so it has not adapted to the node's CPU.
    let Err(why) = migrator.bring_for(pid, &presentable(flag), true, None) else {
        return Ok(());
    };

    if session.guests.deputy(pid).is_some() {
        session.guests.notices().notice(pid, &format!("killed process {pid}, because {flag} would compile for the node's CPU ({cpu}) and it cannot come home: {why}; add the program that started it to `stay`"))?;
        session.link.node().kill(pid)?;
    }
    Ok(())
}

impl Migrator {
    /// Starts intercepting `SIGILL` in processes that have migrated home. A process that started on a node
    /// may use instructions that home's CPU lacks. After such a fault, the process migrates to a machine with
    /// the missing features.
    pub(crate) fn start_monitor(self: &Arc<Self>) -> std::io::Result<()> {
        let migrator = Arc::clone(self);
        monitor::start(move |fault| {
            let missing =
                Origin::of(fault.pid).cpu.features - migrator.faults.record(fault, local_cpu().features);
            let migrator = Arc::clone(&migrator);
            let work = move || {
                let moved = migrator.move_to_features(fault.pid, missing);
                if let Err(why) = &moved {
                    let text = sigill_message(fault.pid, missing, why);
                    tracing::warn!("{text}");
                    migrator.notify_job(fault.pid, &text);
                }
                monitor::resolve(fault.pid, moved.is_err());
            };
            !missing.is_empty() && spawn("cpu mismatch", work).is_ok()
        })
    }

    /// Migrates process `pid` to a machine whose CPU has some of the `missing` features. Tries home first,
    /// then the connected node with the most of those features.
    fn move_to_features(self: &Arc<Self>, pid: Pid, missing: Features) -> Result<(), MoveError> {
        let count = |cpu: &Cpu| (cpu.features & missing).names().count();
        let mut result = Err(MoveError::NoFeatures);
        if count(&local_cpu()) > 0 {
            let why = ReturnReason::Call("an instruction that the node's CPU lacks");
            result = self.bring_home(pid, why, RetryPolicy::for_one());
        }

        let mut nodes = self.sessions.connected();
        nodes.retain(|(_, session)| count(&session.link.welcome().cpu) > 0);
        nodes.sort_by_key(|(_, session)| count(&session.link.welcome().cpu));
        while result.is_err()
            && let Some((place, session)) = nodes.pop()
        {
            let to = Destination::Node(&place, session.link.name(), &[], Purpose::Required);
            // Only the user may hand a process to a restricted node.
            result = match self.connections.would_restrict(&self.view_of(pid), &place) {
                true => Err(MoveError::RestrictedTarget(session.link.name().to_owned())),
                false => self.migrate(pid, to, false, RetryPolicy::for_one(), &mut |_| Ok(())),
            };
        }
        result.map(drop)
    }
}

fn sigill_message(pid: Pid, missing: Features, why: &MoveError) -> String {
    format!(
        "process {pid} gets SIGILL on a CPU that lacks {missing}, and cannot move: {why}; start it on another machine, or compile it for this CPU"
    )
}
