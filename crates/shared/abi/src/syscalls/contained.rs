//! The table's column for contained jobs, and their seccomp filter.
//!
//! Without a tracer, a signal handler that lacks `SA_RESTART` can make any intercepted call fail with `EINTR`. So this column
//! intercepts little, and never a call such as `stat`, `dup` or `fork`, whose failure shells take for an answer.

use std::ops::Range;

use afield_linux::Errno;
use afield_linux::seccomp::{Action, Filter, Word};

use super::{Class, Handler, NUMBERS, Row, nr, row};
use crate::filter::{self, SEEKABLE_MAX};

/// How a call of a contained job is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contained {
    /// The node's kernel executes it.
    Node,
    /// As for any other guest.
    Same,
    /// As for any other guest if its first argument is an inherited descriptor, and otherwise like `Node`.
    Inherited,
    /// The job's init takes part, because the call may concern home.
    Init,
    /// Like `Node` if home has the node's account anyway. Otherwise it fails with this error.
    OwnAccount(Errno),
    Never(Errno),
}

/// The socket families that a lent node offers.
const FAMILIES: [i32; 4] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK];
/// Its protocols for IP. Another one, or another type of socket, could load a module such as SCTP's.
const PROTOCOLS: [i32; 3] = [0, libc::IPPROTO_TCP, libc::IPPROTO_UDP];
/// The bits that only the socket types above `SOCK_RAW` have. Raw IP sockets need a capability.
const RARE_TYPES: u32 = 0b1100;

/// The commands of `fcntl` for record locks.
const LOCK_COMMANDS: [i32; 6] = [
    libc::F_GETLK,
    libc::F_SETLK,
    libc::F_SETLKW,
    libc::F_OFD_GETLK,
    libc::F_OFD_SETLK,
    libc::F_OFD_SETLKW,
];

impl Row {
    /// Returns how the call is handled in a contained job. The filter makes exceptions for some arguments.
    pub fn contained(&self) -> Contained {
        use Handler::{
            Append, Attribute, AttributeAt, Copy, Device, Ioctl, Mapping, MigrateHome, Offset, Receive, Send,
            SocketOption, Splice, Synchronisation, Trace, WorkingDirectory,
        };

        match (self.number, self.handler, self.class) {
            (
                nr::CONNECT | nr::LISTEN | nr::SENDTO | nr::FLOCK | nr::FCNTL | nr::KILL | nr::PIDFD_OPEN,
                ..,
            )
            | (nr::INOTIFY_INIT | nr::INOTIFY_INIT1 | nr::INOTIFY_ADD_WATCH | nr::INOTIFY_RM_WATCH, ..) => {
                Contained::Init
            }

            (nr::GETGROUPS | nr::SYNC, ..)
            | (_, Attribute | AttributeAt | Device | Synchronisation | WorkingDirectory, _)
            | (_, Append | Copy | Splice | Mapping, _) => Contained::Same,

            (nr::SOCKETPAIR | nr::SENDMMSG, ..) => Contained::Node,
            (nr::SHUTDOWN | nr::GETSOCKNAME | nr::GETPEERNAME, ..)
            | (_, Offset | Ioctl | Send | Receive | SocketOption, _) => Contained::Inherited,

            // The filter cannot read its flags. The C library falls back to `clone`.
            (nr::CLONE3, ..) => Contained::OwnAccount(Errno::ENOSYS),
            (_, MigrateHome | Trace, Class::Never(errno))
            | (
                nr::KCMP | nr::OPEN_TREE | nr::LANDLOCK_CREATE_RULESET..=nr::LANDLOCK_RESTRICT_SELF,
                _,
                Class::Never(errno),
            ) => Contained::OwnAccount(errno),

            (.., Class::Never(errno)) => Contained::Never(errno),
            _ => Contained::Node,
        }
    }
}

impl std::fmt::Display for Contained {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Node => "node",
            Self::Same => "same",
            Self::Inherited => "inherited",
            Self::Init => "init",
            Self::OwnAccount(_) => "own account",
            Self::Never(_) => "never",
        })
    }
}

/// The parameters of one contained job's filter.
#[derive(Debug, Clone, Default)]
pub struct ContainedFilter {
    /// Whether home can use the node's account anyway.
    pub has_account: bool,
    pub has_cpu_limit: bool,
    /// Whether the autogroup that `setsid` creates must get idle priority.
    pub lowers_autogroups: bool,
    /// Whether the job starts as root, and so can change its user.
    pub is_root: bool,
    /// Whether the job has directories of the node, among which it may remove the volumes.
    pub has_directories: bool,
    /// Whether the sandbox maps only one user and group.
    pub has_single_owner: bool,
    /// Whether the job inherits an offset from home. It may seek on any duplicate, and no filter can be added later.
    pub shares_offset: bool,
    /// Likewise for a directory, whose status flags are also at home.
    pub shares_directory: bool,
    /// The descriptors that are open at home, and have no offset.
    pub streams: Vec<u32>,
    /// Those of `streams` that are sockets.
    pub sockets: Vec<u32>,
    /// Whether the locks in the job's `TMPDIR` are also taken at home.
    pub mirrors_locks: bool,
    /// The pids that the job's first children will get. Shells test those while `SIGCHLD` arrives, so that is never intercepted. A
    /// process at home that has one of them looks dead.
    pub next_pids: Range<u32>,
    /// No member has a lower pid. For the same reason, only a test for existence is intercepted from here on.
    pub lowest_pid: u32,
}

impl ContainedFilter {
    pub fn build(&self) -> Filter {
        let unknown = Action::Fail(Errno::ENOSYS);
        let mut ranges: Vec<_> = (0..=NUMBERS as u32)
            .map(|number| {
                (
                    number,
                    row(number).map_or(Filter::default().otherwise(unknown), |row| self.fragment(row)),
                )
            })
            .collect();

        ranges.dedup_by(|(_, one), (_, other)| one.to_bytes(0) == other.to_bytes(0));
        Filter::new(unknown).search(&ranges)
    }

    fn fragment(&self, row: &'static Row) -> Filter {
        let [first, second, third, .., sixth] = [0, 1, 2, 3, 4, 5].map(Word::argument);
        let mut filter = Filter::default();

        if row.number == nr::FCNTL && self.shares_directory {
            for command in [libc::F_GETFL, libc::F_SETFL] {
                filter.rule(&[second.is(command as u32)], Action::Notify);
            }
        }

        if row.number == nr::FCNTL && self.mirrors_locks {
            for command in LOCK_COMMANDS {
                filter.rule(&[second.is(command as u32)], Action::Notify);
            }
        }

        if !self.has_account {
            refuse_on_lent_node(&mut filter, row.number);
        }

        match (row.number, row.contained()) {
            (nr::RMDIR, _) if self.has_directories => return filter.otherwise(Action::Notify),
            (nr::UNLINKAT, _) if self.has_directories => {
                filter.rule(&[third.is(libc::AT_REMOVEDIR as u32)], Action::Notify);
            }
            (nr::SETSID, _) if self.lowers_autogroups => return filter.otherwise(Action::Notify),
            (nr::SETUID | nr::SETFSUID | nr::SETREUID | nr::SETRESUID, _) if self.is_root => {
                let users: &[Word] = match row.number {
                    nr::SETRESUID => &[first, second, third],
                    nr::SETREUID => &[first, second],
                    _ => &[first],
                };
                for user in users {
                    filter.rule(&[!user.is(0), !user.is(u32::MAX)], Action::Notify);
                }
            }
            (nr::CLONE, _) if self.has_account => {}
            (nr::PRCTL, _) => filter.rule(
                &[first.is(libc::PR_SET_DUMPABLE as u32), second.is(0)],
                Action::Notify,
            ),
            // The session refuses it, and tells the user why.
            (nr::PERF_EVENT_OPEN, _) if !self.has_account => return filter.otherwise(Action::Notify),
            (nr::SCHED_SETAFFINITY, _) if self.has_cpu_limit => return filter.otherwise(Action::Notify),
            _ if row.handler == Handler::Owner && self.has_single_owner => {
                return filter.otherwise(Action::Notify);
            }

            (nr::LSEEK, _) if self.shares_offset || self.shares_directory => {
                return filter.otherwise(Action::Notify);
            }
            (nr::LSEEK, _) => {}
            (nr::IOCTL, _) => {
                filter.rule(&[!second.is(libc::FIONREAD as u32)], Action::Allow);
                return notify_for(filter, &self.streams);
            }
            (nr::SENDTO, _) => {
                filter.rule(&[!sixth.is(0)], Action::Notify);
                return notify_for(filter, &self.sockets);
            }

            (nr::KILL | nr::PIDFD_OPEN, _) => {
                let Range { start, end } = self.next_pids;
                // Other targets are groups.
                let is_process = [first.is_at_least(1), !first.is_at_least(1 << 31)];
                filter.rule(
                    &[is_process[0], !first.is_at_least(self.lowest_pid)],
                    Action::Notify,
                );
                if row.number == nr::KILL {
                    filter.rule(
                        &[first.is_at_least(start), !first.is_at_least(end)],
                        Action::Allow,
                    );
                    filter.rule(&[is_process[0], is_process[1], second.is(0)], Action::Notify);
                }
            }

            (_, Contained::Inherited) => return notify_for(filter, &self.sockets),
            (number, Contained::Init) if number != nr::FCNTL => return filter.otherwise(Action::Notify),
            (_, Contained::Same) => {
                return filter::by_rules(filter, row, filter::action_for(row.class), filter::action_for);
            }
            (_, Contained::OwnAccount(_)) if self.has_account => {}
            (_, Contained::OwnAccount(errno) | Contained::Never(errno)) => {
                return filter.otherwise(Action::Fail(errno));
            }
            (_, Contained::Node | Contained::Init)
                if row.rules.iter().any(|rule| matches!(rule.class, Class::Never(_))) =>
            {
                return filter::by_rules(filter, row, Action::Allow, |class| match class {
                    Class::Never(errno) => Action::Fail(errno),
                    _ => Action::Allow,
                });
            }
            (_, Contained::Node | Contained::Init) => {}
        }
        filter.otherwise(Action::Allow)
    }
}

/// Other guests have their sockets and terminals at home. A job on a lent node gets only what its loopback and terminal need.
fn refuse_on_lent_node(filter: &mut Filter, number: u32) {
    let [first, second, third] =
        [0, 1, 2].map(|index| move |value: i32| Word::argument(index).is(value as u32));
    let mut refuse = |tests: &[_], errno| filter.rule(tests, Action::Fail(Errno::from_raw(errno)));

    match number {
        nr::SOCKET | nr::SOCKETPAIR => {
            refuse(&FAMILIES.map(|family| !first(family)), libc::EAFNOSUPPORT);
            // The C library lists the interfaces in this way.
            refuse(
                &[first(libc::AF_NETLINK), !third(libc::NETLINK_ROUTE)],
                libc::EPROTONOSUPPORT,
            );

            let [default, tcp, udp] = PROTOCOLS.map(third);
            for family in [libc::AF_INET, libc::AF_INET6].map(first) {
                refuse(
                    &[family, Word::argument(1).has_any(RARE_TYPES)],
                    libc::ESOCKTNOSUPPORT,
                );
                refuse(&[family, !default, !tcp, !udp], libc::EPROTONOSUPPORT);
            }
        }
        // Both fail as if the kernel lacked the module.
        nr::SETSOCKOPT => refuse(&[second(libc::IPPROTO_TCP), third(libc::TCP_ULP)], libc::ENOENT),
        nr::IOCTL => refuse(&[second(libc::TIOCSETD as i32)], libc::EINVAL),
        _ => {}
    }
}

/// Ends `filter` by intercepting the calls on these descriptors.
fn notify_for(mut filter: Filter, descriptors: &[u32]) -> Filter {
    if descriptors.len() > SEEKABLE_MAX {
        return filter.otherwise(Action::Notify);
    }

    for &number in descriptors {
        filter.rule(&[Word::argument(0).is(number)], Action::Notify);
    }
    filter.otherwise(Action::Allow)
}
