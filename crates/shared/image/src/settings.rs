//! Scalar settings of processes and threads: `prctl` options, scheduling, and files in `/proc/PID`.

use std::collections::{BTreeMap, HashMap};
use std::{fs, io};

use afield_abi::state::process as rows;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::{Caller, Injector};
use afield_linux::ptrace::log_failure;
use afield_linux::{Pid, memory};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Refusal, Step};
use crate::image::Image;
use crate::numa::MemoryPolicy;

/// A scalar setting of a process or thread, such as its nice value. Settings are restored in the order of
/// these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Setting {
    OomScoreAdjustment,
    CoreDumpFilter,
    HugePagesDisabled,
    MemoryMerge,
    DenyWriteExecute,
    Personality,
    TimerSlack,
    MachineCheckKill,
    StoreBypass,
    IndirectBranch,
    IoPriority,
    Nice,
    Policy,
}

/// A thread's kernel settings, such as `prctl` options and scheduling policy. Process-wide settings are
/// stored with those of the main thread. A setting that is absent is left unchanged on restore.
pub type Settings = BTreeMap<Setting, i64>;

const PR_GET_SPECULATION_CTRL: i32 = 52;
const PR_SET_SPECULATION_CTRL: i32 = 53;
const PR_SPEC_STORE_BYPASS: i32 = 0;
const PR_SPEC_INDIRECT_BRANCH: i32 = 1;
const PR_SPEC_PRCTL: u32 = 1;
const PR_SET_MDWE: i32 = 65;
const PR_GET_MDWE: i32 = 66;
const PR_SET_MEMORY_MERGE: i32 = 67;
const PR_GET_MEMORY_MERGE: i32 = 68;
const IOPRIO_WHO_PROCESS: u64 = 1;
/// The offset in the raw `getpriority` result, which is `NICE_BIAS - nice`.
const NICE_BIAS: i64 = 20;

pub(crate) fn prctl(option: i32, first: u64, second: u64) -> Call {
    Call::new(nr::PRCTL, [option as u64, first, second])
}

fn read_file(tid: Pid, name: &str, radix: u32) -> Option<i64> {
    let text = fs::read_to_string(format!("/proc/{tid}/{name}")).ok()?;
    i64::from_str_radix(text.trim(), radix).ok()
}

/// Writes `/proc/TID/NAME` with `CAP_SYS_RESOURCE` temporarily dropped. With that capability, a new
/// `oom_score_adj` would also become the process's minimum.
fn write_file(tid: Pid, name: &str, value: i64) -> io::Result<()> {
    let own = capabilities(None)?;
    let mut reduced = own;
    reduced.effective.remove(CapabilitySet::SYS_RESOURCE);
    set_capabilities(None, reduced)?;
    let written = fs::write(format!("/proc/{tid}/{name}"), value.to_string());
    set_capabilities(None, own)?;
    written
}

/// Reads a thread's `prctl`, scheduling and `/proc` settings, omitting those that this kernel lacks.
pub(crate) fn read(injector: &mut Injector, caller: &Caller, is_leader: bool) -> Result<Settings, Error> {
    let speculation = |which: i32| prctl(PR_GET_SPECULATION_CTRL, which as u64, 0);
    let mut queries = vec![
        (
            Setting::Personality,
            Call::new(nr::PERSONALITY, [u32::MAX.into()]),
        ),
        (Setting::TimerSlack, prctl(libc::PR_GET_TIMERSLACK, 0, 0)),
        (Setting::MachineCheckKill, prctl(libc::PR_MCE_KILL_GET, 0, 0)),
        (Setting::StoreBypass, speculation(PR_SPEC_STORE_BYPASS)),
        (Setting::IndirectBranch, speculation(PR_SPEC_INDIRECT_BRANCH)),
        (
            Setting::IoPriority,
            Call::new(nr::IOPRIO_GET, [IOPRIO_WHO_PROCESS, 0]),
        ),
        (Setting::Nice, Call::new(nr::GETPRIORITY, [0, 0])),
        (Setting::Policy, Call::new(nr::SCHED_GETSCHEDULER, [0])),
    ];

    let mut settings = Settings::new();
    if is_leader {
        queries.extend([
            (Setting::HugePagesDisabled, prctl(libc::PR_GET_THP_DISABLE, 0, 0)),
            (Setting::MemoryMerge, prctl(PR_GET_MEMORY_MERGE, 0, 0)),
            (Setting::DenyWriteExecute, prctl(PR_GET_MDWE, 0, 0)),
        ]);
        for (setting, name, radix) in [
            (Setting::OomScoreAdjustment, "oom_score_adj", 10),
            (Setting::CoreDumpFilter, "coredump_filter", 16),
        ] {
            settings.extend(read_file(caller.tid, name, radix).map(|value| (setting, value)));
        }
    }

    let (names, calls): (Vec<_>, Vec<_>) = queries.into_iter().unzip();
    for (setting, result) in names.into_iter().zip(injector.run(caller, &calls)?) {
        let value = match setting {
            _ if result < 0 => continue,
            // The machine has chosen the mitigation, not the thread.
            Setting::StoreBypass | Setting::IndirectBranch if result & i64::from(PR_SPEC_PRCTL) == 0 => {
                continue;
            }
            Setting::Nice => NICE_BIAS - result,
            _ => result,
        };
        settings.insert(setting, value);
    }
    Ok(settings)
}

/// Applies `settings` to a thread, using its memory at `scratch` for system call arguments. Tuning options
/// that this kernel lacks or denies are skipped.
pub(crate) fn restore(
    injector: &mut Injector,
    caller: &Caller,
    is_leader: bool,
    settings: &Settings,
    scratch: u64,
) -> Result<(), Error> {
    let present = read(injector, caller, is_leader)?;
    for (&setting, &value) in settings {
        if present.get(&setting).copied().unwrap_or_default() == value {
            continue;
        }

        let bits = value as u64;
        let speculation = |which: i32| {
            prctl(
                PR_SET_SPECULATION_CTRL,
                which as u64,
                bits & !u64::from(PR_SPEC_PRCTL),
            )
        };
        let call = match setting {
            Setting::OomScoreAdjustment => {
                log_failure(
                    caller.tid,
                    "oom_score_adj",
                    write_file(caller.tid, "oom_score_adj", value),
                );
                continue;
            }
            Setting::CoreDumpFilter => {
                log_failure(
                    caller.tid,
                    "coredump_filter",
                    write_file(caller.tid, "coredump_filter", value),
                );
                continue;
            }
            Setting::HugePagesDisabled => prctl(libc::PR_SET_THP_DISABLE, bits & 1, bits & !1),
            Setting::MemoryMerge => prctl(PR_SET_MEMORY_MERGE, bits, 0),
            Setting::DenyWriteExecute => prctl(PR_SET_MDWE, bits, 0),
            Setting::Personality => Call::new(nr::PERSONALITY, [bits]),
            Setting::TimerSlack => prctl(libc::PR_SET_TIMERSLACK, bits, 0),
            Setting::MachineCheckKill => prctl(libc::PR_MCE_KILL, libc::PR_MCE_KILL_SET as u64, bits),
            Setting::StoreBypass => speculation(PR_SPEC_STORE_BYPASS),
            Setting::IndirectBranch => speculation(PR_SPEC_INDIRECT_BRANCH),
            Setting::IoPriority => Call::new(nr::IOPRIO_SET, [IOPRIO_WHO_PROCESS, 0, bits]),
            Setting::Nice => Call::new(nr::SETPRIORITY, [0, 0, bits]),
            Setting::Policy => {
                memory::write(caller.tid, scratch, &0i32.to_ne_bytes()).step("scheduling policy")?;
                Call::new(nr::SCHED_SETSCHEDULER, [0, bits, scratch])
            }
        };

        if injector.call(caller, call)? < 0 && value != 0 {
            let (row, why) = match setting {
                Setting::DenyWriteExecute => (
                    rows::DENY_WRITE_EXECUTE,
                    "the target's kernel rejects it, as all before Linux 6.3 do",
                ),
                Setting::Personality => (rows::PERSONALITY, "the target's kernel rejects it"),
                _ => continue,
            };
            return Err(Refusal::state(row, why));
        }
    }
    Ok(())
}

/// A guest's nice value is its deputy's, but a checkpoint outlasts the deputy.
impl Image {
    pub fn save_nice(&mut self, deputy: Pid) -> io::Result<()> {
        let nice = rustix::process::getpriority_process(deputy.to_rustix())?;
        if let Some(leader) = self.threads.first_mut() {
            leader.settings.insert(Setting::Nice, nice.into());
        }
        Ok(())
    }

    /// Leaves the value as it is if the user may not lower it.
    pub fn restore_nice(&self, deputy: Pid) {
        if let Some(&nice) = self
            .threads
            .first()
            .and_then(|leader| leader.settings.get(&Setting::Nice))
        {
            let result = rustix::process::setpriority_process(deputy.to_rustix(), nice as i32);
            log_failure(deputy, "nice value", result.map_err(Into::into));
        }
    }
}

/// The nice value, scheduling policy and `oom_score_adj` that a node imposes on its guests. They are undone
/// when a guest leaves the node.
#[derive(Debug)]
pub struct NodePriorities {
    /// The `oom_score_adj`, nice value and scheduling policy that a new guest inherits from the node.
    inherited: [(Setting, i64); 3],
    /// Whether the node runs all its guests under `SCHED_IDLE`.
    is_idle: bool,
    /// The NUMA policy that a new guest inherits from the node.
    memory_policy: Option<MemoryPolicy>,
}

/// The original scheduling and OOM priorities of a guest's threads, by thread id. A node overrides these
/// priorities while the guest runs there.
#[derive(Debug, Default)]
pub struct OwnPriorities {
    settings: HashMap<(Pid, Setting), i64>,
    memory_policies: HashMap<Pid, MemoryPolicy>,
}

impl NodePriorities {
    /// Reads the scheduling and OOM priorities of the calling process, from which guests inherit theirs.
    pub fn here(is_idle: bool) -> Self {
        let score = read_file(Pid::current(), "oom_score_adj", 10);
        let nice = rustix::process::getpriority_process(None);
        Self {
            inherited: [
                (Setting::OomScoreAdjustment, score.unwrap_or_default()),
                (Setting::Nice, nice.unwrap_or_default().into()),
                (Setting::Policy, crate::sys::process::own_policy().into()),
            ],
            is_idle,
            memory_policy: MemoryPolicy::parse(crate::sys::process::own_memory_policy()),
        }
    }

    /// Caps an arriving process's priorities at the node's, by editing the process image. The nice value,
    /// scheduling policy number and `oom_score_adj` are each raised to at least the node's value. Returns the
    /// original values.
    pub fn impose(&self, image: &mut Image) -> OwnPriorities {
        let mut own = OwnPriorities::default();
        for thread in &mut image.threads {
            // A thread without a NUMA policy of its own follows the node's.
            thread
                .memory_policy
                .take_if(|policy| *policy == MemoryPolicy::default());
            own.memory_policies
                .extend(thread.memory_policy.map(|policy| (thread.id, policy)));

            for (setting, floor) in self.inherited {
                if let Some(value) = thread.settings.get_mut(&setting) {
                    own.settings.insert((thread.id, setting), *value);
                    *value = floor.max(*value);
                }
            }
            if self.is_idle {
                thread.settings.remove(&Setting::Policy);
            }
        }
        own
    }

    /// Removes this node's scheduling and OOM priorities from `image`, the snapshot of a guest that is
    /// migrating away. The guest gets back the priorities that it arrived with, which are in `own`. Values
    /// that the guest has changed itself are kept.
    pub fn withdraw(&self, image: &mut Image, own: &OwnPriorities) {
        for thread in &mut image.threads {
            let is_own = |policy: &MemoryPolicy| {
                Some(*policy) != self.memory_policy || own.memory_policies.get(&thread.id) == Some(policy)
            };
            // The default is explicit, because the deputy still has the policy with which the process left home.
            thread.memory_policy = Some(thread.memory_policy.filter(is_own).unwrap_or_default());
            for (setting, floor) in self.inherited {
                let arrived = own.settings.get(&(thread.id, setting)).copied();
                let imposed = arrived.map_or(floor, |value| floor.max(value));
                let is_forced = self.is_idle && setting == Setting::Policy;
                let current = thread.settings.remove(&setting);
                let chosen = current.filter(|&value| value != imposed && !is_forced);
                thread
                    .settings
                    .extend(chosen.or(arrived).map(|value| (setting, value)));
            }
        }

        if let Some(leader) = image.threads.first_mut() {
            // The deputy has the authoritative values.
            leader.settings.remove(&Setting::Nice);
            leader.settings.remove(&Setting::IoPriority);
        }
    }
}
