//! Tracks parent-child relationships among guests, so that the node can answer `wait4` and `waitid` without
//! asking home.
//!
//! Home's kernel owns the process tree, but the node learns of a guest's exit first. The node answers a
//! guest's wait calls while these conditions hold:
//!
//! - All the guest's children are guests in the same sandbox.
//! - The children remain zombies until reaped.
//! - The calls ask only for exits.
//!
//! The node then also sends `SIGCHLD`, and notifies home of each reaped child. Home delays later requests
//! until the child's deputy has exited, so that those requests see the exit too.
//!
//! Once a condition fails, the guest's wait calls go to home permanently.
//!
//! Once a signal arrives from home, all guests' wait calls go to home. The signal may target a process group,
//! and a parent must not see its child die of the signal before receiving the signal itself.

use std::collections::{HashMap, VecDeque};

use afield_link::wire::Usage;
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard, rank};

/// The parent-child relationships among the guests in one sandbox.
#[derive(Debug, Default)]
pub struct SharedProcessTree {
    register: Mutex<ProcessTree>,
    /// A lock that keeps messages to home about guests' child processes in order. It is held from reaping a
    /// child until home has been notified, and while forwarding `wait4` or `waitid`. The thread that receives
    /// home's messages must not take this lock.
    order: Mutex<(), rank::ExitOrder>,
}

impl SharedProcessTree {
    /// Locks the guests' process tree. The caller must not send messages while it holds the lock.
    pub fn lock(&self) -> MutexGuard<'_, ProcessTree> {
        self.register.lock()
    }

    /// Takes the lock that makes guests' exits and `wait4` or `waitid` calls reach home in the order in which
    /// the node handled them.
    pub fn in_order(&self) -> MutexGuard<'_, ()> {
        self.order.lock()
    }
}

/// Maximum number of sent `SIGCHLD` signals that the node remembers per guest. Home may signal the same exits
/// again, and the node must recognize those duplicates. The limit is needed because signals coalesce, so some
/// duplicates never arrive.
const SIGNALLED_MAX: usize = 64;

/// The guests' process tree, as a state machine without I/O.
#[derive(Debug, Default)]
pub struct ProcessTree {
    /// Each guest's parent, children and blocked wait calls, by its pid at home.
    families: HashMap<Pid, ProcessEntry>,
}

/// One guest's entry in the node's process tree. It records the guest's parent, children and blocked `wait4`
/// or `waitid` calls.
#[derive(Debug)]
struct ProcessEntry {
    /// The parent's pid, if the parent is a guest.
    parent: Option<Pid>,
    /// The parent has exited, and only home's kernel knows the new parent.
    orphan: bool,
    /// The guest's uid; `None` if it may have changed.
    user: Option<u32>,
    /// Whether the node answers this guest's wait calls.
    is_local: bool,
    /// The guest's children, in creation order. Empty if the guest's `wait4` and `waitid` calls are forwarded
    /// to home.
    children: Vec<Child>,
    /// The pids of exited children for which the node has sent this guest `SIGCHLD`. Home may signal the same
    /// exits again, and this list identifies those duplicates.
    signalled: VecDeque<Pid>,
    /// The guest's blocked wait calls.
    waiting: Vec<PendingWait>,
    /// Total resource usage of reaped children, if known.
    children_usage: Option<Usage>,
}

#[derive(Debug)]
struct Child {
    pid: Pid,
    end: Option<ChildExit>,
}

/// Exit information of a child process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChildExit {
    /// The child's pid.
    pub pid: Pid,
    /// The child's uid.
    pub user: u32,
    /// The child's wait status.
    pub status: i32,
    /// Resource usage of the child and its reaped descendants, if known.
    pub usage: Option<Usage>,
}

/// The children that a wait call selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitTarget {
    /// Any child.
    Any,
    /// The child with this pid.
    One(Pid),
}

/// Parameters of a `wait4` or `waitid` call.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    /// The children to wait for.
    pub which: WaitTarget,
    /// Block until a child exits (no `WNOHANG`).
    pub is_blocking: bool,
    /// Leave the exited child waitable (`WNOWAIT`).
    pub leaves_waitable: bool,
    /// Whether the caller requests the child's resource usage.
    pub wants_usage: bool,
}

/// A pending `wait4` or `waitid` call.
#[derive(Debug)]
pub struct PendingWait {
    /// The id of this `wait4` or `waitid` call in the table of pending calls and in messages to home.
    pub id: u64,
    /// The call's parameters.
    pub wait: Wait,
    /// The encoded call, in case it must be forwarded to home.
    pub payload: Vec<u8>,
}

/// The result of a guest's `wait4` or `waitid`, as determined by the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitResult {
    /// No matching child has exited yet.
    Nothing,
    /// No matching child exists (`ECHILD`).
    NoChild,
    /// A child has exited. The flag is true if the guest's `wait4` or `waitid` also reaped the child.
    Ended(ChildExit, bool),
}

/// How a new wait call is handled.
#[derive(Debug)]
pub enum WaitOutcome {
    /// The call completes immediately with this result.
    Transient(WaitResult),
    /// The call blocks on the node until a child exits.
    Later,
    /// Home must answer this `wait4` or `waitid` call. The vector lists the calls to forward: first any that
    /// were already blocked on the node, then this one.
    Home(Vec<PendingWait>),
}

/// The work that follows a guest's exit: the parent to notify, and the wait calls to answer or forward to
/// home.
#[derive(Debug, Default)]
pub struct ExitActions {
    /// The pid of the parent to notify, and the details of the child's exit. Set only if the node, rather
    /// than home, answers the parent's `wait4` and `waitid` calls.
    pub parent: Option<(Pid, ChildExit)>,
    /// The replies to send to the exited guest's parent, for its blocked `wait4` and `waitid` calls. Each
    /// entry holds a call's id and result.
    pub answers: Vec<(u64, WaitResult)>,
    /// Wait calls that must now be forwarded to home.
    pub to_forward: Vec<PendingWait>,
}

impl ProcessEntry {
    fn new(parent: Option<Pid>, user: Option<u32>, here: bool) -> Self {
        Self {
            parent,
            orphan: false,
            user,
            is_local: here && user.is_some(),
            children: Vec::new(),
            signalled: VecDeque::new(),
            waiting: Vec::new(),
            children_usage: Some(Usage::default()),
        }
    }

    /// Leaves this guest's `wait4` and `waitid` calls to home from now on. Returns those currently blocked on
    /// the node, which the caller must forward.
    fn defer_to_home(&mut self) -> Vec<PendingWait> {
        self.is_local = false;
        self.children.clear();
        self.children_usage = None;
        std::mem::take(&mut self.waiting)
    }

    /// Executes a guest's `wait4` or `waitid` against the node's records of that guest's children. Returns
    /// `None` if the call must block.
    fn answer(&mut self, wait: Wait) -> Option<WaitResult> {
        let is_wanted = |child: &Child| [WaitTarget::Any, WaitTarget::One(child.pid)].contains(&wait.which);
        if !self.children.iter().any(is_wanted) {
            return Some(WaitResult::NoChild);
        }
        let ended = |child: &Child| child.end.filter(|_| is_wanted(child));
        let first = self.children.iter().enumerate();
        let Some((index, end)) = first
            .filter_map(|(index, child)| Some((index, ended(child)?)))
            .next()
        else {
            return (!wait.is_blocking).then_some(WaitResult::Nothing);
        };
        if !wait.leaves_waitable {
            self.children.remove(index);
            self.children_usage = self.children_usage.zip(end.usage).map(|(mut sum, usage)| {
                sum.add(&usage);
                sum
            });
        }
        Some(WaitResult::Ended(end, !wait.leaves_waitable))
    }

    /// Returns whether a `wait4` or `waitid` asks for resource usage that the node cannot supply. This
    /// happens if the usage of any exited child is unknown.
    fn lacks_usage(&self, wait: Wait) -> bool {
        let unknown = |child: &Child| child.end.is_some_and(|end| end.usage.is_none());
        wait.wants_usage && self.children.iter().any(unknown)
    }
}

impl ProcessTree {
    /// Adds a job's first process, with uid `user`, to the process tree. `here` is true if the node may
    /// answer its wait calls without asking home.
    pub fn begin(&mut self, pid: Pid, user: u32, here: bool) {
        self.families
            .insert(pid, ProcessEntry::new(None, Some(user), here));
    }

    /// Adds guest `pid`, forked by `maker`, to the process tree. `is_child` is false if `maker` is not its
    /// parent, as with `CLONE_PARENT`. `here` is true if the node may answer the new guest's wait calls
    /// without asking home.
    pub fn add_child(&mut self, maker: Pid, pid: Pid, is_child: bool, here: bool) {
        let Some(family) = self.families.get_mut(&maker) else {
            return;
        };
        if is_child && family.is_local {
            family.children.push(Child { pid, end: None });
        }
        family.signalled.retain(|signalled| *signalled != pid);
        let born = ProcessEntry::new(is_child.then_some(maker), family.user, here);
        self.families.insert(pid, born);
    }

    /// Returns a guest's original parent, if that was a guest.
    pub fn parent_of(&self, pid: Pid) -> Option<Pid> {
        self.families.get(&pid)?.parent
    }

    /// Returns a guest's parent, if that is a guest and has not exited.
    pub fn living_parent_of(&self, pid: Pid) -> Option<Pid> {
        let family = self.families.get(&pid).filter(|family| !family.orphan)?;
        family.parent
    }

    /// Marks the children of guest `pid` as orphans, whose new parent only home knows.
    ///
    /// Call this when the guest has exited, or just before killing it. No other guest may receive a message
    /// from home between this call and the kill.
    pub fn orphan_children_of(&mut self, pid: Pid) {
        for child in self
            .families
            .values_mut()
            .filter(|child| child.parent == Some(pid))
        {
            child.orphan = true;
        }
    }

    /// Returns whether the node answers a guest's wait calls.
    pub fn is_local(&self, pid: Pid) -> bool {
        self.families.get(&pid).is_some_and(|family| family.is_local)
    }

    /// Returns whether guest `pid` has been notified that `child` has exited. The result is meaningful only
    /// if the node answers that guest's `wait4` and `waitid` calls.
    pub fn was_notified_of(&self, pid: Pid, child: Pid) -> bool {
        let children = self.families.get(&pid).map(|family| family.children.as_slice());
        let lives = |other: &Child| other.pid == child && other.end.is_none();
        !children.unwrap_or_default().iter().any(lives)
    }

    /// Returns whether home's `SIGCHLD` for `child` is a duplicate. It is if the node has already signalled
    /// that exit to the parent, `pid`. Each signal sent by the node matches only one duplicate.
    pub fn take_signalled(&mut self, pid: Pid, child: Pid) -> bool {
        let Some(family) = self.families.get_mut(&pid) else {
            return false;
        };
        let place = family.signalled.iter().position(|signalled| *signalled == child);
        place.and_then(|place| family.signalled.remove(place)).is_some()
    }

    /// Stops answering a guest's wait calls locally. Returns the blocked calls for forwarding.
    pub fn defer_to_home(&mut self, pid: Pid) -> Vec<PendingWait> {
        let family = self.families.get_mut(&pid);
        family.map(ProcessEntry::defer_to_home).unwrap_or_default()
    }

    /// Stops answering `wait4` and `waitid` on the node for all existing guests. Returns the calls that are
    /// currently blocked, which the caller must forward to home.
    pub fn defer_all_to_home(&mut self) -> Vec<PendingWait> {
        self.families
            .values_mut()
            .flat_map(ProcessEntry::defer_to_home)
            .collect()
    }

    /// Records that the uid of guest `pid` may change.
    ///
    /// A wait result includes the child's uid, and only home will know the new uid. From now on, home
    /// therefore answers the `wait4` and `waitid` calls of the guest and its parent. Returns their calls that
    /// are blocked on the node, which the caller must forward to home.
    pub fn change_user(&mut self, pid: Pid) -> Vec<PendingWait> {
        let Some(family) = self.families.get_mut(&pid) else {
            return Vec::new();
        };
        family.user = None;
        let mut left = family.defer_to_home();
        if let Some(parent) = family.parent {
            left.extend(self.defer_to_home(parent));
        }
        left
    }

    /// Handles a new wait call of guest `pid`.
    pub fn wait(&mut self, pid: Pid, waiting: PendingWait) -> WaitOutcome {
        let Some(family) = self.families.get_mut(&pid) else {
            return WaitOutcome::Home(vec![waiting]);
        };
        if !family.is_local || family.lacks_usage(waiting.wait) {
            let mut left = family.defer_to_home();
            left.push(waiting);
            return WaitOutcome::Home(left);
        }
        if let Some(found) = family.answer(waiting.wait) {
            return WaitOutcome::Transient(found);
        }
        family.waiting.push(waiting);
        WaitOutcome::Later
    }

    /// Cancels the blocked `wait4` or `waitid` call `id` of guest `pid`. Returns false if the call is not
    /// waiting on the node.
    pub fn cancel_wait(&mut self, pid: Pid, id: u64) -> bool {
        let Some(family) = self.families.get_mut(&pid) else {
            return false;
        };
        let count = family.waiting.len();
        family.waiting.retain(|waiting| waiting.id != id);
        family.waiting.len() < count
    }

    /// Removes guest `pid` from the process tree. Used when a job's first process exits during setup, before
    /// executing its program.
    pub fn forget(&mut self, pid: Pid) {
        self.families.remove(&pid);
    }

    /// Records a guest's exit. Returns the parent to notify, and the wait calls to answer or forward to home.
    pub fn ended(&mut self, pid: Pid, status: i32, usage: Usage) -> ExitActions {
        let mut ended = ExitActions::default();
        let Some(family) = self.families.remove(&pid) else {
            return ended;
        };
        self.orphan_children_of(pid);
        let parents = family
            .parent
            .and_then(|parent| Some((parent, self.families.get_mut(&parent)?)));
        let Some((parent, parents)) = parents.filter(|(_, parents)| parents.is_local) else {
            return ended;
        };
        let child = parents.children.iter_mut().find(|child| child.pid == pid);
        let (Some(child), Some(user)) = (child, family.user) else {
            return ended;
        };
        let end = ChildExit {
            pid,
            user,
            status,
            usage: family.children_usage.map(|mut used| {
                used.add(&usage);
                used
            }),
        };
        child.end = Some(end);
        // Only home's kernel knows whether a core was dumped.
        let unsure = |waiting: &PendingWait| parents.lacks_usage(waiting.wait);
        if libc::WIFSIGNALED(status) && libc::WCOREDUMP(status) || parents.waiting.iter().any(unsure) {
            ended.to_forward = parents.defer_to_home();
            return ended;
        }
        ended.parent = Some((parent, end));
        if parents.signalled.len() >= SIGNALLED_MAX {
            parents.signalled.pop_front();
        }
        parents.signalled.push_back(pid);
        for waiting in std::mem::take(&mut parents.waiting) {
            match parents.answer(waiting.wait) {
                Some(found) => ended.answers.push((waiting.id, found)),
                None => parents.waiting.push(waiting),
            }
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: Wait = Wait {
        which: WaitTarget::Any,
        is_blocking: true,
        leaves_waitable: false,
        wants_usage: true,
    };
    const LOOK: Wait = Wait {
        is_blocking: false,
        ..ANY
    };

    fn one(pid: Pid) -> Wait {
        Wait {
            which: WaitTarget::One(pid),
            ..ANY
        }
    }

    fn used(time: u64) -> Usage {
        Usage {
            user_us: time,
            ..Usage::default()
        }
    }

    /// Builds a process tree whose root has pid 1, uid 7 and the given children.
    fn family(children: &[Pid]) -> ProcessTree {
        let mut register = ProcessTree::default();
        register.begin(Pid::new(1), 7, true);
        for &child in children {
            register.add_child(Pid::new(1), child, true, true);
        }
        register
    }

    fn ask(register: &mut ProcessTree, pid: Pid, id: u64, wait: Wait) -> WaitOutcome {
        let payload = vec![];
        register.wait(pid, PendingWait { id, wait, payload })
    }

    /// Extracts the child's pid, status and user time from a completed wait.
    fn found(asked: WaitOutcome) -> (Pid, i32, Option<u64>) {
        match asked {
            WaitOutcome::Transient(WaitResult::Ended(end, _)) => {
                (end.pid, end.status, end.usage.map(|usage| usage.user_us))
            }
            other => panic!("{other:?}"),
        }
    }

    /// Returns the ids of the pending `wait4` or `waitid` calls in `left`.
    fn ids(left: &[PendingWait]) -> Vec<u64> {
        left.iter().map(|waiting| waiting.id).collect()
    }

    #[test]
    fn children_are_found_once_in_creation_order() {
        let mut register = family(&[Pid::new(2), Pid::new(3), Pid::new(4)]);
        assert!(matches!(
            ask(&mut register, Pid::new(1), 1, LOOK),
            WaitOutcome::Transient(WaitResult::Nothing)
        ));
        for (pid, status) in [(4, 256), (3, 9)] {
            let ended = register.ended(Pid::new(pid), status, used(1));
            assert_eq!(
                ended.parent.map(|(parent, end)| (parent, end.user, end.status)),
                Some((Pid::new(1), 7, status))
            );
            assert!(ended.answers.is_empty() && ended.to_forward.is_empty());
        }
        let keeps = Wait {
            leaves_waitable: true,
            ..ANY
        };
        assert_eq!(
            found(ask(&mut register, Pid::new(1), 1, keeps)),
            (Pid::new(3), 9, Some(1))
        );
        assert_eq!(
            found(ask(&mut register, Pid::new(1), 1, one(Pid::new(4)))),
            (Pid::new(4), 256, Some(1))
        );
        assert_eq!(
            found(ask(&mut register, Pid::new(1), 1, LOOK)),
            (Pid::new(3), 9, Some(1))
        );
        assert!(matches!(
            ask(&mut register, Pid::new(1), 1, one(Pid::new(3))),
            WaitOutcome::Transient(WaitResult::NoChild)
        ));
        assert!(matches!(
            ask(&mut register, Pid::new(1), 1, ANY),
            WaitOutcome::Later
        ));
        assert!(matches!(
            ask(&mut register, Pid::new(1), 2, one(Pid::new(2))),
            WaitOutcome::Later
        ));
        assert!(register.cancel_wait(Pid::new(1), 1) && !register.cancel_wait(Pid::new(1), 1));
        let answers = register.ended(Pid::new(2), 0, used(1)).answers;
        assert!(
            matches!(
                answers[..],
                [(2, WaitResult::Ended(ChildExit { pid, .. }, true))] if pid.get() == 2
            ),
            "{answers:?}"
        );
        assert!(matches!(
            ask(&mut register, Pid::new(1), 3, ANY),
            WaitOutcome::Transient(WaitResult::NoChild)
        ));
    }

    #[test]
    fn parents_are_known_while_they_live() {
        let mut register = family(&[Pid::new(2)]);
        register.add_child(Pid::new(2), Pid::new(3), true, true);
        register.add_child(Pid::new(2), Pid::new(4), false, true);
        let parents = |register: &ProcessTree| {
            [1, 2, 3, 4].map(|pid| register.living_parent_of(Pid::new(pid)).map(Pid::get))
        };
        assert_eq!(parents(&register), [None, Some(1), Some(2), None]);
        register.ended(Pid::new(2), 0, used(1));
        // A new guest reuses the pid.
        register.add_child(Pid::new(1), Pid::new(2), true, true);
        assert_eq!(parents(&register), [None, Some(1), None, None]);
    }

    #[test]
    fn wait_finds_no_child_after_another_thread_reaps_it() {
        let mut register = family(&[Pid::new(2)]);
        for id in 1..=3 {
            let keeps = Wait {
                leaves_waitable: id == 1,
                ..ANY
            };
            assert!(matches!(
                ask(&mut register, Pid::new(1), id, keeps),
                WaitOutcome::Later
            ));
        }
        let answers = register.ended(Pid::new(2), 0, used(1)).answers;
        let gone: Vec<_> = answers
            .iter()
            .map(|(id, found)| (*id, matches!(found, WaitResult::Ended(_, true))))
            .collect();
        assert_eq!(gone, [(1, false), (2, true), (3, false)]);
        assert_eq!(answers[2].1, WaitResult::NoChild);
    }

    #[test]
    fn resource_usage_propagates_to_the_parent() {
        let mut register = family(&[Pid::new(2)]);
        register.add_child(Pid::new(2), Pid::new(3), true, true);
        register.ended(Pid::new(3), 0, used(5));
        found(ask(&mut register, Pid::new(2), 1, ANY));
        register.ended(Pid::new(2), 0, used(3));
        assert_eq!(
            found(ask(&mut register, Pid::new(1), 1, ANY)),
            (Pid::new(2), 0, Some(8))
        );
        // Once a guest's waits are forwarded, only home knows its total usage.
        let mut register = family(&[Pid::new(2), Pid::new(3)]);
        register.defer_to_home(Pid::new(2));
        assert!(matches!(
            ask(&mut register, Pid::new(1), 1, one(Pid::new(3))),
            WaitOutcome::Later
        ));
        let ended = register.ended(Pid::new(2), 0, used(3));
        assert_eq!((ended.parent, ids(&ended.to_forward)), (None, vec![1]));
        let mut register = family(&[Pid::new(2)]);
        register.defer_to_home(Pid::new(2));
        register.ended(Pid::new(2), 0, used(3));
        let asks_nothing = Wait {
            wants_usage: false,
            ..LOOK
        };
        assert_eq!(
            found(ask(&mut register, Pid::new(1), 1, asks_nothing)),
            (Pid::new(2), 0, None)
        );
        assert!(register.is_local(Pid::new(1)));
    }

    #[test]
    fn exit_is_reported_once_by_node_or_home() {
        let mut register = family(&[Pid::new(2), Pid::new(3)]);
        register.ended(Pid::new(2), 0, used(1));
        register.defer_to_home(Pid::new(1));
        register.ended(Pid::new(3), 0, used(1));
        assert!(
            register.take_signalled(Pid::new(1), Pid::new(2))
                && !register.take_signalled(Pid::new(1), Pid::new(2))
                && !register.take_signalled(Pid::new(1), Pid::new(3))
        );
        let mut register = family(&[Pid::new(2)]);
        register.ended(Pid::new(2), 0, used(1));
        // A new child reuses the pid.
        register.add_child(Pid::new(1), Pid::new(2), true, true);
        assert!(!register.take_signalled(Pid::new(1), Pid::new(2)));
    }

    #[test]
    fn deferring_waits_to_home_is_permanent() {
        let mut register = family(&[Pid::new(2), Pid::new(3)]);
        register.add_child(Pid::new(2), Pid::new(4), true, true);
        assert!(matches!(
            ask(&mut register, Pid::new(1), 1, ANY),
            WaitOutcome::Later
        ));
        assert!(matches!(
            ask(&mut register, Pid::new(2), 2, ANY),
            WaitOutcome::Later
        ));
        assert!(
            !register.was_notified_of(Pid::new(1), Pid::new(2))
                && register.was_notified_of(Pid::new(1), Pid::new(5))
        );
        let mut left = ids(&register.defer_all_to_home());
        left.sort_unstable();
        assert_eq!(left, [1, 2]);
        assert!(register.ended(Pid::new(4), 0, used(1)).parent.is_none());
        assert!(
            matches!(ask(&mut register, Pid::new(1), 3, LOOK), WaitOutcome::Home(left) if ids(&left) == [3])
        );
        // Guests created later are answered locally, unless only home knows their parent or uid.
        register.add_child(Pid::new(1), Pid::new(5), true, true);
        register.add_child(Pid::new(5), Pid::new(6), true, true);
        assert!(register.is_local(Pid::new(5)));
        assert!(matches!(
            ask(&mut register, Pid::new(5), 4, ANY),
            WaitOutcome::Later
        ));
        assert_eq!(ids(&register.change_user(Pid::new(6))), [4]);
        register.add_child(Pid::new(6), Pid::new(7), true, true);
        assert!(![5, 6, 7].iter().any(|&pid| register.is_local(Pid::new(pid))));
    }

    #[test]
    fn core_dumps_are_reported_by_home() {
        let mut register = family(&[Pid::new(2)]);
        assert!(matches!(
            ask(&mut register, Pid::new(1), 1, ANY),
            WaitOutcome::Later
        ));
        let ended = register.ended(Pid::new(2), libc::SIGSEGV | 0x80, used(1));
        assert_eq!((ended.parent, ids(&ended.to_forward)), (None, vec![1]));
    }
}
