//! Hands over a guest's shared, unlinked and locked files to home before the guest migrates. A pipe between
//! two guests, for example, exists only in this node's kernel. Once home holds it, both guests can use it
//! from any machine.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_context::Context;
use afield_descriptors::open_files;
use afield_fuse_device::{HANDLE, RESERVED_BITS};
use afield_guests::GuestThread;
use afield_guests::descriptors::{Descriptor, is_directory, look_up};
use afield_guests::sys::seccomp::Answer;
use afield_intercept::Calls;
use afield_intercept::installer::Installer;
use afield_intercept::sockets::promotion::{
    Promotions, SharedDescriptors, UnsharedObjects, acquire_guard, are_related, locked_file, promote_shared,
};
use afield_link::migration::{Refusal, Tie};
use afield_linux::proc::{self, Census, Doubt, FileClass, Holders, Reference};
use afield_linux::{Pid, ThreadFd};
use afield_proxies::Proxies;
use afield_sync::mpsc::{RecvTimeoutError, channel};
use afield_trace::{BlockedThread, Handle, InjectedCall, Order, Task};
use afield_tree::{Tree, UncertainName};

use super::departure::{PAUSE_TIMEOUT, POLL_INTERVAL_MAX, POLL_INTERVAL_MIN, pause_guest};

/// Timeout for transferring a guest's shared open files to home before a migration.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Transfers a guest's shared open files, such as pipes, to home before a migration. Unlinked and locked
/// files are transferred too. Every guest using one of these files gets a descriptor for home's version
/// instead.
pub(super) fn promote_descriptors(
    calls: &Arc<Calls>,
    promotions: &Arc<Promotions>,
    GuestThread { tid: leader, pid }: GuestThread,
) -> Result<(), Refusal> {
    // With one table, every descriptor would count as shared.
    if calls
        .context
        .guests
        .lock()
        .process(pid)
        .is_some_and(|process| process.shares_descriptors)
    {
        check_table(&calls.context, leader)?;
    }
    if find(
        &calls.context,
        &calls.tree,
        &calls.proxies,
        &calls.installer,
        GuestThread { tid: leader, pid },
    )? == SharedDescriptors::default()
    {
        return Ok(());
    }
    calls
        .tracer
        .run(move |tracer| tracer.migrations.check_movable(&tracer.tracees, pid))??;
    let waiting = block_in_notification(calls, promotions, pid)?;
    // Search again: the guest was running and may have closed some descriptors.
    let common = find(
        &calls.context,
        &calls.tree,
        &calls.proxies,
        &calls.installer,
        GuestThread { tid: leader, pid },
    )?;
    if common == SharedDescriptors::default() {
        let _ = waiting.listener.answer(waiting.notification, Answer::Result(0));
        return Ok(());
    }
    let (sender, given) = channel();
    // The receiver may have timed out.
    let then = move |result| drop(sender.send(result));
    promote_shared(calls, promotions, pid, waiting, common, Box::new(then));
    match given.recv_timeout(PROMOTION_TIMEOUT) {
        Ok(result) => result.map_err(|refusal| Refusal {
            why: format!(
                "one of its descriptors cannot be transferred to home: {}",
                refusal.why
            ),
            ..refusal
        }),
        Err(RecvTimeoutError::Timeout) => Err(Refusal::temporary(
            "home did not accept the objects that it shares with another process",
        )),
        // The conversion continues in the guest's threads without reporting back. The next `acquire_guard` waits
        // for it.
        Err(RecvTimeoutError::Disconnected) => Ok(()),
    }
}

/// Makes one thread of a guest block in a system call intercepted by seccomp. The pending seccomp
/// notification can then be used to install descriptors in the guest.
fn block_in_notification(
    calls: &Calls,
    promotions: &Arc<Promotions>,
    pid: Pid,
) -> Result<BlockedThread, Refusal> {
    let turn = acquire_guard(calls, promotions, PAUSE_TIMEOUT)
        .ok_or_else(|| Refusal::temporary("other guests' descriptors are being replaced"))?;
    // Calls that are blocked at home are interrupted and restarted.
    calls.context.guests.lock().set_departing(pid, true);
    let waiting = pause_guest(&turn, pid).and_then(|()| {
        let until = Instant::now() + PAUSE_TIMEOUT;
        let mut pause = POLL_INTERVAL_MIN;
        loop {
            calls.interrupt_calls_of(pid);
            if let Some(waiting) = force(&calls.tracer, pid)? {
                return Ok(waiting);
            }
            if Instant::now() >= until {
                return Err(Refusal::temporary("its threads do not stop"));
            }
            std::thread::sleep(pause);
            pause = (2 * pause).min(POLL_INTERVAL_MAX);
        }
    });
    calls.context.guests.lock().set_departing(pid, false);
    drop(turn);
    waiting
}

/// Makes a paused guest block in an injected system call that seccomp intercepts. The pending notification
/// lets the node install descriptors in the guest. Returns the blocked thread, or `None` if no thread can
/// make the call now.
fn force(tracer: &Handle, pid: Pid) -> Result<Option<BlockedThread>, Refusal> {
    let (sender, forced) = channel();
    let then = move |waiting: Vec<BlockedThread>| {
        // The requester has timed out, so release the thread.
        for unwanted in sender.send(waiting).err().into_iter().flat_map(|unsent| unsent.0) {
            let _ = unwanted.listener.answer(unwanted.notification, Answer::Result(0));
        }
    };
    tracer.send(Order::InjectCalls {
        calls: vec![(pid, vec![InjectedCall::take()])],
        then: Task(Box::new(then)),
    });
    let waiting = forced.recv_timeout(PAUSE_TIMEOUT);
    let waiting = waiting.map_err(|_| Refusal::temporary("its threads do not stop"))?;
    Ok(waiting.into_iter().next())
}

/// Returns whether the file behind a descriptor, whose link reads `link`, has lost that name.
fn is_unlinked(
    context: &Context,
    tree: &Tree,
    leader: Pid,
    number: u32,
    link: &[u8],
) -> std::io::Result<bool> {
    match UncertainName::of(tree, leader, &format!("fd/{number}")) {
        Some(name) => Ok(!name.is_linked(context)?),
        None => Ok(link.ends_with(b" (deleted)")),
    }
}

/// Finds a guest's descriptors that are shared with other guests, or refer to unlinked or locked files.
fn find(
    context: &Context,
    tree: &Tree,
    proxies: &Proxies,
    installer: &Installer,
    GuestThread { tid: leader, pid }: GuestThread,
) -> std::io::Result<SharedDescriptors> {
    let mut common = SharedDescriptors::default();
    let others = OtherGuests::new(
        UnsharedObjects {
            context,
            installer,
            leader,
        },
        tree,
        pid,
    );
    // An object with unknown holders cannot be promoted, and postpones the move when the guest is captured.
    let is_shared = |number, class| matches!(others.holders(number, class), Holders::Some(_));

    let leaves = leaves_behind(context, tree, proxies, GuestThread { tid: leader, pid });
    for (number, link) in descriptors_of(leader)?.filter(|(number, _)| !leaves(*number)) {
        match FileClass::of(&link) {
            FileClass::Memfd => common.own.push(number),
            FileClass::File if !is_directory(leader, number) => {
                let is_path =
                    || look_up(leader, number).is_some_and(|file| file.flags & libc::O_PATH as u64 != 0);
                if let Some(node) = inode_of(tree, leader, number)
                    && (is_unlinked(context, tree, leader, number, &link)?
                        || locked_file(tree, installer, pid, number)?.is_some()
                        || !is_path() && is_shared(number, FileClass::File))
                {
                    common.files.push((number, node));
                }
            }
            class if is_promotable(class) && is_shared(number, class) => common.own.push(number),
            _ => {}
        }
    }
    Ok(common)
}

/// Returns whether such an object moves with its only holder, and goes home if it has several.
pub(super) fn is_promotable(class: FileClass) -> bool {
    class.is_pipe_or_socket() || matches!(class, FileClass::Eventfd | FileClass::Timerfd)
}

/// The descriptors of all guests but a moving one. They are read when first needed.
pub(super) struct OtherGuests<'a> {
    pub(super) guest: UnsharedObjects<'a>,
    tree: &'a Tree,
    pid: Pid,
    census: OnceCell<Census>,
    /// The inode IDs of home's files, by thread and descriptor. They spare a comparison of every pair of open files.
    inodes: OnceCell<HashMap<(Pid, u32), u64>>,
}

impl<'a> OtherGuests<'a> {
    pub(super) fn new(guest: UnsharedObjects<'a>, tree: &'a Tree, pid: Pid) -> Self {
        Self {
            guest,
            tree,
            pid,
            census: OnceCell::new(),
            inodes: OnceCell::new(),
        }
    }

    fn census(&self) -> &Census {
        self.census.get_or_init(|| {
            let mut others = self.guest.context.guests.leaders();
            others.retain(|leader| leader.pid != self.pid);
            // A census reports only the first receiver.
            others.sort_by_cached_key(|leader| !are_related(self.guest.context, self.pid, leader.pid));
            Census::of(others.into_iter().map(|leader| (leader.pid, leader.tid)))
        })
    }

    fn doubt(&self) -> Option<Doubt> {
        let is_relative = |doubt: &Doubt| matches!(*doubt, Doubt::InTransit(pid) if are_related(self.guest.context, self.pid, pid));
        self.census()
            .doubt(|_| true)
            .or_else(|| self.census().in_transit().filter(is_relative))
    }

    pub(super) fn tie(&self, number: u32, class: FileClass) -> Option<Tie> {
        open_files::tie(
            ThreadFd {
                tid: self.guest.leader,
                number,
            },
            class,
            &self.census().references,
            self.doubt(),
        )
    }

    /// Searches for the object behind the moving guest's descriptor `number`. The peer of a socket counts too.
    pub(super) fn holders(&self, number: u32, class: FileClass) -> Holders<'_> {
        let (UnsharedObjects { leader, .. }, census) = (self.guest, self.census());
        let shares = |other: &Reference| other.may_share(ThreadFd::new(leader, number), class);

        let holders = match class {
            FileClass::Socket(inode) => {
                // Capturing the pair reports this error.
                let ends = self
                    .guest
                    .ends_of(inode)
                    .unwrap_or_default()
                    .map(FileClass::Socket);
                census.find(|other| ends.contains(&other.class), |_| true)
            }
            FileClass::File => {
                let entry = |open: &Reference| {
                    Some((
                        (open.tid, open.number),
                        inode_of(self.tree, open.tid, open.number)?,
                    ))
                };
                let inodes = self
                    .inodes
                    .get_or_init(|| census.references.iter().filter_map(entry).collect());
                let own = inode_of(self.tree, leader, number);
                census.find(
                    |other| inodes.get(&(other.tid, other.number)) == own.as_ref() && shares(other),
                    |_| true,
                )
            }
            _ => census.find(shares, |_| true),
        };
        match holders {
            Holders::None => self.doubt().map_or(Holders::None, Holders::Unknown),
            holders => holders,
        }
    }

    /// Postpones the move unless the object behind descriptor `number` may be copied.
    pub(super) fn check_unshared(&self, number: u32, class: FileClass) -> Result<(), Refusal> {
        match self.holders(number, class) {
            Holders::None => Ok(()),
            // It has just been forked. The next attempt promotes the object.
            Holders::Some(other) => Err(Refusal::temporary(format!(
                "it shares its descriptor {number} with process {}",
                other.pid
            ))),
            Holders::Unknown(doubt) => Err(open_files::refuse_unknown(number, doubt)),
        }
    }
}

/// Returns a predicate for the descriptors to omit from a migrating guest's descriptor table. Close-on-exec
/// descriptors are omitted if the guest migrates in order to call `execve`. Shared memory descriptors are
/// omitted because they are sent later, once all guests sharing the memory are stopped.
pub(super) fn leaves_behind(
    context: &Context,
    tree: &Tree,
    proxies: &Proxies,
    GuestThread { tid: leader, pid }: GuestThread,
) -> impl Fn(u32) -> bool {
    let deferred = super::sharing::deferred(context, tree, GuestThread { tid: leader, pid });
    let executes = {
        let register = context.guests.lock();
        register
            .process(pid)
            .is_some_and(|process| process.moves_for_exec)
    };
    // A regular file that is open at home may be the program to execute.
    let may_be_program = |inode| inode & HANDLE != 0 && proxies.handles().is_seekable(inode & !HANDLE);
    let is_closed =
        move |file: Descriptor| file.flags & libc::O_CLOEXEC as u64 != 0 && !may_be_program(file.inode);
    move |number| deferred.contains(&number) || executes && look_up(leader, number).is_some_and(is_closed)
}

/// Lists a process's descriptor numbers with their link targets.
pub(super) fn descriptors_of(leader: Pid) -> std::io::Result<impl Iterator<Item = (u32, Vec<u8>)>> {
    proc::empty_if_gone(proc::links(leader)).map(Vec::into_iter)
}

/// Returns the FUSE inode ID of a descriptor if it refers to one of home's files.
pub(super) fn inode_of(tree: &Tree, leader: Pid, number: u32) -> Option<u64> {
    tree.inode_of(leader, &format!("fd/{number}"))
        .filter(|inode| inode & RESERVED_BITS == 0)
}

/// Fails if the guest of `leader` shares its descriptor table with another guest, or has several.
pub(super) fn check_table(context: &Context, leader: Pid) -> Result<(), Refusal> {
    let others = context.guests.leaders().into_iter();
    open_files::check_table(leader, others.map(|other| (other.pid, other.tid)))
}
