//! Moving a guest to another node, while its deputy stays.
//!
//! The source stops it and says what it is; the target makes a process that is the same, and is given what is in its memory. Until that is complete everybody may
//! give up, and the guest goes on where it was. What its deputy says to it meanwhile is kept, and goes to whoever has it in the end.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::state::process as rows;
use afield_image::Privileges;
use afield_link::moving::{MovedGuest, Refusal};
use afield_link::wire::{Inherited, presentable};
use afield_rpc::CallError;
use afield_sched::Loss;
use rustix::event::epoll;
use rustix::fs::{CWD, Mode, OFlags};
use tracing::debug;

use super::deputies::DeputyEntry;
use super::memory::{Pieces, Places};
use super::movers::Movers;
use super::party::Party;
use super::patience::Patience;
use super::precopy::Precopy;
use super::removed::{Aliases, as_path};
use super::session::Session;
use super::stopped::{Awake, check_awake};
use super::{Agent, lock};
use crate::messages::FromDeputy;
use crate::place::Place;

/// How long a guest stands still because its peers do not read.
const CLEAR_TIME_MAX: Duration = Duration::from_millis(500);

/// Moves of a process that are remembered one by one.
const MOVES_KEPT: usize = 16;

/// How a move goes.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Progress {
    /// So many bytes of its memory have gone ahead, while it runs.
    Precopy(u64),
    /// Its threads are being stopped.
    Stopping,
    /// The target makes its process.
    Making,
    /// So many bytes of its memory are there.
    Copying(u64),
    /// It cannot be moved for the moment, for this reason, and runs on.
    Waiting(String),
}

/// A guest has been moved.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Moved {
    /// The node that it has left, as the user has named it.
    pub from: String,
    /// The node on which it is.
    pub to: String,
    /// For how long it stood still.
    pub pause: Duration,
    /// Bytes of its memory that were copied.
    pub bytes: u64,
    /// The size of the group in which it moved; 1 if it shares no memory.
    pub processes: usize,
    /// The system call for which it had to come home.
    pub for_call: Option<String>,
    /// What its job had lost by waiting, if it came home because of that.
    pub loss: Option<Loss>,
}

/// Hears how the move goes; an error ends it.
pub type Watcher<'a> = dyn FnMut(Progress) -> Result<(), String> + 'a;

impl Agent {
    /// Moves a process to a place, as soon as that is possible. The error says, for its user, why it is where it was.
    pub(super) fn move_guest(
        self: &Arc<Self>,
        pid: u32,
        to: (&Place, &str),
        environment: &[Vec<u8>],
        (mut patience, watcher): (Patience, &mut Watcher<'_>),
    ) -> Result<Moved, String> {
        loop {
            match self.try_to_move(pid, to, environment, (&mut patience, watcher)) {
                Ok(moved) => return Ok(moved),
                Err(refusal) => patience.wait(refusal, watcher)?,
            }
        }
    }

    fn try_to_move(
        self: &Arc<Self>,
        pid: u32,
        (place, name): (&Place, &str),
        environment: &[Vec<u8>],
        (patience, watcher): (&mut Patience, &mut Watcher<'_>),
    ) -> Result<Moved, Refusal> {
        let _moving = self.movers.begin(pid, false)?;
        let of = |session: &Arc<Session>| Some((session.deputy(pid)?, Arc::clone(session)));
        let found = self.sessions().iter().find_map(of);
        let Some((deputy, source)) = found else {
            return self.take_from_home(pid, (place, name), environment, watcher);
        };
        let target = self
            .session(place, 0, name, environment, None)
            .map_err(|error| error.to_string())?;
        if Arc::ptr_eq(&source, &target) {
            return Err(format!("process {pid} is on {name} already").into());
        }
        Passage::new(&source, &target, deputy).go(&self.movers, patience, watcher)
    }
}

/// What a guest's deputy says to it while it is being moved.
#[derive(Debug, Default)]
pub struct News(Vec<FromDeputy>);

impl News {
    /// Keeps a message that is for the guest; gives back any other.
    pub fn keep(&mut self, message: FromDeputy) -> Option<FromDeputy> {
        match message {
            FromDeputy::Signal(_) | FromDeputy::Ready { .. } | FromDeputy::Released => {
                self.0.push(message);
                None
            }
            other => Some(other),
        }
    }

    /// The signals in it.
    pub(super) fn signals(self) -> impl Iterator<Item = Vec<u8>> {
        self.0.into_iter().filter_map(|message| match message {
            FromDeputy::Signal(info) => Some(info),
            _ => None,
        })
    }
}

/// Why a guest is where it was.
pub(super) enum Failure {
    /// It is not any more what has gone ahead, but can still go as a whole.
    Changed(String),
    /// Its node does not let it go for the moment, and it runs on. What has gone ahead stays of use.
    Busy(Refusal),
    /// It cannot, or is not to.
    Refused(Refusal),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Refused(why.into())
    }
}

impl From<&str> for Failure {
    fn from(why: &str) -> Self {
        Self::Refused(why.into())
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Changed(why) => Self::new(why),
            Failure::Busy(refusal) | Failure::Refused(refusal) => refusal,
        }
    }
}

/// One move.
pub(super) struct Passage {
    pub(super) source: Arc<Session>,
    pub(super) target: Arc<Session>,
    pub(super) deputy: Arc<DeputyEntry>,
    aliases: Aliases,
    /// Runs the deputy if it is stopped, or says why that is impossible.
    pub(super) awake: Result<Option<Awake>, Refusal>,
}

impl Passage {
    pub(super) fn new(source: &Arc<Session>, target: &Arc<Session>, deputy: Arc<DeputyEntry>) -> Self {
        Self {
            source: Arc::clone(source),
            target: Arc::clone(target),
            awake: Awake::new(source, &deputy),
            deputy,
            aliases: Aliases::new(target),
        }
    }

    /// What the deputy says to its guest is kept from now on.
    pub(super) fn keep_news(&self) -> Result<(), Refusal> {
        // Whoever listens to the deputy holds this, so that what it has said before has gone to the source.
        let _heard = lock(&self.deputy.incoming);
        let mut status = lock(&self.deputy.status);
        if status.ending {
            return Err("it has ended".into());
        }
        if !status.started || status.hidden {
            return Err(Refusal::temporary("it has not begun yet"));
        }
        if status.news.is_some() {
            return Err(Refusal::temporary("it is being moved already"));
        }
        status.news = Some(News::default());
        Ok(())
    }

    /// Moves the guest with its group.
    fn go(
        &self,
        movers: &Movers,
        patience: &mut Patience,
        watcher: &mut Watcher<'_>,
    ) -> Result<Moved, Refusal> {
        let group = self.group()?;
        let mut precopy = match group.len() {
            1 => self.send_precopy(watcher)?,
            _ => None,
        };
        let mut pause = precopy.map_or(Duration::ZERO, |precopy| precopy.still);
        loop {
            let mut party = Party::new(self, precopy.is_some());
            let begun = Instant::now();
            let result = watcher(Progress::Stopping)
                .map_err(Failure::from)
                .and_then(|()| party.depart(group.clone(), movers))
                .and_then(|guests| transfer(&party, guests, precopy, watcher));
            pause += begun.elapsed();
            match result {
                Ok(bytes) => {
                    let mut named = None;
                    for (member, bytes) in party.members.iter().zip(bytes) {
                        let moved = member.note_move(pause, bytes, party.members.len());
                        named = named.or(party.is_named(member).then_some(moved));
                    }
                    return named.ok_or_else(|| "it has ended".into());
                }
                Err(Failure::Busy(refusal)) if precopy.is_some() => {
                    self.give_news_back();
                    patience
                        .wait(refusal, watcher)
                        .inspect_err(|_| self.forget_precopy())?;
                }
                Err(failure) => {
                    party.members.iter().for_each(Passage::go_back);
                    if precopy.take().is_some() {
                        self.forget_precopy();
                    }
                    let Failure::Changed(why) = failure else {
                        return Err(failure.into());
                    };
                    debug!("process {} goes as a whole: {why}", self.deputy.pid);
                }
            }
        }
    }

    /// The guest has gone on where it was by itself, and hears what its deputy has said.
    pub(super) fn give_news_back(&self) {
        let _heard = lock(&self.deputy.incoming);
        let news = lock(&self.deputy.status).news.take().unwrap_or_default();
        self.deliver(&self.source, news);
    }

    fn note_move(&self, pause: Duration, bytes: u64, processes: usize) -> Moved {
        let moved = Moved {
            from: self.source.name.clone(),
            to: self.target.name.clone(),
            pause,
            bytes,
            processes,
            for_call: None,
            loss: None,
        };
        self.remember(&moved);
        moved
    }

    pub(super) fn remember(&self, moved: &Moved) {
        let (last, count) = &mut lock(&self.deputy.status).moves;
        if last.len() >= MOVES_KEPT {
            last.pop_front();
        }
        last.push_back(moved.clone());
        *count += 1;
    }

    /// Has the target create the stopped guest's process, or complete the one that was prepared for a pre-copy.
    fn arrive(&self, mut guest: MovedGuest, is_prepared: bool) -> Result<(), Failure> {
        let to = &self.target;
        let directory = self.complete(&mut guest)?;
        self.await_clear_streams()?;
        self.refuse_locks(&guest)?;
        match (is_prepared, directory) {
            (false, directory) => Ok(self.make(guest, directory)?),
            (true, None) => {
                to.tell_of_mounts().map_err(|error| error.to_string())?;
                self.hand_over().map_err(|error| error.to_string())?;
                told(&to.name, to.node.renew(guest)).map_err(Failure::Changed)
            }
            (true, Some(_)) => Err(Failure::Changed(
                "no path leads to its working directory".to_owned(),
            )),
        }
    }

    /// Has the source stop the guest and say what it is.
    pub(super) fn depart(&self, follows: bool) -> Result<MovedGuest, Failure> {
        let (pid, from) = (self.deputy.pid, &self.source);
        let departed = told_of_guest(&from.name, from.node.depart(pid, follows));
        let guest = departed.map_err(|refusal| match refusal.is_temporary {
            true => Failure::Busy(refusal),
            false => Failure::Refused(refusal),
        })?;
        check_awake(&self.deputy)?;
        from.end_spares(&self.deputy).map_err(|error| error.to_string())?;
        from.stand_ins.check(pid)?;
        match guest.spawn.pid == pid {
            true => Ok(guest),
            false => Err(format!("node {} speaks of another process", from.name).into()),
        }
    }

    /// Has the target make its process.
    pub(super) fn make(&self, guest: MovedGuest, directory: Option<OwnedFd>) -> Result<(), String> {
        let (pid, to) = (self.deputy.pid, &self.target);
        to.tell_of_mounts().map_err(|error| error.to_string())?;
        if let Some(directory) = directory {
            let begun = to.files.begin_start(pid, directory, &guest.spawn.directory);
            begun.map_err(|errno| format!("working directory: {}", afield_link::wire::plain_error(errno)))?;
        }
        self.hand_over().map_err(|error| error.to_string())?;
        told(&to.name, to.node.arrive(guest))
    }

    /// Puts in what only home knows. Gives the working directory if no path leads there.
    pub(super) fn complete(&self, guest: &mut MovedGuest) -> Result<Option<OwnedFd>, String> {
        let pid = self.deputy.pid;
        let failed = |what: &'static str| move |error: std::io::Error| format!("{what}: {error}");
        let root = std::fs::read_link(format!("/proc/{pid}/root")).map_err(failed("its root directory"))?;
        if root != Path::new("/") {
            return Err(rows::ROOT_DIRECTORY.refusal(""));
        }
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).map_err(failed("its deputy"))?;
        for (name, ids) in [("Uid:", 0..3), ("Gid:", 3..6)] {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let words = line.unwrap_or_default().split_whitespace();
            for (id, word) in guest.spawn.ids[ids].iter_mut().zip(words) {
                *id = word.parse().map_err(|_| "its deputy's ids cannot be read")?;
            }
        }
        self.lend_handles(guest)?;
        let locked = lock(&self.deputy.status).lock_files.clone();
        for descriptor in &mut guest.spawn.descriptors {
            let number = descriptor.number;
            if let Inherited::File { node, .. } = descriptor.object
                && locked.iter().any(|(other, _)| *other == node)
            {
                guest.locked.push(number);
            }
            self.find(&mut descriptor.object)
                .map_err(|why| format!("its descriptor {number} is of {why}"))?;
        }
        for file in &mut guest.mapped {
            self.find(file).map_err(|why| format!("it has mapped {why}"))?;
        }
        let place = format!("/proc/{pid}/cwd");
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(CWD, place.as_str(), flags, Mode::empty());
        let directory = directory.map_err(|errno| format!("its working directory: {errno}"))?;
        let path = std::fs::read_link(&place).map_err(failed("its working directory"))?;
        let there = leads_to(&path, &directory);
        guest.spawn.directory = without_mark(path.into_os_string().into_vec());
        guest.spawn.clocks_ns = afield_image::Clocks::of(pid).0;
        guest.spawn.cpus = afield_image::affinity::restriction(pid as i32);
        guest.spawn.is_spread = self.deputy.job_record.supervisor.is_some();
        Ok((!there).then_some(directory))
    }

    /// Gives the deputy the objects that the guest has received from other guests and not used yet. Only the source's session has them.
    pub(super) fn lend_handles(&self, guest: &MovedGuest) -> Result<(), String> {
        let open = guest
            .spawn
            .descriptors
            .iter()
            .map(|descriptor| &descriptor.object);
        for object in open.chain(&guest.mapped) {
            if let Inherited::Handle { handle, .. } = object {
                self.source
                    .lend(&self.deputy, *handle)
                    .map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Says where the target finds a file of home's tree.
    fn find(&self, object: &mut Inherited) -> Result<(), String> {
        let Inherited::File {
            node, path, inode, ..
        } = object
        else {
            return Ok(());
        };
        let file = match *node {
            0 => {
                let file = self.source.mapped_file(path, *inode);
                file.ok_or_else(|| {
                    format!("{}, which has been removed or replaced", as_path(path).display())
                })?
            }
            node => {
                let file = self.source.files.path_descriptor(node);
                file.map_err(|errno| format!("a file: {}", afield_link::wire::plain_error(errno)))?
            }
        };
        *inode = rustix::fs::fstat(&file)
            .map_err(|errno| errno.to_string())?
            .st_ino;
        *path = self.aliases.path_to(file)?;
        *node = 0;
        Ok(())
    }

    /// The target writes to connections by the deputy: what was written before has to be there.
    pub(super) fn await_clear_streams(&self) -> Result<(), Refusal> {
        let until = Instant::now() + CLEAR_TIME_MAX;
        while !self.source.streams.are_clear(self.deputy.pid) {
            if Instant::now() >= until {
                let why = "the peer of a connection does not take what it has written";
                return Err(Refusal::temporary(why));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// The target's session listens to the deputy from now on: it answers what the guest's process asks while it is being made.
    fn hand_over(&self) -> std::io::Result<()> {
        let _heard = lock(&self.deputy.incoming);
        let _ = epoll::delete(&self.source.epoll, self.deputy.channel());
        self.deputy.set_listener(self.target.number);
        {
            // Until it is there, files that its process closes are none of those.
            let mut status = lock(&self.deputy.status);
            status.left_lock_files = std::mem::take(&mut status.lock_files);
        }
        lock(&self.target.arriving).insert(self.deputy.pid, Arc::clone(&self.deputy));
        Ok(self.target.listen_to(&self.deputy)?)
    }

    /// From here on the guest is at the target.
    pub(super) fn commit(&self) -> Result<(), String> {
        let (pid, deputy) = (self.deputy.pid, &self.deputy);
        let _heard = lock(&deputy.incoming);
        if self.source.is_over()
            || !self.source.has(deputy)
            || lock(&self.target.arriving).remove(&pid).is_none()
        {
            return Err("it has ended meanwhile".to_owned());
        }
        if let Some(why) = self.target.adopt(deputy) {
            return Err(self.target.gone(&why));
        }
        for handle in self.source.streams.leaves(pid) {
            self.target.streams.inherited(pid, handle);
        }
        self.source.let_go(deputy);
        self.renumber_locks();
        let way = self.target.files.end_start(pid);
        let (news, is_stopped) = {
            let mut status = lock(&deputy.status);
            status.directory = way;
            status.has_area = false;
            // The target has not been told yet.
            status.nice = 0;
            (
                status.news.take().unwrap_or_default(),
                status.held || status.stopping,
            )
        };
        self.target.adopt_privileges(pid);
        if is_stopped {
            // If the link is gone, the session ends and reports that.
            let _ = self.target.node.hold(pid);
        }
        self.deliver(&self.target, news);
        Ok(())
    }

    /// The guest goes on where it was.
    fn go_back(&self) {
        let (pid, deputy) = (self.deputy.pid, &self.deputy);
        let _heard = lock(&deputy.incoming);
        if deputy.listener() == self.target.number {
            let _ = epoll::delete(&self.target.epoll, deputy.channel());
            lock(&self.target.arriving).remove(&pid);
            let _ = self.target.node.kill(pid);
            self.target.forget_requests_of(deputy);
            {
                let mut status = lock(&deputy.status);
                status.lock_files = std::mem::take(&mut status.left_lock_files);
            }
            deputy.set_listener(self.source.number);
            // If it has ended meanwhile, that is heard at once.
            let _ = self.source.listen_to(deputy);
        }
        self.target.files.end_start(pid);
        let news = lock(&deputy.status).news.take().unwrap_or_default();
        self.deliver(&self.source, news);
        let _ = self.source.node.stay(pid);
    }

    /// What the deputy has said meanwhile is heard, in its order, by whoever has the guest.
    pub(super) fn deliver(&self, session: &Arc<Session>, news: News) {
        for message in news.0 {
            if let Err(error) = session.hear_message(&self.deputy, 0, message, None) {
                session.end(&error);
            }
        }
    }
}

/// Moves stopped guests to the target and returns the bytes that were copied for each. Every step is done for all of them
/// before the next, since each may bring memory that the others use.
fn transfer(
    party: &Party<'_>,
    guests: Vec<MovedGuest>,
    precopy: Option<Precopy>,
    watcher: &mut Watcher<'_>,
) -> Result<Vec<u64>, Failure> {
    let members = &party.members;
    if precopy.is_some() && members.len() > 1 {
        return Err(Failure::Changed("it has begun to share memory".to_owned()));
    }
    watcher(Progress::Making)?;
    for (member, guest) in members.iter().zip(guests) {
        member
            .arrive(guest, precopy.is_some())
            .map_err(|failure| party.blame(member, failure))?;
    }
    let precopied = precopy.map_or(0, |precopy| precopy.bytes);
    let mut bytes = Vec::with_capacity(members.len());
    for member in members {
        let before = precopied + bytes.iter().sum::<u64>();
        let mut progress = |count| watcher(Progress::Copying(before + count));
        bytes.push(precopied + copy(member.deputy.pid, (&member.source, &member.target), &mut progress)?);
    }
    for member @ Passage { target, deputy, .. } in members {
        told(&target.name, target.node.complete(deputy.pid)).map_err(|why| party.blame(member, why))?;
    }
    watcher(Progress::Copying(bytes.iter().sum()))?;
    let mut committed = Vec::with_capacity(members.len());
    for member in members {
        match member.commit() {
            Ok(()) => committed.push(member),
            Err(why) if committed.is_empty() => return Err(party.blame(member, why)),
            // It or one of the nodes has ended. It must not continue without the others.
            Err(_) => {
                if member.source.has(&member.deputy) {
                    let _ = crate::sys::process::kill(member.deputy.pid, libc::SIGKILL);
                }
                let _ = member.source.node.kill(member.deputy.pid);
                member.go_back();
            }
        }
    }
    // If one of the links is gone, its session ends, and says so.
    for Passage {
        source,
        target,
        deputy,
        ..
    } in committed
    {
        let _ = target.node.run(deputy.pid);
        let _ = source.node.departed(deputy.pid);
    }
    Ok(bytes)
}

impl Session {
    /// Has the file service honor the credentials of a process that has arrived, as if it had changed them here.
    pub(super) fn adopt_privileges(&self, pid: u32) {
        let of = |pid: u32| Privileges::of(pid as i32).ok();
        if rustix::process::geteuid().is_root() && of(pid) != of(std::process::id()) {
            self.files.mix();
            self.files.rights_changed(pid);
            // If the link is gone, the session ends and reports that.
            let _ = self.node.rights_differ();
        }
    }
}

/// What a node says, or why it does not.
pub(super) fn told<T>(node: &str, result: Result<Result<T, String>, CallError>) -> Result<T, String> {
    match result {
        Ok(result) => result.map_err(|why| presentable(&why)),
        Err(error) => Err(format!("node {node}: {error}")),
    }
}

/// What a node says of a guest that is to leave it, or why it does not.
pub(super) fn told_of_guest<T>(
    node: &str,
    result: Result<Result<T, Refusal>, CallError>,
) -> Result<T, Refusal> {
    match result {
        Ok(result) => result.map_err(|refusal| Refusal {
            why: presentable(&refusal.why),
            ..refusal
        }),
        Err(error) => Err(format!("node {node}: {error}").into()),
    }
}

/// Copies the pages that a guest's node gives. `progress` hears how many bytes that are by now.
pub(super) fn copy(
    pid: u32,
    (source, target): (&Session, &Session),
    progress: &mut dyn FnMut(u64) -> Result<(), String>,
) -> Result<u64, String> {
    let (mut pieces, mut places) = (Pieces::new(source, pid), Places::new(target, pid));
    let mut bytes = 0;
    while let Some(piece) = pieces.next()? {
        bytes += piece.len() as u64;
        places.put(&piece)?;
        progress(bytes)?;
    }
    places.finish()?;
    Ok(bytes)
}

/// Whether a path, links not followed, leads to an open file.
pub(super) fn leads_to(path: &Path, file: &OwnedFd) -> bool {
    let (Ok(found), Ok(open)) = (rustix::fs::lstat(path), rustix::fs::fstat(file)) else {
        return false;
    };
    (found.st_dev, found.st_ino) == (open.st_dev, open.st_ino)
}

/// The kernel marks a path that leads nowhere any more.
pub(super) fn without_mark(mut path: Vec<u8>) -> Vec<u8> {
    const MARK: &[u8] = b" (deleted)";
    if path.ends_with(MARK) {
        path.truncate(path.len() - MARK.len());
    }
    path
}
