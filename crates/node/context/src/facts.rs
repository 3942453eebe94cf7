//! Caches home's answers to system calls such as `getpgrp` and `uname`, which shells make on every start.
//!
//! The node learns of every change to a cached value. Only guests can change a guest's process group and
//! POSIX session, and the node intercepts those calls. Home reports other changes ahead of its next message
//! to the node ([`Invalidations`](afield_link::invalidation::Invalidations)).
//!
//! Each possible change increments a *generation* counter. An answer is cached only if the counter has not
//! changed since the query was sent. A child inherits the entries that its parent had when the fork request
//! was sent to home. Until the generation ends, an answer about an inherited value also holds for the child's ancestors, so that
//! their next children need not ask.
//!
//! *Volatile* values, such as the children's CPU time, change often, but only by the guest's own calls. They have an
//! additional counter for each guest, and are not inherited.

use std::collections::HashMap;
use std::time::Instant;

use afield_abi::syscalls::HOME_LIMITS;
use afield_abi::syscalls::nr;
use afield_abi::usage::RUSAGE_BYTES;
use afield_link::invalidation::ANCESTORS_MAX;
use afield_linux::Pid;
use afield_sync::Mutex;
use afield_sync::MutexGuard;

/// Maximum number of system call results that the node caches per guest: one for each kind of call, such as
/// `getpgrp` or `uname`, and one for each of its cgroups and capabilities.
const KINDS: usize = 192;

/// The unit of `times`.
const TICK_MS: u128 = 10;

/// A system call that is forwarded to home and whose result the node can cache, such as `getpgrp` or `uname`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FactQuery {
    /// The parent pid (`getppid`) of a guest whose parent is not itself a guest.
    Parent,
    /// The caller's process group (`getpgrp`).
    Group,
    /// The caller's session ID (`getsid`).
    Session,
    /// One of the caller's own resource limits (`prlimit64`), by `RLIMIT_*`.
    Limit(u32),
    /// The caller's own capability sets (`capget`). Node.js reads them for many environment variables.
    Capabilities,
    /// Home's system information (`uname`).
    System,
    /// An `open` of `/dev/tty` that fails because the guest has no controlling terminal. The node may cache
    /// this failure, since no other process can give the guest a controlling terminal.
    Terminal,
    /// The terminal with this handle is the caller's controlling terminal.
    ControlledBy(u64),
    /// The lookup of the caller's own `/proc/PID`.
    ProcDirectory,
    /// The directory with this inode ID is the caller's cgroup or an ancestor of it.
    Cgroup(u64),
    /// The number of supplementary groups (`getgroups` with size 0).
    GroupCount,
    /// The supplementary groups.
    Groups,
    /// Whether this capability is in the bounding set. libcap probes several whenever it is loaded.
    Bounding(u64),
    /// Another attribute that `prctl` reads: the option, and its third argument.
    Attribute(i32, u64),
    /// `getrusage(RUSAGE_CHILDREN)`.
    ChildUsage,
    /// `times`, of whose result only the children's part stays valid.
    Times,
    /// `times` without a buffer.
    Ticks,
}

impl FactQuery {
    /// Recognizes a system call whose result the node can cache, such as `uname`. Also returns the guest
    /// address of the call's output buffer, if it has one. Returns `None` for other system calls.
    pub fn of(number: u32, arguments: &[u64; 6], pid: Pid) -> Option<(Self, Option<u64>)> {
        let is_own = matches!(arguments[0] as u32, 0) || arguments[0] as u32 == pid.get();
        match number {
            nr::GETPPID => Some((Self::Parent, None)),
            nr::GETPGRP => Some((Self::Group, None)),
            nr::GETPGID if is_own => Some((Self::Group, None)),
            nr::GETSID if is_own => Some((Self::Session, None)),
            nr::UNAME => Some((Self::System, Some(arguments[0]))),
            nr::PRLIMIT64 if is_own && arguments[2] == 0 && arguments[3] != 0 => {
                let resource = arguments[1] as u32;
                let is_homes = HOME_LIMITS.contains(&resource);
                is_homes.then_some((Self::Limit(resource), Some(arguments[3])))
            }
            nr::GETGROUPS if arguments[0] as i32 == 0 => Some((Self::GroupCount, None)),
            nr::GETGROUPS if arguments[1] != 0 => Some((Self::Groups, Some(arguments[1]))),
            nr::GETRUSAGE if arguments[0] as i32 == libc::RUSAGE_CHILDREN => {
                Some((Self::ChildUsage, Some(arguments[1])))
            }
            nr::TIMES if arguments[0] == 0 => Some((Self::Ticks, None)),
            nr::TIMES => Some((Self::Times, Some(arguments[0]))),
            nr::PRCTL => Self::of_prctl(arguments),
            _ => None,
        }
    }

    /// Some options ignore their unused arguments, and others require zeros.
    fn of_prctl(arguments: &[u64; 6]) -> Option<(Self, Option<u64>)> {
        const IS_SET: u64 = libc::PR_CAP_AMBIENT_IS_SET as u64;
        let option = arguments[0] as i32;
        Some(match (option, &arguments[1..5]) {
            (libc::PR_CAPBSET_READ, &[capability, ..]) => (Self::Bounding(capability), None),
            (libc::PR_CAP_AMBIENT, &[IS_SET, capability, 0, 0]) => {
                (Self::Attribute(option, capability), None)
            }
            (libc::PR_GET_KEEPCAPS | libc::PR_GET_SECUREBITS, _)
            | (libc::PR_GET_NO_NEW_PRIVS, [0, 0, 0, 0]) => (Self::Attribute(option, 0), None),
            (libc::PR_GET_PDEATHSIG | libc::PR_GET_CHILD_SUBREAPER, &[place, ..]) => {
                (Self::Attribute(option, 0), Some(place))
            }
            _ => return None,
        })
    }

    fn is_volatile(self) -> bool {
        matches!(self, Self::Attribute(..) | Self::ChildUsage | Self::Times)
    }

    fn is_inherited(self) -> bool {
        !self.is_volatile() && !matches!(self, Self::Parent | Self::ProcDirectory)
    }

    /// `execve` may change the capabilities, and a process at home the cgroup, without ending the generation.
    fn holds_for_ancestors(self) -> bool {
        self.is_inherited() && !matches!(self, Self::Capabilities | Self::Cgroup(_))
    }

    /// Returns whether no other process can change the value.
    fn is_private(self) -> bool {
        self.is_volatile()
            || matches!(
                self,
                Self::Capabilities | Self::GroupCount | Self::Groups | Self::Bounding(_) | Self::Ticks
            )
    }

    /// Returns how much of a reply's data may be written to a guest.
    fn bytes_max(self, result: i64) -> usize {
        match self {
            Self::System => size_of::<libc::utsname>(),
            Self::Limit(_) => size_of::<libc::rlimit64>(),
            Self::Groups => (result as usize).saturating_mul(size_of::<libc::gid_t>()),
            Self::Attribute(..) => size_of::<libc::c_int>(),
            Self::ChildUsage => RUSAGE_BYTES,
            Self::Times => size_of::<libc::tms>(),
            _ => usize::MAX,
        }
    }
}

/// Returns whether a system call, such as `setsid` or `sethostname`, may invalidate the system call results
/// that the node has cached for any guest.
pub fn changes(number: u32, arguments: &[u64; 6]) -> bool {
    match number {
        nr::SETPGID | nr::SETSID | nr::SETRLIMIT | nr::SETHOSTNAME | nr::SETDOMAINNAME => true,
        nr::CAPSET | nr::SETUID | nr::SETREUID | nr::SETRESUID | nr::SETFSUID | nr::SETGROUPS => true,
        nr::PRCTL => arguments[0] as i32 == libc::PR_CAPBSET_DROP,
        // The personality affects the result of `uname`.
        nr::PERSONALITY => true,
        nr::PRLIMIT64 => arguments[2] != 0,
        _ => false,
    }
}

/// The cached result of a system call executed at home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachedResult {
    /// The system call's return value. Errors are never cached.
    pub result: i64,
    /// The bytes that the call wrote to its output buffer.
    pub data: Vec<u8>,
}

/// The effect of a forwarded system call on the node's cache of system call results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CacheEffect {
    /// The system call's result is not cacheable, and the call makes no cached result stale.
    #[default]
    None,
    /// The system call's result can be cached. The number is the cache's generation when the call was sent to
    /// home; if that has changed when home replies, the result is not cached.
    Query(FactQuery, u64),
    /// The forwarded system call, such as `setsid`, may make cached system call results stale at any time
    /// until it returns. The cache is therefore cleared both when the call is sent and when home replies.
    Changes,
    /// The call may change the caller's volatile values.
    ChangesVolatile,
}

/// A copy of a parent's cached system call results, for a child being forked. The copy is discarded if the
/// cache is invalidated during the fork.
#[derive(Debug, Clone, Default)]
pub struct Inheritance {
    parent: Option<Pid>,
    generation: u64,
    results: Vec<(FactQuery, CachedResult)>,
}

#[derive(Debug, Default)]
struct State {
    generation: u64,
    /// True if only private values are cached. Set once a guest has moved to or from another node.
    /// Guests there could change a cached value, such as a process group, without this node noticing.
    is_disabled: bool,
    of: HashMap<Pid, Vec<(FactQuery, CachedResult)>>,
    /// The parent of each guest that has been forked in this generation.
    parents: HashMap<Pid, Pid>,
    /// How often each guest's volatile values have been invalidated.
    volatile_generations: HashMap<Pid, u64>,
    /// Home's first result of `times`, and when it arrived.
    ticks: Option<(i64, Instant)>,
}

impl State {
    fn generation_of(&self, pid: Pid, question: FactQuery) -> u64 {
        let own = self
            .volatile_generations
            .get(&pid)
            .filter(|_| question.is_volatile());
        self.generation + own.unwrap_or(&0)
    }
}

/// The node's cache of system call results from home, by guest.
#[derive(Debug, Default)]
pub struct Facts(Mutex<State>);

impl Facts {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the cached result of the system call `question`, such as `getpgrp`, for guest `pid`.
    pub fn get(&self, pid: Pid, question: FactQuery) -> Option<CachedResult> {
        let state = self.lock();
        let cached = state.of.get(&pid)?;
        let (_, cached) = cached.iter().find(|(known, _)| *known == question)?;
        Some(cached.clone())
    }

    /// Determines how a system call that is about to be forwarded to home affects the cache of system call
    /// results. Clears the cache if the call may make those results stale.
    pub fn sent(&self, number: u32, arguments: &[u64; 6], pid: Pid) -> CacheEffect {
        if changes(number, arguments) {
            self.invalidate_all();
            return CacheEffect::Changes;
        }
        match FactQuery::of(number, arguments, pid) {
            Some((question, _)) => CacheEffect::Query(question, self.lock().generation_of(pid, question)),
            // A change of group resets the parent-death signal.
            None if matches!(
                number,
                nr::PRCTL | nr::SETGID | nr::SETREGID | nr::SETRESGID | nr::SETFSGID
            ) =>
            {
                CacheEffect::ChangesVolatile
            }
            None => CacheEffect::None,
        }
    }

    /// Prepares to cache home's answer to `question`. Call this before asking home, so that the answer is not
    /// cached if an invalidation occurs in between.
    ///
    /// For a forwarded system call, use `sent` instead.
    pub fn begin_query(&self, question: FactQuery) -> CacheEffect {
        CacheEffect::Query(question, self.lock().generation)
    }

    /// Updates the cache of system call results with home's reply to a system call of guest `pid`. Must be
    /// called in the order in which frames arrive from home.
    pub fn replied(&self, pid: Pid, concern: CacheEffect, result: i64, data: &[u8]) {
        match concern {
            CacheEffect::None => {}
            CacheEffect::Changes => self.invalidate_all(),
            CacheEffect::ChangesVolatile => self.invalidate_volatile(pid),
            CacheEffect::Query(question, generation) => {
                let mut state = self.lock();
                if result < 0
                    || generation != state.generation_of(pid, question)
                    || state.is_disabled && !question.is_private()
                {
                    return;
                }

                let State { of, parents, .. } = &mut *state;
                let parent = |child: &Pid| {
                    parents
                        .get(child)
                        .copied()
                        .filter(|_| question.holds_for_ancestors())
                };
                for pid in std::iter::successors(Some(pid), parent).take(1 + ANCESTORS_MAX) {
                    let of = of.entry(pid).or_default();
                    of.retain(|(known, _)| *known != question);
                    if of.len() < KINDS {
                        let data = data[..data.len().min(question.bytes_max(result))].to_vec();
                        of.push((question, CachedResult { result, data }));
                    }
                }
            }
        }
    }

    /// Discards all cached system call results. Results already requested from home will not be cached when
    /// they arrive.
    pub fn invalidate_all(&self) {
        let mut state = self.lock();
        state.generation += 1;
        state.of.clear();
        state.parents.clear();
    }

    /// Discards a guest's volatile values. Call before the guest can learn that it has reaped a child.
    pub fn invalidate_volatile(&self, pid: Pid) {
        let mut state = self.lock();
        *state.volatile_generations.entry(pid).or_default() += 1;
        if let Some(cached) = state.of.get_mut(&pid) {
            cached.retain(|(question, _)| !question.is_volatile());
        }
    }

    /// Discards the values that `execve` may have changed.
    pub fn executed(&self, pid: Pid, is_privileged: bool) {
        self.invalidate_volatile(pid);
        if is_privileged && let Some(cached) = self.lock().of.get_mut(&pid) {
            cached.retain(|(question, _)| *question != FactQuery::Capabilities);
        }
    }

    /// Returns the current result of `times`, given one from home. It counts on from the first, so that it never
    /// decreases.
    pub fn ticks(&self, of_home: i64) -> i64 {
        let (first, arrived) = *self.lock().ticks.get_or_insert_with(|| (of_home, Instant::now()));
        first.saturating_add((arrived.elapsed().as_millis() / TICK_MS) as i64)
    }

    /// Permanently stops caching values that are not private. Called when a guest moves to or from another node,
    /// because guests there could change cached values unnoticed.
    pub fn disable(&self) {
        self.lock().is_disabled = true;
        self.invalidate_all();
    }

    /// Copies the cached system call results that a child of `pid` inherits. Call before sending the fork
    /// request to home.
    pub fn to_inherit(&self, pid: Pid) -> Inheritance {
        let state = self.lock();
        let cached = state.of.get(&pid).map_or(&[][..], Vec::as_slice);
        let inherited = cached.iter().filter(|(question, _)| question.is_inherited());
        Inheritance {
            parent: Some(pid),
            generation: state.generation,
            results: inherited.cloned().collect(),
        }
    }

    /// Gives a new child the cached system call results of its parent, unless they are stale.
    pub fn begin(&self, pid: Pid, inheritance: Inheritance) {
        let mut state = self.lock();
        state.of.remove(&pid);
        if inheritance.generation == state.generation {
            state
                .parents
                .extend(inheritance.parent.map(|parent| (pid, parent)));
            state.of.insert(pid, inheritance.results);
        }
    }

    /// Drops the cached system call results of a guest that has exited.
    pub fn forget(&self, pid: Pid) {
        let mut state = self.lock();
        state.of.remove(&pid);
        state.volatile_generations.remove(&pid);
        state
            .parents
            .retain(|child, parent| pid != *child && pid != *parent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: [u64; 6] = [0; 6];

    /// Simulates a `getpgrp` round trip to home, running `between` before the reply.
    fn ask(facts: &Facts, pid: Pid, group: i64, between: impl FnOnce()) {
        let concern = facts.sent(nr::GETPGRP, &NONE, pid);
        between();
        facts.replied(pid, concern, group, &[]);
    }

    fn group(facts: &Facts, pid: Pid) -> Option<i64> {
        facts.get(pid, FactQuery::Group).map(|cached| cached.result)
    }

    #[test]
    fn facts_are_cached_until_invalidated() {
        let facts = Facts::default();
        ask(&facts, Pid::new(1), 7, || {});
        assert_eq!(
            (group(&facts, Pid::new(1)), group(&facts, Pid::new(2))),
            (Some(7), None)
        );
        // `setpgid` invalidates the cache both when it is sent and when it returns.
        let concern = facts.sent(nr::SETPGID, &NONE, Pid::new(2));
        assert_eq!(group(&facts, Pid::new(1)), None);
        ask(&facts, Pid::new(1), 7, || {});
        facts.replied(Pid::new(2), concern, 0, &[]);
        assert_eq!(group(&facts, Pid::new(1)), None);
        // Home reports a change while the query is in flight.
        ask(&facts, Pid::new(1), 7, || facts.invalidate_all());
        assert_eq!(group(&facts, Pid::new(1)), None);
        facts.disable();
        ask(&facts, Pid::new(1), 7, || {});
        assert_eq!(group(&facts, Pid::new(1)), None);
    }

    #[test]
    fn children_inherit_facts_as_of_the_home_fork() {
        let facts = Facts::default();
        let early = facts.to_inherit(Pid::new(1));
        ask(&facts, Pid::new(1), 7, || {});
        let parent = facts.sent(nr::GETPPID, &NONE, Pid::new(1));
        facts.replied(Pid::new(1), parent, 5, &[]);
        let late = facts.to_inherit(Pid::new(1));
        facts.begin(Pid::new(2), early);
        facts.begin(Pid::new(3), late.clone());
        assert_eq!(
            (group(&facts, Pid::new(2)), group(&facts, Pid::new(3))),
            (None, Some(7))
        );
        assert_eq!(facts.get(Pid::new(3), FactQuery::Parent), None);
        facts.invalidate_all();
        facts.begin(Pid::new(4), late);
        assert_eq!(group(&facts, Pid::new(4)), None);
    }

    #[test]
    fn an_answer_holds_for_the_parent_unless_something_has_changed_since_the_fork() {
        let [parent, child] = [1, 2].map(Pid::new);
        for has_changed in [false, true] {
            let facts = Facts::default();
            facts.begin(child, facts.to_inherit(parent));
            if has_changed {
                facts.sent(nr::SETPGID, &NONE, child);
            }
            ask(&facts, child, 7, || {});
            facts.forget(child);
            assert_eq!(group(&facts, parent), (!has_changed).then_some(7));
        }
    }

    #[test]
    fn a_reply_that_a_reap_overtakes_is_not_cached() {
        let (facts, reaper) = (Facts::default(), Pid::new(1));
        for pid in [reaper, Pid::new(2)] {
            let effect = facts.sent(nr::TIMES, &[4096; 6], pid);
            facts.invalidate_volatile(reaper);
            facts.replied(pid, effect, 0, &[0; 64]);

            let bytes = facts.get(pid, FactQuery::Times).map(|cached| cached.data.len());
            assert_eq!(bytes, (pid != reaper).then_some(32));
        }
    }

    #[test]
    fn only_queries_about_the_caller_are_cached() {
        let limit = u64::from(libc::RLIMIT_NPROC);
        let of =
            |number, arguments| FactQuery::of(number, &arguments, Pid::new(9)).map(|(question, _)| question);
        assert_eq!(of(nr::GETPGID, [9, 0, 0, 0, 0, 0]), Some(FactQuery::Group));
        assert_eq!(of(nr::GETPGID, [8, 0, 0, 0, 0, 0]), None);
        let read = [0, limit, 0, 4096, 0, 0];
        assert_eq!(of(nr::PRLIMIT64, read), Some(FactQuery::Limit(limit as u32)));
        assert!(changes(nr::PRLIMIT64, &[0, limit, 4096, 0, 0, 0]) && !changes(nr::PRLIMIT64, &read));
        assert_eq!(of(nr::PRLIMIT64, [8, limit, 0, 4096, 0, 0]), None);
    }
}
