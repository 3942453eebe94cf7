//! A guest comes home: its deputy becomes the program itself again, in place.
//!
//! As with any [move](super::moving) the source stops the guest and says what it is. All of it is taken home before the deputy gives up being one, since there is no way back from there: what
//! would fail is tried before, by a child ([`super::becoming`]). Then the deputy, which has opened what the program has open ([`Luggage`]), executes the program, and is stopped by the agent before the first instruction; the guest's
//! memory and threads take the place of the new ones, and the process runs on, traced by nobody.

mod sharing;
mod walks;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_coordination::events;
use afield_export::files::rights::Rights;
use afield_image::sys::ptrace;
use afield_image::{Image, MappedFile, Restore, Signal, ThreadId};
use afield_link::frame::Kind;
use afield_link::moving::{MovedGuest, Refusal};
use afield_link::wire::{self, Descriptor, Inherited};
use afield_sched::Loss;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use tracing::debug;

use super::becoming::{OPTIONS, Parts, Trial, await_program, remake};
use super::clocks::Pause;
use super::deputies::DeputyEntry;
use super::guardian::Guardian;
use super::memory::Pieces;
use super::moving::{Failure, Moved, Passage, Progress, Watcher, told, told_of_guest};
use super::moving_locks::record_locks;
use super::outbound::HOME;
use super::party::Party;
use super::patience::Patience;
use super::session::Session;
use super::{Agent, lock};
use crate::channel::{ChannelError, Received};
use crate::deputy::homecoming::{Luggage, first_mapped};
use crate::messages::{FromDeputy, ToDeputy};
use crate::sys::process;
use sharing::SharedFiles;

/// Longest wait for the deputy to open what the program has open.
const PREPARE_TIME_MAX: Duration = Duration::from_secs(30);

/// Capabilities of which either lets a process choose the ids of its threads: `CAP_SYS_ADMIN` and `CAP_CHECKPOINT_RESTORE`.
const CHOOSES_IDS: u64 = 1 << 21 | 1 << 40;

impl Agent {
    /// Has a guest compute at home from now on, as soon as that is possible. The error says, for its user, why it is where it was.
    pub(super) fn bring_home(
        self: &Arc<Self>,
        pid: u32,
        why: Why<'_>,
        how: (Patience, &mut Watcher<'_>),
    ) -> Result<Moved, String> {
        self.bring_home_and(pid, why, how, &mut |_| Ok(()))
    }

    /// The same, and does something when the guest is at home and before it runs there. If that fails, so does the guest's call.
    pub(super) fn bring_home_and(
        self: &Arc<Self>,
        pid: u32,
        why: Why<'_>,
        (mut patience, watcher): (Patience, &mut Watcher<'_>),
        before_it_runs: &mut BeforeItRuns<'_>,
    ) -> Result<Moved, String> {
        loop {
            match self.try_to_bring_home(pid, why, (&mut patience, watcher), before_it_runs) {
                Ok(moved) => return Ok(moved),
                Err(refusal) => patience.wait(refusal, watcher)?,
            }
        }
    }

    fn try_to_bring_home(
        self: &Arc<Self>,
        pid: u32,
        why: Why<'_>,
        (patience, watcher): (&mut Patience, &mut Watcher<'_>),
        before_it_runs: &mut BeforeItRuns<'_>,
    ) -> Result<Moved, Refusal> {
        // What has made a call cannot do without.
        let _moving = self.movers.begin(pid, why.is_call())?;
        let of = |session: &Arc<Session>| Some((session.deputy(pid)?, Arc::clone(session)));
        let found = self.sessions().iter().find_map(of);
        let (deputy, source) = found.ok_or_else(|| match crate::proc::start_of(pid) {
            Some(_) => "it is at home".to_owned(),
            None => "there is no such process".to_owned(),
        })?;
        let named = Passage::new(&source, &source, deputy);
        let group = named.group()?;
        let mut precopy = match (why, group.len()) {
            (Why::Asked | Why::Drained, 1) => take_precopy(&named, watcher)?,
            // A guest that has made a call waits anyway, and one that mostly waits writes little memory. Shared memory may be written by the other guests.
            _ => None,
        };
        let mut pause = precopy.as_ref().map_or(Duration::ZERO, |precopy| precopy.still);
        let (home, party, explained, _expected) = loop {
            let begun = Instant::now();
            let mut party = Party::new(&named, precopy.is_some());
            let departed = watcher(Progress::Stopping)
                .map_err(Failure::from)
                .and_then(|()| party.depart(group.clone(), &self.movers));
            let explained: Vec<_> = party
                .members
                .iter()
                .map(|member| source.explain(member.deputy.pid))
                .collect();
            let expected = self.returned.expect(&explained);
            let result = departed.and_then(|guests| {
                let how = (why.guardian(self), matches!(why, Why::Waits(..)));
                come_home(
                    (&mut party, guests),
                    how,
                    precopy.take(),
                    Pause::limit(why),
                    watcher,
                )
            });
            let failure = match result {
                Ok(home) => {
                    // The agent must not exit for lack of guests during a pause.
                    lock(&self.state).starting += 1;
                    home.run(before_it_runs(&home.threads).err());
                    lock(&self.state).starting -= 1;
                    pause += begun.elapsed();
                    break (home, party, explained, expected);
                }
                Err(failure) => failure,
            };
            pause += begun.elapsed();
            if let (Failure::Busy(refusal), Some(_)) = (&failure, &precopy) {
                named.give_news_back();
                // If the link is gone, there is nobody to tell.
                let waited = patience.wait(refusal.clone(), watcher);
                waited.inspect_err(|_| drop(source.node.stay(pid)))?;
                continue;
            }
            // It makes the call again if that was interrupted, and is told then that it fails.
            let refusal = Refusal::from(failure);
            let is_final = !refusal.is_temporary || patience.is_over();
            if let (Why::Call(call), true) = (why, is_final) {
                // Before the guest continues: it may exit as soon as its call has failed.
                source.explain_stay(pid, call, &refusal.why);
                lock(&named.deputy.status).stays = true;
            }
            for passage in &party.members {
                Homecoming::of(passage).go_back(passage);
            }
            if precopy.is_some() {
                // If the link is gone, there is nobody to tell.
                let _ = source.node.stay(pid);
            }
            return Err(refusal);
        };
        let mut first = None;
        for ((passage, explained), bytes) in party.members.iter().zip(explained).zip(home.bytes) {
            let moved = Moved {
                from: source.name.clone(),
                to: HOME.to_owned(),
                pause,
                bytes,
                processes: party.members.len(),
                for_call: match why {
                    Why::Call(call) if party.is_named(passage) => Some(call.to_owned()),
                    _ => None,
                },
                loss: match why {
                    Why::Waits(loss, _) => Some(loss),
                    _ => None,
                },
            };
            let text = format!("home from {}{}", source.name, why.text());
            source
                .journal
                .record(events::Kind::Move, passage.deputy.pid, text);
            passage.remember(&moved);
            if let Some(mut explained) = explained {
                HOME.clone_into(&mut explained.node);
                explained.moves.0 += 1;
                explained.moves.1.push(moved.clone());
                self.returned.add(explained);
            }
            first = first.or(party.is_named(passage).then_some(moved));
        }
        first.ok_or_else(|| "nobody comes home".into())
    }
}

/// Why a guest comes home.
#[derive(Debug, Clone, Copy)]
pub(super) enum Why<'a> {
    /// Somebody wants it.
    Asked,
    /// Its node is about to shut down.
    Drained,
    /// It has made this call, which is possible only there.
    Call(&'a str),
    /// Its job only waits on the node. The guardian sends programs that compute back there, unless the job has a supervisor.
    Waits(Loss, Option<&'a Guardian>),
}

impl<'a> Why<'a> {
    fn is_call(self) -> bool {
        matches!(self, Self::Call(_))
    }

    fn guardian(self, agent: &'a Agent) -> Option<(&'a Agent, &'a Guardian)> {
        match self {
            Self::Waits(_, guardian) => Some((agent, guardian?)),
            _ => None,
        }
    }

    /// For the log.
    fn text(self) -> String {
        match self {
            Self::Asked | Self::Drained => String::new(),
            Self::Call(call) => format!(": {call} is possible only there"),
            Self::Waits(Loss { trips, time }, _) => {
                format!(
                    ": its job had waited for home {trips} times in {:.1} s",
                    time.as_secs_f64()
                )
            }
        }
    }
}

/// Called with the threads of a guest's group when they are at home and do not run yet.
pub(super) type BeforeItRuns<'a> = dyn FnMut(&[ThreadId]) -> Result<(), FailedCall> + 'a;

/// A system call that fails at home as well.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedCall {
    pub(super) call: u32,
    pub(super) errno: i32,
}

/// Guests that are at home, and do not run yet.
struct AtHome {
    /// Bytes of memory of each guest.
    bytes: Vec<u64>,
    /// The threads of all guests, beginning with those of the requested one. `outer` is a thread's id at home, `inner` that on the node.
    threads: Vec<ThreadId>,
    pauses: Vec<Pause>,
}

impl AtHome {
    /// Lets the threads run. A thread that has come for the call that `fails` gets its errno instead of making the call again.
    fn run(&self, fails: Option<FailedCall>) {
        for thread in &self.threads {
            if let Some(FailedCall { call, errno }) = fails
                && let Ok(registers) = ptrace::registers(thread.outer)
                && registers.system_call() == Some(call.into())
            {
                let registers = registers.after_call(-i64::from(errno));
                if let Err(error) = ptrace::set_registers(thread.outer, &registers) {
                    debug!("registers of {}: {error}", thread.outer);
                }
            }
            // Who has been killed meanwhile needs nothing.
            let _ = ptrace::set_options(thread.outer, 0);
        }
        self.pauses.iter().for_each(|pause| pause.wait());
        // First no thread may be killed with its tracer any more: a process may crash as soon as one thread runs, and a kill would cut its core dump short.
        for thread in &self.threads {
            afield_image::monitor::detach(thread.outer);
        }
    }
}

/// Brings stopped guests home; `precopy` is that of the requested one. After an error the members that are left in `party` have to be resumed.
fn come_home(
    (party, departed): (&mut Party<'_>, Vec<MovedGuest>),
    (guardian, is_unasked): (Option<(&Agent, &Guardian)>, bool),
    mut precopy: Option<Precopy>,
    pause_max: Duration,
    watcher: &mut Watcher<'_>,
) -> Result<AtHome, Failure> {
    let mut shared = SharedFiles::new(&departed);
    let (mut guests, mut bytes, mut attributes) = (Vec::new(), Vec::new(), Vec::new());
    for (passage, guest) in party.members.iter().zip(departed) {
        attributes.push(afield_sharing::pending_attributes(&guest.spawn.descriptors));
        let precopy = precopy.take_if(|_| party.is_named(passage));
        let fetched =
            Homecoming::of(passage).fetch((passage, guest), precopy, (&mut shared, is_unasked), watcher);
        let (guest, count) = fetched.map_err(|failure| party.blame(passage, failure))?;
        guests.push(guest);
        bytes.push(count);
    }
    drop(shared);
    watcher(Progress::Making)?;
    let mut pauses = Vec::new();
    for (passage, guest) in party.members.iter().zip(&mut guests) {
        pauses.extend(Pause::plan(passage.deputy.pid, &mut guest.image, pause_max)?);
        let trial = Homecoming::of(passage).ask(ToDeputy::Return(Box::new(guest.luggage.clone())));
        let tried = trial.and_then(|trial| {
            guest.image.credentials = Some(trial.credentials.clone());
            trial.run(&guest.image, &guest.parts())
        });
        tried.map_err(|why| party.blame(passage, why))?;
    }
    // A user who has changed their mind still can.
    watcher(Progress::Copying(bytes.iter().sum()))?;
    if let Some(notice) = pauses.iter().find_map(|pause| pause.notice()) {
        watcher(Progress::Waiting(notice))?;
    }
    if party
        .members
        .iter()
        .any(|passage| passage.source.is_over() || !passage.source.has(&passage.deputy))
    {
        return Err("it has ended meanwhile".into());
    }
    let (mut threads, mut lost) = (Vec::new(), Vec::new());
    for (passage, guest) in party.members.iter().zip(guests) {
        let pid = passage.deputy.pid;
        match Homecoming::of(passage).restore(guest, guardian) {
            Ok(its) if party.is_named(passage) => drop(threads.splice(..0, its)),
            Ok(its) => threads.extend(its),
            Err(why) => {
                let _ = process::kill(pid, libc::SIGKILL);
                lost.push(format!("process {pid} is lost: {why}"));
            }
        }
    }
    for (passage, attributes) in party.members.iter().zip(attributes) {
        if let Err(error) = afield_sharing::set_attributes(passage.deputy.pid as i32, &attributes) {
            tracing::warn!(pid = passage.deputy.pid, "sealing a memfd: {error}");
        }
    }
    let home = AtHome {
        bytes,
        threads,
        pauses,
    };
    if lost.is_empty() {
        return Ok(home);
    }
    home.run(None);
    party.members.clear();
    Err(lost.join("; ").into())
}

/// Whether a directory is open. Programs that walk through directories compare device numbers, which differ at home.
fn is_directory(descriptor: &Descriptor) -> bool {
    match descriptor.object {
        Inherited::File { flags, .. } | Inherited::Path { flags, .. } => {
            flags & libc::O_DIRECTORY as u32 != 0
        }
        _ => false,
    }
}

struct Homecoming<'a> {
    source: &'a Arc<Session>,
    deputy: &'a Arc<DeputyEntry>,
}

/// Memory that a guest had while it still ran.
struct Precopy {
    pieces: VecDeque<Vec<u8>>,
    bytes: u64,
    /// For how long it stood still for that.
    still: Duration,
}

/// Takes a guest's memory home while it runs. `None`: it comes with the guest, and so does the reason if that cannot be moved.
fn take_precopy(passage: &Passage, watcher: &mut Watcher<'_>) -> Result<Option<Precopy>, Refusal> {
    let (pid, source) = (passage.deputy.pid, &passage.source);
    watcher(Progress::Precopy(0))?;
    let still_ns = match told_of_guest(&source.name, source.node.precopy(pid)) {
        Ok((_, still_ns)) => still_ns,
        Err(refusal) if refusal.is_temporary => return Err(refusal),
        Err(refusal) => {
            debug!("the memory of process {pid} does not come ahead: {refusal}");
            return Ok(None);
        }
    };
    let mut precopy = Precopy {
        pieces: VecDeque::new(),
        bytes: 0,
        still: Duration::from_nanos(still_ns),
    };
    let mut take_all = || {
        told(&source.name, source.node.round(pid))?;
        let mut coming = Pieces::new(source, pid);
        while let Some(piece) = coming.next()? {
            precopy.bytes += piece.len() as u64;
            precopy.pieces.push_back(piece);
            watcher(Progress::Precopy(precopy.bytes))?;
        }
        Ok::<_, String>(())
    };
    match take_all() {
        Ok(()) => Ok(Some(precopy)),
        Err(why) => {
            // If the link is gone, there is nobody to tell.
            let _ = source.node.stay(pid);
            Err(why.into())
        }
    }
}

/// All of a guest, at home.
struct Guest {
    /// What was read before it was stopped.
    precopy: VecDeque<Vec<u8>>,
    luggage: Luggage,
    image: Image,
    /// The numbers of what it has mapped; -1 for memory that it has alone.
    files: Vec<i32>,
    /// Those that stay open.
    kept: Vec<i32>,
    closed_on_execve: Vec<u32>,
    pieces: VecDeque<Vec<u8>>,
}

impl Guest {
    fn parts(&self) -> Parts<'_> {
        Parts {
            files: &self.files,
            closed_on_execve: &self.closed_on_execve,
            kept: &self.kept,
        }
    }
}

impl<'a> Homecoming<'a> {
    fn of(passage: &'a Passage) -> Self {
        Self {
            source: &passage.source,
            deputy: &passage.deputy,
        }
    }

    /// Takes all of a stopped guest home that is not there yet. Gives the bytes of its memory as well.
    fn fetch(
        &self,
        (passage, guest): (&Passage, MovedGuest),
        precopy: Option<Precopy>,
        (shared, is_unasked): (&mut SharedFiles, bool),
        watcher: &mut Watcher<'_>,
    ) -> Result<(Guest, u64), Failure> {
        let pid = self.deputy.pid;
        let root = std::fs::read_link(format!("/proc/{pid}/root"));
        if root.map_err(|error| format!("its root directory: {error}"))? != Path::new("/") {
            return Err(afield_abi::state::process::ROOT_DIRECTORY.refusal("").into());
        }
        if is_unasked && guest.spawn.descriptors.iter().any(is_directory) {
            return Err("it walks through directories, and might not know them again".into());
        }
        passage.lend_handles(&guest)?;
        passage.await_clear_streams()?;
        passage.refuse_locks(&guest)?;
        let (precopy, before) =
            precopy.map_or_else(Default::default, |precopy| (precopy.pieces, precopy.bytes));
        let (pieces, bytes) = self.take_pages(before, watcher)?;
        self.listen_alone();
        let guest = self.unpack(guest, (precopy, pieces), shared)?;
        self.refuse_ids(&guest)?;
        Ok((guest, bytes))
    }

    /// Takes the rest of its memory; also gives how many bytes there are with those that came `before`.
    fn take_pages(&self, before: u64, watcher: &mut Watcher<'_>) -> Result<(VecDeque<Vec<u8>>, u64), String> {
        let mut coming = Pieces::new(self.source, self.deputy.pid);
        let (mut pieces, mut bytes) = (VecDeque::new(), before);
        while let Some(piece) = coming.next()? {
            bytes += piece.len() as u64;
            pieces.push_back(piece);
            watcher(Progress::Copying(bytes))?;
        }
        Ok((pieces, bytes))
    }

    /// The session hears no more of what the deputy says.
    fn listen_alone(&self) {
        let _heard = lock(&self.deputy.incoming);
        let _ = epoll::delete(&self.source.epoll, self.deputy.channel());
        self.deputy.set_listener(0);
    }

    /// Sends the files ahead that the program has open or has mapped.
    fn unpack(
        &self,
        guest: MovedGuest,
        (precopy, pieces): (VecDeque<Vec<u8>>, VecDeque<Vec<u8>>),
        shared: &mut SharedFiles,
    ) -> Result<Guest, String> {
        let image = Image::decode(&guest.image).map_err(|error| format!("its image: {error}"))?;
        image
            .check_cpu(&afield_image::local_cpu(), false)
            .map_err(|mismatch| mismatch.to_string())?;
        walks::refuse_walk(&guest.spawn, &image, precopy.iter().chain(&pieces))?;
        let mut luggage = Luggage {
            descriptors: guest.spawn.descriptors,
            mapped: guest.mapped,
            program: 0,
            name: image
                .threads
                .first()
                .map_or_else(Vec::new, |thread| thread.name.clone()),
            umask: guest.spawn.umask,
            limits: guest.spawn.limits,
            agent: std::process::id(),
            locked: record_locks(self.deputy.pid),
        };
        if image.files.iter().filter(|file| !file.memory).count() != luggage.mapped.len() {
            return Err("its image does not fit".to_owned());
        }
        let mut files = Vec::with_capacity(image.files.len());
        let mut numbers = first_mapped(&luggage.descriptors) as i32..;
        let mut mapped = std::mem::take(&mut luggage.mapped).into_iter();
        for (index, file) in image.files.iter().enumerate() {
            if index == image.executable as usize {
                luggage.program = luggage.mapped.len() as u32;
            }
            let object = match file.memory {
                false => mapped.next(),
                true => afield_sharing::mapped_memory(&image, index),
            };
            let opened = object.map(|object| luggage.mapped.push(object));
            files.push(opened.and_then(|()| numbers.next()).unwrap_or(-1));
        }
        let is_kept = |(file, number): (&MappedFile, &i32)| {
            (!file.memory && luggage.locked.contains(&file.inode)).then_some(*number)
        };
        let kept = image.files.iter().zip(&files).filter_map(is_kept).collect();
        let mut count = 0;
        let mapped = (first_mapped(&luggage.descriptors)..=u32::MAX).zip(&mut luggage.mapped);
        let open = luggage
            .descriptors
            .iter_mut()
            .map(|open| (open.number, &mut open.object));
        for (number, object) in open.chain(mapped) {
            let opened = shared.open(self.source, (self.deputy.pid, number), object);
            let file = match (
                opened.map_err(|error| format!("its shared memory: {error}"))?,
                object,
            ) {
                (Some(file), object) => {
                    *object = Inherited::Borrowed {
                        pid: 0,
                        number: count,
                    };
                    file
                }
                (
                    None,
                    Inherited::File {
                        node, path, inode, ..
                    },
                ) => {
                    let file = match std::mem::replace(node, count.into()) {
                        0 => self.source.mapped_file(path, *inode),
                        node => self.source.files.path_descriptor(node).ok(),
                    };
                    let path = String::from_utf8_lossy(path);
                    file.ok_or_else(|| format!("it has a file that is not there any more: {path}"))?
                }
                _ => continue,
            };
            let told = self
                .source
                .tell(self.deputy, 0, &ToDeputy::ReturnFile, Some(file));
            told.map_err(|error| error.to_string())?;
            count += 1;
        }
        Ok(Guest {
            precopy,
            luggage,
            image,
            kept,
            files,
            closed_on_execve: guest.closed_on_execve,
            pieces,
        })
    }

    /// Threads that cannot have their ids are a reason to stay as long as there is a guest.
    fn refuse_ids(&self, guest: &Guest) -> Result<(), String> {
        let others: Vec<_> = guest.image.threads.iter().skip(1).collect();
        let rights = Rights::of(self.deputy.pid).ok_or("it has ended")?;
        let chooses = rights.sets()[0] & CHOOSES_IDS != 0;
        let most = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
        let most: u32 = most.trim().parse().unwrap_or_default();
        let is_free = |id: u32| id < most && !Path::new(&format!("/proc/{id}")).exists();
        if chooses && others.iter().all(|thread| is_free(thread.id)) {
            return Ok(());
        }
        match afield_image::notes_ids(&guest.image, guest.precopy.iter().chain(&guest.pieces)) {
            true => Ok(()),
            false => Err(afield_image::Refusal::ThreadIds.to_string()),
        }
    }

    /// Asks the deputy for something that it answers by [`FromDeputy::Prepared`]. What it says to its guest meanwhile is kept.
    fn ask(&self, request: ToDeputy) -> Result<Trial, String> {
        let told = self.source.tell(self.deputy, 0, &request, None);
        told.map_err(|error| error.to_string())?;
        let deadline = Instant::now() + PREPARE_TIME_MAX;
        while Instant::now() < deadline {
            let _ = self.deputy.flush();
            match self.hear()? {
                Heard::Answer(answer) => return answer,
                Heard::End => return Err("it has ended meanwhile".to_owned()),
                Heard::Nothing => self.await_words(),
            }
        }
        Err("its deputy does not answer".to_owned())
    }

    /// Waits, not for long, for the deputy to say something.
    fn await_words(&self) {
        let time = Timespec {
            tv_sec: 0,
            tv_nsec: 5_000_000,
        };
        let mut polls = [PollFd::from_borrowed_fd(self.deputy.channel(), PollFlags::IN)];
        let _ = poll(&mut polls, Some(&time));
    }

    /// Takes what the deputy has said.
    fn hear(&self) -> Result<Heard, String> {
        let mut incoming = lock(&self.deputy.incoming);
        let received = match incoming.receive(self.deputy.channel(), false) {
            Ok(received) => received,
            Err(ChannelError::Io(_)) => Received::End,
            Err(error) => return Err(error.to_string()),
        };
        while let Some(frame) = incoming.next_frame().map_err(|error| error.to_string())? {
            if frame.kind != Kind::Control {
                continue;
            }
            let message: FromDeputy = wire::decode(&frame.payload).map_err(|error| error.to_string())?;
            let descriptor = match message.has_descriptor() {
                true => Some(incoming.take_descriptor().map_err(|error| error.to_string())?),
                false => None,
            };
            match message {
                FromDeputy::Prepared(answer) => {
                    let trial = |credentials: Box<_>| Some(Trial::new(*credentials, descriptor?));
                    let answer = answer.map(trial).transpose();
                    return Ok(answer.map_or(Heard::Nothing, Heard::Answer));
                }
                FromDeputy::Told => self.deputy.has_told(),
                FromDeputy::Watches => self.deputy.set_watching(descriptor),
                FromDeputy::Done => self.source.streams.is_done(self.deputy),
                message => {
                    if let Some(news) = &mut lock(&self.deputy.status).news {
                        let _ = news.keep(message);
                    }
                }
            }
        }
        Ok(match received {
            Received::End => Heard::End,
            _ => Heard::Nothing,
        })
    }

    /// The deputy becomes the program, whose threads are stopped. After an error in here the process is lost, so all of it has been tried.
    fn restore(
        &self,
        mut guest: Guest,
        guardian: Option<(&Agent, &Guardian)>,
    ) -> Result<Vec<ThreadId>, String> {
        let pid = self.deputy.pid as i32;
        super::stopped::detach(self.deputy);
        ptrace::seize(pid, OPTIONS).map_err(|error| format!("its deputy cannot be stopped: {error}"))?;
        let told = self.source.tell(self.deputy, 0, &ToDeputy::Become, None);
        told.map_err(|error| error.to_string())?;
        if !await_program(pid)? {
            return Err("its deputy has ended".to_owned());
        }
        // What the deputy has said to its guest until its end is pending now, before what has come for the process since.
        // The channel must end there even if another process has a copy of its other end.
        let _ = rustix::net::shutdown(self.deputy.channel(), rustix::net::Shutdown::Read);
        while let Heard::Nothing | Heard::Answer(_) = self.hear()? {}
        let news = lock(&self.deputy.status).news.take().unwrap_or_default();
        guest.image.pending.extend(news.signals().map(Signal));

        let id = ThreadId {
            outer: pid,
            inner: self.deputy.pid,
        };
        let present = guest.image.present.take().unwrap_or_default();
        let fill = |restore: &mut Restore| {
            if let Some((agent, guardian)) = guardian {
                let command = lock(&self.deputy.status).command.clone();
                guardian.take(agent, self.deputy.pid, &command, restore);
            }
            let filler = restore.filler();
            let failed = |error: std::io::Error| format!("writing its memory: {error}");
            while let Some(piece) = guest.precopy.pop_front() {
                filler.fill_within(&piece, &present).map_err(failed)?;
            }
            while let Some(piece) = guest.pieces.pop_front() {
                filler.fill(&piece).map_err(failed)?;
            }
            Ok(())
        };
        let parts = Parts {
            files: &guest.files,
            closed_on_execve: &guest.closed_on_execve,
            kept: &guest.kept,
        };
        let before: Vec<u32> = guest.image.threads.iter().map(|thread| thread.id).collect();
        let mut threads = remake(id, guest.image, &parts, fill)?;
        for (thread, before) in threads.iter_mut().zip(before) {
            thread.inner = before;
        }
        // Its locks are the program's: closing what is left on the node drops none, and nobody would answer.
        lock(&self.deputy.status).lock_files.clear();
        // Before it runs, so that it is never in two places.
        let _ = self.source.node.departed(self.deputy.pid);
        self.source.exiting.parent_is_gone(self.deputy.pid);
        self.source.streams.leaves(self.deputy.pid);
        self.source.unregister_this(self.deputy);
        self.tell_parent();
        Ok(threads)
    }

    /// The parent's deputy waits for it as for any process from now on.
    fn tell_parent(&self) {
        let agent = self.source.agent.get().and_then(Weak::upgrade);
        let (Some(parent), Some(agent)) = (self.deputy.parent, agent) else {
            return;
        };
        let of = |session: &Arc<Session>| Some((session.deputy(parent)?, Arc::clone(session)));
        if let Some((parent, session)) = agent.sessions().iter().find_map(of) {
            let pid = self.deputy.pid;
            // If it cannot be told it ends.
            let _ = session.tell(&parent, 0, &ToDeputy::ChildIsHome { pid }, None);
        }
    }

    /// The guest goes on where it was.
    fn go_back(&self, passage: &Passage) {
        let _heard = lock(&self.deputy.incoming);
        let _ = self.source.tell(self.deputy, 0, &ToDeputy::Remain, None);
        self.deputy.set_listener(self.source.number);
        // If it has ended meanwhile, that is heard at once.
        let _ = self.source.listen_to(self.deputy);
        let news = lock(&self.deputy.status).news.take().unwrap_or_default();
        passage.deliver(self.source, news);
        let _ = self.source.node.stay(self.deputy.pid);
    }
}

/// What has been heard of a deputy.
enum Heard {
    Nothing,
    Answer(Result<Trial, String>),
    /// It has closed its channel.
    End,
}
