//! An ordinary process at home, which nobody has started afield, moves to a node in place.
//!
//! It is stopped, and the node makes a process that is the same, as for any [move](super::moving). Only when that is complete does the process at home execute this program in place of its
//! own, by which it becomes its deputy ([`stand_in`]): same pid, parent, terminal, descriptors and children. Until then it is as it was, and is simply let go on if anything fails.

mod open_files;
mod precopy;
mod sharing;

use std::fs;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::state::process as rows;
use afield_export::files::rights::Rights;
use afield_image::sys::{memory, ptrace};
use afield_image::{Call, Caller, Held, Image, Injector, Pages, Program, check_confinement, replace};
use afield_link::frame::Kind;
use afield_link::moving::{MovedGuest, Refusal};
use afield_link::wire::{
    DESCRIPTORS_MAX, HandleHeader, HandleOp, HandleReply, Inherited, Spawn, plain_error,
};
use afield_plain::Plain;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use tracing::debug;

use super::deputies::DeputyEntry;
use super::explain::Job;
use super::group::{self, blame};
use super::moving::{Failure, Moved, Progress, Watcher, leads_to, told, without_mark};
use super::removed::is_alias;
use super::requests::words_of;
use super::returning::Sent;
use super::session::{Session, SessionError};
use super::spread::Supervisor;
use super::{Agent, lock};
use crate::channel::Incoming;
use crate::messages::FromDeputy;
use crate::place::Place;
use crate::run::LIMITS;
use crate::run::descriptors::Inventory;
use crate::run::stand_in::{self, Order};
use crate::spread::parent;
use crate::sys::process::limit_of;
use open_files::Open;
use precopy::Precopy;
use sharing::{Natives, SharedObjects};

/// What a process at home is called in a [`Moved`].
pub(super) const HOME: &str = "home";

impl Agent {
    /// The job of a process that is about to be afield: that of its parent, if that is afield, and nobody supervises it.
    fn job_of(&self, pid: u32, supervisor: Option<Arc<Supervisor>>) -> Arc<Job> {
        let parents = parent(pid)
            .filter(|_| supervisor.is_none())
            .and_then(|parent| self.sessions().iter().find_map(|session| session.deputy(parent)))
            .map(|parent| Arc::clone(&parent.job_record))
            .filter(|job| job.supervisor.is_none());
        parents.unwrap_or_else(|| Job::new(pid, supervisor))
    }

    /// Moves a process that is not afield to a node, with its group. The error says, for its user, why it is where it was.
    pub(super) fn take_from_home(
        self: &Arc<Self>,
        pid: u32,
        (place, name): (&Place, &str),
        environment: &[Vec<u8>],
        watcher: &mut Watcher<'_>,
    ) -> Result<Moved, Refusal> {
        refuse_foreign(pid, self.supervisor_above(pid).is_some())?;
        let target = self
            .session(place, 0, name, environment, None)
            .map_err(|error| error.to_string())?;
        let found = group::members(&mut Natives::new(self), &[pid])?;
        let mut precopy = match found.len() {
            1 => precopy::send(pid, &target, watcher)?,
            _ => None,
        };
        let mut pause = precopy.as_ref().map_or(Duration::ZERO, |precopy| precopy.still);
        let (gone, _reserved) = loop {
            let has_precopy = precopy.is_some();
            let begun = Instant::now();
            let (mut reserved, mut natives) = (Vec::new(), Natives::new(self));
            let gone = watcher(Progress::Stopping)
                .map_err(Failure::from)
                .and_then(|()| group::stop(&mut natives, (pid, found.clone()), (&self.movers, &mut reserved)))
                .and_then(|()| self.send_group((pid, natives), &target, precopy.take(), watcher));
            pause += begun.elapsed();
            let failure = match gone {
                Ok(gone) => break (gone, reserved),
                Err(failure) => failure,
            };
            if has_precopy {
                // If the link is gone, so is what was there.
                let _ = target.node.kill(pid);
            }
            match failure {
                Failure::Changed(why) if has_precopy => debug!("process {pid} goes as a whole: {why}"),
                failure => return Err(failure.into()),
            }
        };
        let (processes, mut named) = (gone.len(), None);
        for (deputy, bytes) in gone {
            let moved = Moved {
                from: HOME.to_owned(),
                to: target.name.clone(),
                pause,
                bytes,
                processes,
                for_call: None,
                loss: None,
            };
            let (mut last, count) = self.returned.take(deputy.pid);
            last.push_back(moved.clone());
            lock(&deputy.status).moves = (last, count + 1);
            // Who moves it himself wants it there.
            if deputy.job_record.supervisor.is_some() {
                let sent = Sent {
                    job: Arc::clone(&deputy.job_record),
                    place: place.clone(),
                    name: name.to_owned(),
                    program: None,
                    environment: environment.to_vec(),
                    returns: count / 2,
                    guardian: None,
                };
                self.follow(&target, sent);
            }
            named = named.or((deputy.pid == pid).then_some(moved));
        }
        named.ok_or_else(|| "it has ended".into())
    }

    /// Moves the stopped group of `pid`. Returns each member's deputy and the bytes that were copied for it. Every step is done for all
    /// members before the next, since each may bring memory that the others use.
    fn send_group(
        &self,
        (pid, natives): (u32, Natives<'_>),
        target: &Arc<Session>,
        mut precopy: Option<Precopy>,
        watcher: &mut Watcher<'_>,
    ) -> Result<Vec<(Arc<DeputyEntry>, u64)>, Failure> {
        let Natives { stopped, survey, .. } = natives;
        if precopy.is_some() && stopped.len() > 1 {
            return Err(Failure::Changed("it has begun to share memory".to_owned()));
        }
        let shared = SharedObjects::new(
            self,
            survey,
            stopped.iter().map(|process| process.pid).collect(),
            target,
        )?;
        watcher(Progress::Making)?;
        let mut members: Vec<Member<'_>> = Vec::with_capacity(stopped.len());
        for process in stopped {
            let (own, supervisor) = (process.pid, self.supervisor_above(process.pid));
            if !members.is_empty() {
                process.check_deputy().map_err(|why| blame(pid, own, why))?;
            }
            let parent = parent(own).filter(|_| supervisor.is_none());
            let job = match members.iter().find(|member| Some(member.process.pid) == parent) {
                Some(parent) => Arc::clone(&parent.arrival.deputy.job_record),
                None => self.job_of(own, supervisor),
            };
            members.push(match process.arrive(target, job, precopy.take(), &shared) {
                Err(failure) if own != pid => return Err(blame(pid, own, failure).into()),
                arrived => arrived?,
            });
        }
        let mut total = 0;
        for member in &mut members {
            let before = total + member.bytes;
            let mut progress = |count| watcher(Progress::Copying(before + count));
            member.bytes += precopy::copy(member.process.pid, &mut member.pages, target, &mut progress)?;
            total += member.bytes;
        }
        for member in &members {
            let own = member.process.pid;
            lock(&member.arrival.deputy.status).threads_are_made = true;
            told(&target.name, target.node.complete(own)).map_err(|why| blame(pid, own, why))?;
        }
        watcher(Progress::Copying(total))?;
        let (mut gone, mut lost) = (Vec::new(), Vec::new());
        for Member {
            arrival,
            mut process,
            image,
            closed_on_execve,
            order,
            bytes,
            ..
        } in members
        {
            let name = order.name.clone();
            match arrival.commit(|| process.execute_deputy(&image, &closed_on_execve, order, &arrival.deputy))
            {
                Ok(()) => {
                    target.adopt_privileges(process.pid);
                    if process.held.is_group_stopped {
                        super::stopped::start_deputy(target, &arrival.deputy, &name);
                    }
                    gone.push((Arc::clone(&arrival.deputy), bytes));
                }
                Err(why) if gone.is_empty() => return Err(blame(pid, process.pid, why).into()),
                // The others cannot return, and it must not continue with a separate copy of their memory.
                Err(why) => {
                    let _ = crate::sys::process::kill(process.pid, libc::SIGKILL);
                    lost.push(format!("process {} is lost: {why}", process.pid));
                }
            }
        }
        for (deputy, _) in &gone {
            // If the link is gone, the session ends, and says so.
            let _ = target.node.run(deputy.pid);
        }
        match lost.is_empty() {
            true => Ok(gone),
            false => Err(lost.join("; ").into()),
        }
    }
}

impl Session {
    /// Answers an operation on a home object while the process that has it is still the program itself, at home: its deputy is to come. The node's kernel asks when an `epoll` instance is to
    /// watch one, and again when the guest waits for that; until then it may take it for ready. It also asks while threads are made that wait in `poll`, and looks
    /// again when they run: for these nothing is ready, or their wait would be over.
    pub(super) fn answer_for_home(
        &self,
        id: u64,
        op: Option<HandleOp>,
        (header, deputy): (&HandleHeader, &DeputyEntry),
    ) -> Result<(), SessionError> {
        match op {
            Some(HandleOp::Poll) => {
                let events = match lock(&deputy.status).threads_are_made {
                    true => 0,
                    false => header.argument.get() as i64,
                };
                let head = HandleReply {
                    result: events.into(),
                    ready: 0.into(),
                    notes: 0.into(),
                    look: 0.into(),
                };
                Ok(self
                    .writer
                    .write_frame(Kind::HandleReply, id, &[head.as_bytes()])?)
            }
            _ => self.fail_operation(id, libc::EIO),
        }
    }
}

/// Only those are moved whose surroundings are the agent's own. A process of a job that is spread has its supervisor's filter, which may stay.
fn refuse_foreign(pid: u32, is_spread: bool) -> Result<(), Refusal> {
    let link = |pid: &str, name: &str| fs::read_link(format!("/proc/{pid}/{name}"));
    let threads =
        fs::read_dir(format!("/proc/{pid}/task")).map_err(|_| format!("there is no process {pid}"))?;
    if crate::proc::stat_field(pid, 3).as_deref() == Some("Z") && threads.count() > 1 {
        return Err(rows::EXITED_MAIN_THREAD.refusal("").into());
    }
    let program = link(&pid.to_string(), "exe").map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => format!(
            "it is another user's, has more rights than you, or {}",
            rows::NOT_DUMPABLE.refusal("")
        ),
        _ => "it has no program: it belongs to the kernel, or has ended".to_owned(),
    })?;
    if link("self", "exe").is_ok_and(|own| own == program) {
        // `afield run` is about to begin its program, or the program has just ended.
        return Err(Refusal::temporary("it is afield itself"));
    }
    check_confinement(pid as i32, is_spread.into()).map_err(|refusal| refusal.to_string().into())
}

/// A stopped process whose copy on the node is waiting for its memory.
struct Member<'a> {
    arrival: Arrival<'a>,
    pages: Pages,
    process: Process,
    image: Image,
    closed_on_execve: Vec<u32>,
    order: Order,
    /// Bytes of memory copied so far.
    bytes: u64,
}

/// The path by which a process executes afield.
fn deputy_program() -> Result<Vec<u8>, String> {
    let own = fs::read_link("/proc/self/exe").map_err(|error| error.to_string())?;
    Ok(match own.exists() {
        true => own.into_os_string().into_vec(),
        // It has been replaced since the agent was started.
        false => format!("/proc/{}/exe", std::process::id()).into_bytes(),
    })
}

/// A process all of whose threads are stopped. It goes on when this is dropped.
struct Process {
    pid: u32,
    held: Held,
    /// The number of its end of the channel to the agent, once it has one.
    channel: Option<RawFd>,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(number) = self.channel {
            let close = |caller: &Caller, injector: &mut Injector| {
                injector.call(caller, Call::new(libc::SYS_close, [number as u64]))
            };
            if let Err(error) = self.inject(close) {
                tracing::debug!(self.pid, "closing a channel: {error}");
            }
        }
        self.held.release();
    }
}

impl Process {
    fn stop(pid: u32) -> Result<Self, String> {
        open_files::refuse_rings(pid)?;
        let held = Held::stop(pid as i32).map_err(|refusal| refusal.to_string())?;
        Ok(Self {
            pid,
            held,
            channel: None,
        })
    }

    /// Has its first thread make system calls.
    fn inject<T>(
        &self,
        work: impl FnOnce(&Caller, &mut Injector) -> Result<T, afield_image::Error>,
    ) -> Result<T, String> {
        let tid = self.pid as i32;
        let blocked = ptrace::blocked(tid).map_err(|error| error.to_string())?;
        let injected = Caller::prepare(tid).and_then(|caller| {
            let result = Injector::new(tid).and_then(|mut injector| work(&caller, &mut injector));
            // Who has been killed meanwhile needs neither.
            let _ = ptrace::set_registers(tid, &caller.registers);
            result
        });
        let _ = ptrace::set_blocked(tid, blocked);
        injected.map_err(|error| error.to_string())
    }

    /// Checks that the process may execute afield. Once the first member of a group has done so, there is no way back for the others.
    fn check_deputy(&self) -> Result<(), String> {
        let path = std::ffi::CString::new(deputy_program()?).map_err(|error| error.to_string())?;
        let length = path.as_bytes_with_nul().len() as u64;
        let result = self.inject(|caller, injector| {
            let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
            let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
            let map = Call::new(libc::SYS_mmap, [0, length, access, kind, u64::MAX, 0]);
            let place = injector.must(caller, "memory for a path", map)?;
            // If this fails, so does the check.
            let _ = memory::write(caller.tid, place, path.as_bytes());
            let arguments = [
                libc::AT_FDCWD as u64,
                place,
                libc::X_OK as u64,
                libc::AT_EACCESS as u64,
            ];
            let result = injector.call(caller, Call::new(libc::SYS_faccessat2, arguments));
            injector.call(caller, Call::new(libc::SYS_munmap, [place, length]))?;
            result
        })?;
        match result {
            0 => Ok(()),
            errno => Err(format!(
                "it cannot execute {}: {}",
                path.to_string_lossy(),
                plain_error(-errno as i32)
            )),
        }
    }

    /// Has the node create a copy of the process, or complete the one that was prepared for a `precopy`.
    fn arrive<'a>(
        mut self,
        target: &'a Arc<Session>,
        job: Arc<Job>,
        precopy: Option<Precopy>,
        shared: &SharedObjects,
    ) -> Result<Member<'a>, Failure> {
        let pid = self.pid;
        let mut image = self.held.image().map_err(|refusal| refusal.to_string())?;
        shared.locate(&mut image);
        shared.aliases.carry_removed_code(pid, &mut image)?;
        let carried = shared.descriptors(pid)?;
        let open = Open::of(pid, &carried.descriptors, &mut image)?;
        open.refuse_renumbering(|device, inode| target.files.inode_shown(device, inode))?;
        let bytes_precopy = precopy.as_ref().map(|precopy| precopy.bytes);
        let pages = match precopy {
            Some(precopy) => precopy.tracking.finish(&mut image),
            None => Pages::new(pid as i32, &image),
        };
        let mut pages = pages.map_err(|error| format!("reading its memory: {error}"))?;
        shared.assign_pages(pid, &image, &mut pages);
        let inventory = Inventory::of_copies(&open.copies);
        let inventory = inventory.map_err(|error| format!("its descriptors: {error}"))?;
        let channel = self.make_channel(&open.process)?;
        let entry = DeputyEntry::new(pid, job, None, channel, Incoming::default());
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        entry.hold();
        lock(&entry.status).command = words_of(&arguments);
        let deputy = Arc::new(entry);
        let handle_first = target.new_handles(DESCRIPTORS_MAX as u64);
        let (mut guest, directory) = describe(pid, &image, (&inventory, handle_first), &open)?;
        carried.add_to(&mut guest);
        guest.sharers = shared.before(pid);

        let arrival = Arrival { target, deputy };
        arrival.make((guest, directory), bytes_precopy)?;
        let order = Order {
            inventory,
            handle_first,
            name: image
                .threads
                .first()
                .map_or_else(Vec::new, |thread| thread.name.clone()),
            arguments,
            runtime: target.runtime.path().as_os_str().to_owned().into_vec(),
        };
        Ok(Member {
            arrival,
            pages,
            process: self,
            image,
            closed_on_execve: open.closed_on_execve,
            order,
            bytes: bytes_precopy.unwrap_or_default(),
        })
    }

    /// Gives the process an end of a channel; returns the other one.
    fn make_channel(&mut self, process: &OwnedFd) -> Result<OwnedFd, String> {
        const PAGE_BYTES: u64 = 4096;
        let [ours, its] = self
            .inject(|caller, injector| {
                let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
                let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
                let map = Call::new(libc::SYS_mmap, [0, PAGE_BYTES, access, kind, u64::MAX, 0]);
                let place = injector.must(caller, "memory for a channel", map)?;
                let kind = (libc::SOCK_STREAM | libc::SOCK_CLOEXEC) as u64;
                let pair = Call::new(libc::SYS_socketpair, [libc::AF_UNIX as u64, kind, 0, place]);
                let made = injector.must(caller, "a channel to the agent", pair);
                let mut numbers = [0; 8];
                let read = memory::read(caller.tid, place, &mut numbers);
                injector.call(caller, Call::new(libc::SYS_munmap, [place, PAGE_BYTES]))?;
                made?;
                let (one, other) = numbers.split_at(4);
                let number = |bytes: &[u8]| bytes.first_chunk().copied().map_or(-1, i32::from_ne_bytes);
                Ok(read.map(|()| [number(one), number(other)]))
            })?
            .map_err(|error| format!("a channel to the agent: {error}"))?;
        self.channel = Some(its);
        let copy = pidfd_getfd(process, ours, PidfdGetfdFlags::empty());
        self.inject(|caller, injector| injector.call(caller, Call::new(libc::SYS_close, [ours as u64])))?;
        copy.map_err(|errno| format!("a channel to the agent: {errno}"))
    }

    /// The process becomes the deputy, and runs. Gives the signals that have come for it meanwhile. An error leaves it as it was.
    fn execute_deputy(
        &mut self,
        image: &Image,
        closed_on_execve: &[u32],
        order: Order,
        deputy: &DeputyEntry,
    ) -> Result<Vec<Vec<u8>>, String> {
        let channel = self.channel.ok_or("it has no channel")?;
        let mut kept: Vec<RawFd> = closed_on_execve.iter().map(|&number| number as RawFd).collect();
        kept.push(channel);
        let path = deputy_program()?;
        let environment = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        let environment = environment
            .split(|&byte| byte == 0)
            .filter(|entry| !entry.is_empty());
        let program = Program {
            path,
            arguments: vec![
                b"afield".to_vec(),
                stand_in::WORD.into(),
                channel.to_string().into_bytes(),
            ],
            environment: environment.map(<[u8]>::to_vec).collect(),
        };
        let news =
            replace(&self.held.threads, image, &kept, &program).map_err(|refusal| refusal.to_string())?;
        self.channel = None;
        // All that comes from now on is the guest's.
        let _ = ptrace::set_blocked(self.pid as i32, u64::MAX);
        let news = news.into_iter().map(|signal| signal.0).collect();
        // If it cannot be told it ends, and its guest with it.
        let _ = deputy.tell_first(&order);
        self.held.release();
        self.held.threads.clear();
        Ok(news)
    }
}

/// What the node has to know; and the working directory, if no path leads there.
fn describe(
    pid: u32,
    image: &Image,
    (inventory, handle_first): (&Inventory, u64),
    open: &Open,
) -> Result<(MovedGuest, Option<OwnedFd>), String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).map_err(|_| "it has ended")?;
    let field = |name: &str| {
        let found = status.lines().find_map(|line| line.strip_prefix(name));
        found.unwrap_or_default().split_ascii_whitespace()
    };
    let mut ids = [0; 6];
    for (id, word) in ids
        .iter_mut()
        .zip(field("Uid:").take(3).chain(field("Gid:").take(3)))
    {
        *id = word.parse().map_err(|_| "its ids cannot be read")?;
    }
    let umask = field("Umask:")
        .next()
        .and_then(|mask| u32::from_str_radix(mask, 8).ok());
    let mut descriptors = inventory.descriptors().to_vec();
    for descriptor in &mut descriptors {
        if let Inherited::Handle { handle, .. } = &mut descriptor.object {
            *handle += handle_first;
        }
    }
    descriptors.extend(open.recreated.iter().cloned());
    descriptors.sort_unstable_by_key(|descriptor| descriptor.number);
    let mut mapped = Vec::new();
    for file in image.files.iter().filter(|file| !file.memory) {
        let path = Path::new(std::ffi::OsStr::from_bytes(&file.path));
        if !is_alias(path) && !fs::symlink_metadata(path).is_ok_and(|found| found.ino() == file.inode) {
            return Err(format!(
                "it has mapped {}, which has been removed or replaced",
                path.display()
            ));
        }
        mapped.push(Inherited::File {
            node: 0,
            path: file.path.clone(),
            inode: file.inode,
            flags: match file.writable {
                true => libc::O_RDWR as u32,
                false => libc::O_RDONLY as u32,
            },
            offset: 0,
        });
    }
    let place = format!("/proc/{pid}/cwd");
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::openat(CWD, place.as_str(), flags, Mode::empty());
    let directory = directory.map_err(|errno| format!("its working directory: {errno}"))?;
    let path = fs::read_link(&place).map_err(|error| format!("its working directory: {error}"))?;
    let there = leads_to(&path, &directory);
    let of_children = image
        .dispositions
        .iter()
        .find(|disposition| i32::from(disposition.signal) == libc::SIGCHLD);
    let guest = MovedGuest {
        mailboxes: Vec::new(),
        spawn: Spawn {
            pid,
            program: Vec::new(),
            arguments: Vec::new(),
            environment: Vec::new(),
            directory: without_mark(path.into_os_string().into_vec()),
            umask: umask.unwrap_or(0o022),
            limits: (0..LIMITS).map(|resource| limit_of(pid, resource)).collect(),
            ignored: 0,
            blocked: 0,
            ids,
            ipc_owner: Rights::of(pid).is_some_and(|rights| rights.owns_ipc()),
            childless: false,
            clocks_ns: afield_image::Clocks::of(pid).0,
            cpus: afield_image::affinity::restriction(pid as i32),
            is_spread: crate::proc::has_added_filter(pid),
            devices: Some(Vec::new()),
            descriptors,
        },
        closed_on_execve: open.closed_on_execve.clone(),
        mapped,
        sharers: Vec::new(),
        // The deputy has these files, and their locks.
        locked: Vec::new(),
        of_children: of_children.map_or((false, 0), |disposition| {
            (
                disposition.handler == libc::SIG_IGN as u64,
                disposition.flags as u32,
            )
        }),
        // Home's kernel tells the deputy.
        death_signal: false,
        image: image.encode().map_err(|error| error.to_string())?,
    };
    Ok((guest, (!there).then_some(directory)))
}

/// The node's part of it. What has been made there ends when this is dropped, unless it runs.
struct Arrival<'a> {
    target: &'a Arc<Session>,
    deputy: Arc<DeputyEntry>,
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        let pid = self.deputy.pid;
        self.target.files.end_start(pid);
        if lock(&self.target.arriving).remove(&pid).is_some() {
            let _ = self.target.node.kill(pid);
        }
    }
}

impl Arrival<'_> {
    /// Has the node make a process that is the same, of the one that is there if so many bytes were sent before (`precopy`).
    fn make(
        &self,
        (guest, directory): (MovedGuest, Option<OwnedFd>),
        precopy: Option<u64>,
    ) -> Result<(), Failure> {
        let (target, pid) = (self.target, self.deputy.pid);
        let failed = |error: SessionError| error.to_string();
        lock(&target.arriving).insert(pid, Arc::clone(&self.deputy));
        if target.files.job_begins(pid) {
            target.node.rights_differ().map_err(|error| error.to_string())?;
        }
        target.tell_of_mounts().map_err(failed)?;
        match (precopy, directory) {
            (None, directory) => {
                if let Some(directory) = directory {
                    let begun = target.files.begin_start(pid, directory, &guest.spawn.directory);
                    begun.map_err(|errno| format!("its working directory: {}", plain_error(errno)))?;
                }
                told(&target.name, target.node.arrive(guest))?;
            }
            (Some(_), None) => told(&target.name, target.node.renew(guest)).map_err(Failure::Changed)?,
            (Some(_), Some(_)) => {
                let why = "no path leads to its working directory";
                return Err(Failure::Changed(why.to_owned()));
            }
        }
        Ok(())
    }

    /// From here on the process is on the node. `execute` makes the deputy, and says what has come for the guest; its error leaves the process at home.
    fn commit(&self, execute: impl FnOnce() -> Result<Vec<Vec<u8>>, String>) -> Result<(), String> {
        let (target, deputy) = (self.target, &self.deputy);
        {
            let mut status = lock(&deputy.status);
            status.started = true;
            status.directory = target.files.end_start(deputy.pid);
        }
        let registered = target.register(deputy).map_err(|error| error.to_string())?;
        if let Some(why) = registered {
            return Err(target.gone(&why));
        }
        let news = execute().inspect_err(|_| {
            target.unregister(deputy.pid);
        })?;
        lock(&target.arriving).remove(&deputy.pid);
        // If the link is gone, the session ends, and says so.
        for signal in news {
            let _ = target.hear_message(deputy, 0, FromDeputy::Signal(signal), None);
        }
        Ok(())
    }
}
