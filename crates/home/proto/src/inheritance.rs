//! Compares what the agent has inherited from the command that started it with what a later caller has.
//!
//! The agent opens, creates and changes files for all jobs, and may be many hours old. An idle agent that differs is
//! [replaced](crate::start::connect_for_job). The table says what happens if it is in use.
//!
//! | inherited | a caller that differs |
//! |---|---|
//! | primary and supplementary groups, capabilities for files, Landlock domain, SELinux or AppArmor label | is refused. An agent of root takes on each job's supplementary groups, and drops the capabilities that a job lacks. |
//! | seccomp filters, `no_new_privs`, hard limits on file size, CPU time and memory | is warned, if the agent is the more restricted one. The agent's calls then fail with an error. |
//! | mount namespace, root directory, batch job | has [its own agent](crate::runtime) |
//! | user namespace | differs in its groups or capabilities, where that matters |
//! | umask, soft limits, CPU affinity, signals, working directory | is unaffected: the agent resets its own, and uses each job's umask |
//! | network, IPC and UTS namespaces | is unaffected: its deputy makes those calls. Only the links to nodes are in the agent's network. |
//! | nice value, I/O priority, cgroup, hard limits on descriptors and processes | is not noticed. These cost time, or cause errors. |
//! | session keyring, environment | is not noticed, since every login has its own. A network or encrypted file system sees the agent's keys. |
//!
//! A caller's own seccomp filter applies to its deputy, but not to the agent. It is not compared, because every process of a spread
//! job has one. Only the groups are compared if the agent is in another pid namespace.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;

use afield_home_sys::process;
use afield_linux::Pid;
use afield_linux::proc::{self, Status};
use rustix::thread::CapabilitySet;

/// The capabilities that change what a process may do with files.
const FILE_CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::DAC_READ_SEARCH)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::LINUX_IMMUTABLE)
    .union(CapabilitySet::SYS_ADMIN)
    .union(CapabilitySet::SYS_RESOURCE)
    .union(CapabilitySet::SETFCAP)
    .union(CapabilitySet::MAC_OVERRIDE);

/// The limits that can fail a job's write or kill the agent, with their options of `ulimit`.
const LIMITS: [(usize, &str); 4] = [
    (libc::RLIMIT_FSIZE as usize, "file size (`ulimit -Hf`)"),
    (libc::RLIMIT_CPU as usize, "CPU time (`ulimit -Ht`)"),
    (libc::RLIMIT_DATA as usize, "data size (`ulimit -Hd`)"),
    (libc::RLIMIT_AS as usize, "memory (`ulimit -Hv`)"),
];

/// One way in which the agent differs from the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Difference {
    #[error("its primary group is {agent}, and yours is {caller}")]
    PrimaryGroup { agent: u32, caller: u32 },
    #[error("it lacks your {}", name_groups(.0))]
    MissingGroups(Vec<u32>),
    #[error("it has {}, which you lack", name_groups(.0))]
    ExtraGroups(Vec<u32>),
    #[error("its capabilities are {agent:#x}, and yours are {caller:#x}")]
    Capabilities { agent: u64, caller: u64 },
    #[error("its security label is {agent}, and yours is {caller}")]
    Label { agent: String, caller: String },
    #[error("it is outside your sandbox")]
    CallerSandboxed,
    #[error("it is in a sandbox that you are not in")]
    AgentSandboxed,
    #[error("it has a seccomp filter that you lack")]
    Filter,
    #[error("it has no_new_privs set")]
    NoNewPrivileges,
    #[error("it has a lower limit on {0}")]
    Limit(&'static str),
}

impl Difference {
    /// Returns whether a job could get other results without an error, or more access than its caller has.
    pub(crate) fn changes_rights(&self) -> bool {
        !matches!(self, Self::Filter | Self::NoNewPrivileges | Self::Limit(_))
    }
}

fn name_groups(groups: &[u32]) -> String {
    let numbers: Vec<_> = groups.iter().map(u32::to_string).collect();
    let noun = if groups.len() == 1 { "group" } else { "groups" };
    format!("{noun} {}", numbers.join(", "))
}

/// An agent that differs from the caller, and could not be replaced.
#[derive(Debug, thiserror::Error)]
pub struct Unsuitable {
    pub(crate) differences: Vec<Difference>,
    pub(crate) is_foreground: bool,
}

impl Unsuitable {
    pub(crate) fn changes_rights(&self) -> bool {
        self.differences.iter().any(Difference::changes_rights)
    }
}

impl fmt::Display for Unsuitable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let differences: Vec<_> = self.differences.iter().map(Difference::to_string).collect();
        let remedy = match self.is_foreground {
            true => "It was started by hand, so afield does not replace it: run `afield agent stop`",
            false => "It is in use: run `afield agent stop` when its jobs have ended (see `afield ps`)",
        };
        write!(
            formatter,
            "the agent that serves your files to nodes was started with other rights than this command: {}. {remedy}, or set \
             AFIELD_RUNTIME_DIR to a new directory for a second agent",
            differences.join("; ")
        )
    }
}

/// The inherited state of a process, apart from its groups.
#[derive(Debug, Clone, Default)]
struct Inherited {
    capabilities: u64,
    /// `None` if no security module confines the process.
    label: Option<String>,
    filters: u32,
    has_no_new_privileges: bool,
    /// The soft and hard limits, by resource.
    limits: Vec<(u64, u64)>,
}

impl Inherited {
    fn of(pid: Pid, status: &Status) -> Self {
        // Without a security module, reading the label fails. One that hides the limits does so for both processes.
        let label = proc::read(&format!("{pid}/attr/current")).unwrap_or_default();
        Self {
            capabilities: status.mask("CapEff").unwrap_or(0) & FILE_CAPABILITIES.bits(),
            label: confining_label(&label),
            filters: status.number("Seccomp_filters").unwrap_or(0),
            has_no_new_privileges: status.text("NoNewPrivs") == Some("1"),
            limits: proc::limits_of(pid).unwrap_or_default(),
        }
    }

    /// Compares the agent, `self`, with a caller of the same user.
    fn differences(&self, caller: &Self, is_root: bool) -> Vec<Difference> {
        let mut found = Vec::new();
        let usable = if is_root {
            self.capabilities & caller.capabilities
        } else {
            self.capabilities
        };
        if usable != caller.capabilities {
            found.push(Difference::Capabilities {
                agent: self.capabilities,
                caller: caller.capabilities,
            });
        }
        if self.label != caller.label {
            let [agent, caller] =
                [self, caller].map(|it| it.label.as_deref().unwrap_or("unconfined").to_owned());
            found.push(Difference::Label { agent, caller });
        }

        if self.filters > caller.filters {
            found.push(Difference::Filter);
        } else if self.has_no_new_privileges && !caller.has_no_new_privileges {
            found.push(Difference::NoNewPrivileges);
        }
        for (resource, name) in LIMITS {
            let limits = self.limits.get(resource).zip(caller.limits.get(resource));
            if limits.is_some_and(|((_, agent), (_, caller))| agent < caller) {
                found.push(Difference::Limit(name));
            }
        }
        found
    }
}

/// Returns `None` for the labels that restrict nothing. An editor's terminal or a service has another of those than a login.
fn confining_label(text: &str) -> Option<String> {
    let label = text.trim_end_matches(['\0', '\n']);
    let is_free = matches!(label, "" | "unconfined" | "kernel")
        || label.ends_with(" (unconfined)")
        || label.ends_with(" (complain)")
        || label
            .split(':')
            .nth(2)
            .is_some_and(|kind| kind.starts_with("unconfined_"));
    (!is_free).then(|| label.to_owned())
}

/// Compares primary and supplementary groups. It makes no difference whether the latter include the former.
fn group_differences(agent: &(u32, Vec<u32>), caller: &(u32, Vec<u32>)) -> Vec<Difference> {
    let all =
        |(primary, others): &(u32, Vec<u32>)| BTreeSet::from_iter(others.iter().copied().chain([*primary]));
    let only_in = |one, other| Vec::from_iter(all(one).difference(&all(other)).copied());
    let (missing, extra) = (only_in(caller, agent), only_in(agent, caller));

    let (agent, caller) = (agent.0, caller.0);
    let found = [
        (agent != caller).then_some(Difference::PrimaryGroup { agent, caller }),
        (!missing.is_empty()).then_some(Difference::MissingGroups(missing)),
        (!extra.is_empty()).then_some(Difference::ExtraGroups(extra)),
    ];
    found.into_iter().flatten().collect()
}

/// Compares the agent at the other end of `socket` with the calling process.
pub(crate) fn differences(socket: BorrowedFd<'_>) -> io::Result<Vec<Difference>> {
    let (agent, uid) = process::peer_of(socket)?;
    let own_groups = rustix::process::getgroups()?
        .iter()
        .map(|group| group.as_raw())
        .collect();
    let own_groups = (rustix::process::getegid().as_raw(), own_groups);
    let mut found = group_differences(&process::groups_of_peer(socket)?, &own_groups);

    // `/proc` may hide the agent, or belong to another pid namespace.
    let status = Status::of(agent)
        .ok()
        .filter(|status| status.text("Name") == Some("afield-agent"));
    if let Some(status) = status {
        let own = Inherited::of(Pid::current(), &Status::of("self")?);
        found.extend(Inherited::of(agent, &status).differences(&own, uid == 0));
    }
    if uid == 0 {
        found.retain(|it| !matches!(it, Difference::MissingGroups(_) | Difference::ExtraGroups(_)));
    }

    found.extend(is_sandboxed_from(agent).then_some(Difference::CallerSandboxed));
    Ok(found)
}

/// Returns whether the calling process is in a Landlock domain that does not contain `other`, a process of the same user.
///
/// No interface shows a domain. But it needs `no_new_privs`, and keeps its processes from inspecting those outside. So do other
/// groups and fewer capabilities, which are ruled out first.
pub fn is_sandboxed_from(other: Pid) -> bool {
    let (Ok(own), Ok(theirs)) = (Status::of("self"), Status::of(other)) else {
        return false;
    };

    let is_peer = ["Uid", "Gid", "CapPrm"]
        .iter()
        .all(|key| own.text(key) == theirs.text(key));
    let is_denied = |pid: Pid| {
        proc::link(&format!("{pid}/root")).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    own.text("NoNewPrivs") == Some("1") && is_peer && is_denied(other) && !is_denied(Pid::current())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_set_of_groups_and_the_primary_one_count() {
        assert_eq!(group_differences(&(5, vec![7, 5, 6]), &(5, vec![6, 7])), []);
        assert_eq!(
            group_differences(&(5, vec![6]), &(6, vec![5])),
            [Difference::PrimaryGroup { agent: 5, caller: 6 }]
        );
        assert_eq!(
            group_differences(&(5, vec![6]), &(5, vec![7, 8])),
            [
                Difference::MissingGroups(vec![7, 8]),
                Difference::ExtraGroups(vec![6])
            ]
        );
    }

    #[test]
    fn only_labels_that_confine_count() {
        let differs = |agent, caller| {
            let [agent, caller] = [agent, caller].map(|label| Inherited {
                label: confining_label(label),
                ..Inherited::default()
            });
            agent
                .differences(&caller, false)
                .iter()
                .any(Difference::changes_rights)
        };

        let login = "unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023\0";
        assert!(!differs("unconfined\n", "vscode (unconfined)\n"));
        assert!(!differs(login, "system_u:system_r:unconfined_service_t:s0\0"));
        assert!(differs(login, "unconfined_u:unconfined_r:sandbox_t:s0:c1,c2\0"));
        assert!(differs("snap.editor (enforce)\n", "unconfined\n"));
    }

    #[test]
    fn only_root_can_drop_capabilities_for_a_job() {
        let [all, none] = [FILE_CAPABILITIES.bits(), 0].map(|capabilities| Inherited {
            capabilities,
            ..Inherited::default()
        });
        assert_eq!(all.differences(&none, true), []);
        assert_eq!(all.differences(&none, false).len(), 1);
        assert_eq!(none.differences(&all, true).len(), 1);
    }
}
