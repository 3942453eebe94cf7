//! A node: the file client between the model of the kernel and the link, driven as `afield_fuse_server` drives it.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    AttributesReply, EntryReply, ForgetOne, Opcode, ReplyHeader, RequestHeader, init_flag,
};
use afield_file_client::contents::Found;
use afield_file_client::request::{Request, error_reply, header_of};
use afield_file_client::{Caller, Client, Event, HomeReply, Question, RequestContext, Treatment};
use afield_fuse_device::kernel_cache::Invalidation;
use afield_link::contents::Hash;
use afield_link::deferred::{DATED, Scope};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::invalidation;
use afield_link::shortcuts::Shortcuts;
use afield_link::wall_clock::ClockUse;
use afield_linux::Errno;
use zerocopy::FromBytes;

use crate::columns::SmallDisk;
use crate::freshness::{Bounds, Freshness};
use crate::home::{Notice, Upward, answered_by, describe};
use crate::kernel::{Kernel, NEW_FILE, Queued, Result, Submitted, Thread, pid_of};
use crate::lockers::FreeSpace;
use crate::oracle::{Acknowledged, Change, Fact, Number, Observation};
use crate::script::{Call, GUESTS, Plan, Theme};
use crate::tasks::{Lock, preempt, until};
use crate::timeline::{Edit, Sight, Span, Timeline, node_clock};

/// Length of a break between two jobs, in which the node closes its idle files.
const BREAK_SECONDS: usize = 7;

pub struct Node {
    pub kernel: Kernel,
    pub state: RefCell<State>,
    eviction: Lock,
}

/// The state of a guest's current system call.
#[derive(Debug, Default)]
struct Activity {
    begun: usize,
    /// The time that the node knew when the call began, and the one that it will know afterwards.
    known: usize,
    learned: usize,
    /// The files that other calls were changing then, and what the node knew when those began.
    unsettled: Vec<(Number, usize)>,
    bounds: Bounds,
    /// Beside a volume, the node's clock when the call began.
    clock: Option<Duration>,
    is_locking: bool,
    /// The file that the call opens or locks, and the time that this has to show.
    validates: Option<(Number, usize)>,
    is_stopped: bool,
    has_message: bool,
    /// The indices of the requests that the node has acknowledged.
    acknowledged: Vec<usize>,
    /// The file that the guest has locked, and since which event.
    lock: Option<(Number, usize)>,
}

pub struct State {
    pub client: Client,
    scope: Scope,
    has_step: bool,
    has_volume: bool,
    /// The number of jobs that have [started](Call::Start), and whether the last is a watcher.
    jobs: usize,
    is_watched: bool,
    /// If the first job was a watcher, the client's hits when that ended.
    pub hits_of_watcher: Option<Vec<u64>>,
    /// The requests of the kernel that have no reply.
    open: HashMap<u64, Submitted>,
    /// The time at which home has sent each frame that waits for an invalidation, or is being handled.
    sent_at: HashMap<(u8, u64), usize>,
    tasks: VecDeque<Event>,
    disk: HashMap<Hash, Arc<[u8]>>,
    guests: [Activity; GUESTS],
    known: usize,
    pub freshness: Freshness,
    pub upward: Vec<Upward>,
    pub is_connected: bool,
    /// During an outage, the number of writes for which the spool has capacity.
    pub spool: Option<usize>,
    /// The writes that the node has stopped waiting for, by request ID and index among the acknowledged requests.
    pub answered: Vec<(u64, usize)>,

    pub evictions: usize,
    pub log: Vec<String>,
    pub tokens: Vec<String>,
    pub observations: Vec<Observation>,
    pub timeline: Timeline,
    pub free_space: Vec<FreeSpace>,
    pub acknowledged: Vec<Acknowledged>,
    /// The files that guests have held an exclusive lock on, from one event to another.
    pub locks: Vec<(Number, usize, usize)>,
}

impl Node {
    pub fn new(root: Number, (plan, index): (&Plan, usize), disabled: Shortcuts, now: Instant) -> Self {
        let owner = (
            rustix::process::geteuid().as_raw() + u32::from(plan.theme == Theme::ForeignFiles),
            rustix::process::getegid().as_raw(),
        );
        let mut client = Client::new(owner, None, plan.has_content_cache[index], now);
        client.set_kernel(init_flag::DIRECT_IO_ALLOW_MMAP, true);
        client.set_can_revalidate(true);
        client.disable(disabled);
        client.simulate_dates();
        client.set_clock_use(plan.clock_use, node_clock);
        client.snapshots.set_disk(Box::<SmallDisk>::default());

        let state = State {
            client,
            scope: plan.scopes[index],
            has_step: plan.has_step[index],
            has_volume: plan.clock_use == ClockUse::Compared,
            jobs: 0,
            is_watched: false,
            hits_of_watcher: None,
            open: HashMap::new(),
            sent_at: HashMap::new(),
            tasks: VecDeque::new(),
            disk: HashMap::new(),
            guests: Default::default(),
            known: 1,
            freshness: Freshness::default(),
            upward: Vec::new(),
            is_connected: true,
            spool: None,
            answered: Vec::new(),
            evictions: 0,
            log: Vec::new(),
            tokens: Vec::new(),
            observations: Vec::new(),
            timeline: Timeline {
                is_all_dated: plan.theme == Theme::DatedBuild,
                ..Timeline::default()
            },
            free_space: Vec::new(),
            acknowledged: Vec::new(),
            locks: Vec::new(),
        };
        Self {
            kernel: Kernel::new(root, owner.0),
            state: RefCell::new(state),
            eviction: Lock::default(),
        }
    }

    pub fn enter(&self, thread: &Thread, call: &Call) {
        let state = &mut *self.state.borrow_mut();
        let changing = self.kernel.changing.borrow();
        let unsettled = changing
            .iter()
            .map(|(guest, file)| (*file, state.guests[*guest].known))
            .collect();
        state.guests[thread.guest] = Activity {
            begun: self.kernel.event.get(),
            known: state.known,
            unsettled,
            bounds: state.freshness.bounds(state.known),
            clock: state.has_volume.then(node_clock),
            is_locking: *call == Call::Lock,
            lock: state.guests[thread.guest].lock,
            ..Activity::default()
        };
        state.log.push(format!(
            "guest {} calls {call:?}, knowing time {}",
            thread.guest, state.known
        ));
    }

    /// Returns to user mode, where the guest can tell the node's other guests what it has learned.
    pub async fn leave(&self, thread: &Thread, call: &Call, result: Result<()>) {
        self.note_edits(thread, call, result.is_ok());
        self.resume(thread).await;
        self.kernel.targets.borrow_mut().remove(&thread.guest);
        self.conclude(thread, result);
        preempt().await;
    }

    /// Moves the files that a call has been changing to the timeline.
    fn note_edits(&self, thread: &Thread, call: &Call, has_succeeded: bool) {
        let (state, mut changing) = (&mut *self.state.borrow_mut(), self.kernel.changing.borrow_mut());
        let Activity { begun, clock, .. } = state.guests[thread.guest];
        let (returned, clock) = (
            self.kernel.event.get(),
            clock.map(|before| (before, node_clock())),
        );
        for (_, file) in changing.extract_if(.., |(guest, _)| *guest == thread.guest) {
            state.timeline.edits.push(Edit {
                file,
                call: call.clone(),
                has_succeeded,
                span: Span { begun, returned },
                clock,
            });
        }
    }

    /// Waits while the thread is stopped on its way to user mode.
    pub async fn resume(&self, thread: &Thread) {
        until(|| (!self.state.borrow().guests[thread.guest].is_stopped).then_some(())).await;
    }

    fn conclude(&self, thread: &Thread, result: Result<()>) {
        let state = &mut *self.state.borrow_mut();
        let (activity, seen) = (&state.guests[thread.guest], thread.seen.take());
        let facts: Vec<_> = seen.iter().map(|(_, fact, _)| fact).take(8).collect();
        state
            .log
            .push(format!("guest {} returns {result:?}: {facts:?}", thread.guest));
        if matches!(result, Err(Errno::EIO | Errno::ESTALE)) && state.is_connected {
            self.kernel
                .violation
                .replace(Some(format!("a call fails with {result:?}")));
        }

        if let Some((file, status)) = thread.status.take().filter(|_| state.is_connected) {
            state.timeline.sights.push(Sight {
                file,
                status,
                span: Span {
                    begun: activity.begun,
                    returned: self.kernel.event.get(),
                },
                known: activity.known,
                now: state.freshness.now,
                job: state.jobs,
            });
        }

        let validates = activity.validates.filter(|_| result.is_ok());
        for (file, fact, seen) in seen.into_iter().filter(|_| state.is_connected) {
            let unsettled = activity.unsettled.iter().filter(|(other, _)| *other == file);
            let validated = match (validates, &fact) {
                _ if unsettled.clone().next().is_some() => 0,
                // A listing is one call here.
                (Some((_, time)), Fact::IsListed(..)) => time,
                _ => activity.bounds.of(file),
            };
            let known = unsettled
                .map(|(_, known)| *known)
                .fold(activity.known, usize::min);
            let begun = activity.begun;
            state.observations.push(Observation {
                file,
                fact,
                known,
                validated,
                begun,
                seen,
            });
        }
        for index in &activity.acknowledged {
            state.acknowledged[*index].returned = self.kernel.event.get();
        }
        state.known = state.known.max(activity.learned);
        validates.inspect(|(file, time)| state.freshness.validate(*file, *time));
        validates
            .filter(|_| activity.is_locking)
            .inspect(|(_, time)| state.freshness.polled(*time));
    }

    pub fn see_free_space(&self, thread: &Thread, time: usize) {
        let state = &mut *self.state.borrow_mut();
        let Activity { begun, known, .. } = state.guests[thread.guest];
        state.free_space.push(FreeSpace { begun, known, time });
    }

    pub fn lock(&self, thread: &Thread, file: Number) {
        // A call that was answered before the session ended returns to a guest that is being killed.
        if !self.state.borrow().is_connected {
            return;
        }

        self.state.borrow_mut().guests[thread.guest]
            .lock
            .get_or_insert((file, self.kernel.event.get()));
    }

    pub fn unlock(&self, thread: &Thread) {
        self.state
            .borrow_mut()
            .end_lock(thread.guest, self.kernel.event.get());
    }

    pub fn add_watch(&self, events: u32) {
        self.step(|client| client.add_watch(1, None, events & libc::IN_OPEN != 0));
        self.state.borrow_mut().is_watched = true;
    }

    /// Prepares for a job, once the previous one has no guest left.
    pub fn start_job(&self) {
        if self.kernel.event.get().is_multiple_of(2) {
            (0..BREAK_SECONDS).for_each(|_| self.step(Client::handle_tick));
        }
        self.step(Client::forget_watches);
        let state = &mut *self.state.borrow_mut();
        state.jobs += 1;
        if std::mem::take(&mut state.is_watched) && state.jobs == 2 {
            state.hits_of_watcher = Some(state.client.hits());
        }
    }

    pub async fn message(&self, thread: &Thread, notice: Option<Notice>) -> Result<()> {
        self.state
            .borrow_mut()
            .upward
            .push(Upward::Message(thread.guest as u64, notice));
        until(|| match &*self.state.borrow() {
            state if !state.is_connected => Some(Err(Errno::EIO)),
            state => state.guests[thread.guest].has_message.then_some(Ok(())),
        })
        .await
    }

    /// Has the pages of `inode` snapshotted, and evicts the snapshots if there are too many.
    pub async fn prepare_mapping(&self, inode: u64) {
        let drop_pages = async |inodes: Vec<u64>| {
            self.step(|client| client.invalidate_pages(inodes));
            until(|| (!self.state.borrow().client.is_invalidating()).then_some(())).await;
            preempt().await;
        };
        let new = self.state.borrow_mut().client.snapshots.begin(vec![inode]);
        drop_pages(new).await;

        // Other guests continue to store during an eviction.
        if self.state.borrow().client.snapshots.needs_eviction() && self.kernel.event.get().is_multiple_of(2)
        {
            let _alone = self.eviction.exclusive().await;
            let all = self.state.borrow_mut().client.snapshots.begin_eviction();
            drop_pages(all).await;
            self.step(|client| client.snapshots.finish_eviction());
            self.state.borrow_mut().evictions += 1;
        }
    }

    /// Serves the next request in the kernel's queue.
    pub fn serve(&self) -> Option<String> {
        let state = &mut *self.state.borrow_mut();
        // Another reader may answer a later request first.
        let mut queue = self.kernel.queue.borrow_mut();
        let is_local = |queued: &Queued| match queued {
            Queued::Request(Submitted { bytes, .. }) => {
                Request::parse(&mut bytes.clone()).is_some_and(|request| state.client.is_local(&request))
            }
            Queued::Forget(_) => false,
        };
        let local = queue
            .iter()
            .rposition(is_local)
            .filter(|_| self.kernel.event.get().is_multiple_of(2));
        let next = queue.remove(local.unwrap_or(0))?;
        drop(queue);
        let submitted = match next {
            Queued::Request(submitted) => submitted,
            Queued::Forget(ForgetOne { inode, lookups }) => {
                let lookups = state.client.handle_forget(inode, lookups);
                state.client.send_forgets(&[ForgetOne { inode, lookups }]);
                state.collect(&self.kernel, 0);
                return Some(format!("forgets {inode:x}"));
            }
        };

        let (mut bytes, text) = (submitted.bytes.clone(), describe(&submitted.bytes));
        let mut request = Request::parse(&mut bytes).expect("a request");
        let (unique, thread) = (request.header.unique, submitted.thread.as_deref());
        let (opcode, inode) = (request.opcode, request.header.inode);
        if !state.is_connected {
            self.kernel
                .replies
                .borrow_mut()
                .insert(unique, error_reply(unique, Errno::EIO));
            return Some(format!("fails {text}"));
        }

        if let Some(thread) = thread.filter(|_| opcode.changes_names()) {
            self.kernel.outdate_replies(thread);
        }

        let caller = |thread: &Thread| Caller {
            pid: pid_of(thread.guest),
            has_started: true,
            job: pid_of(0),
            scope: state.scope,
            step: (state.has_step && thread.guest == GUESTS - 1).then(|| pid_of(thread.guest)),
        };
        let mut context = RequestContext {
            caller: thread.map(caller),
            is_mounter: thread.is_some_and(|thread| thread.is_mounter.get()),
            has_lock_owners: self.kernel.has_record_locks.get(),
            may_spool: matches!(opcode, Opcode::Write | Opcode::Flush) && reserve(&mut state.spool),
            copy: (request.opcode == Opcode::Write).then(|| request.bytes.to_vec()),
            ..RequestContext::default()
        };
        let local_reply = local.and_then(|_| state.client.handle_local(&request));
        while local_reply.is_none()
            && let Some(question) = state.client.handle_request(&mut request, &mut context)
        {
            match question {
                Question::Call => context.call = thread.and_then(|thread| thread.call.get()),
                Question::SeesResult => {
                    context.sees_result = Some(thread.is_some_and(|it| !it.is_exiting.get()))
                }
            }
        }

        if opcode == Opcode::Release && !state.client.is_mappable(inode) {
            state.client.snapshots.end(inode);
        }

        match local_reply {
            None => drop(state.open.insert(unique, submitted.clone())),
            Some(reply) => self
                .kernel
                .replies
                .borrow_mut()
                .extend(thread.map(|_| (unique, reply.encode(unique)))),
        }
        let first = state.upward.len();
        state.collect(&self.kernel, 0);
        let reply = self.kernel.replies.borrow().get(&unique).cloned();
        if let Some((thread, file)) = thread.zip(self.kernel.find(inode)) {
            let activity = &mut state.guests[thread.guest];
            let time = match opcode {
                Opcode::Open | Opcode::OpenDirectory => Some(state.freshness.open(inode, reply.is_some())),
                Opcode::SetLock if activity.is_locking => Some(state.freshness.now),
                _ => None,
            };
            activity.validates = time.map(|time| (file.number, time)).or(activity.validates);
        }
        if let Some(reply) = reply.filter(|_| !submitted.changes.is_empty()) {
            state.acknowledge(&self.kernel, &submitted, &reply, first);
        }
        Some(format!(
            "{} {text}",
            if state.open.contains_key(&unique) {
                "takes"
            } else {
                "answers"
            }
        ))
    }

    /// Admits a frame that home has sent at time `sent_at`.
    pub fn receive(&self, frame: Frame, sent_at: usize) -> String {
        let state = &mut *self.state.borrow_mut();
        let text = describe_frame(&frame);
        state.sent_at.insert((frame.kind as u8, frame.id), sent_at);
        match state.client.admit(frame, false).expect("room in the queue") {
            Some(frame) => state.deliver(&self.kernel, frame),
            None => return format!("queues {text}"),
        }
        format!("handles {text}")
    }

    /// Applies invalidations and handles the frames that have waited for them, until neither is left.
    pub async fn invalidate(self: Rc<Self>) {
        loop {
            let batch = self.state.borrow_mut().client.poll_invalidations();
            for invalidation in batch.iter().flatten() {
                self.state
                    .borrow_mut()
                    .log
                    .push(format!("begins {invalidation:x?}").chars().take(70).collect());
                match *invalidation {
                    Invalidation::Revalidate { inode, attributes } => {
                        let header = RequestHeader::default();
                        self.kernel
                            .refresh(|| {
                                self.state
                                    .borrow_mut()
                                    .client
                                    .revalidate(&header, inode, attributes)
                            })
                            .await;
                    }
                    _ => self.kernel.invalidate(invalidation).await,
                }
            }
            preempt().await;

            let state = &mut *self.state.borrow_mut();
            batch.inspect(|_| state.client.handle_invalidated());
            while let Some(frame) = state.client.poll_frame() {
                state
                    .log
                    .push(format!("handles queued {}", describe_frame(&frame)));
                state.deliver(&self.kernel, frame);
            }
            if !state.client.is_invalidating() {
                return state.guests.iter_mut().for_each(|guest| guest.is_stopped = false);
            }
        }
    }

    /// Runs one of the tasks that other threads would.
    pub fn work(&self, choice: usize) -> Option<String> {
        let state = &mut *self.state.borrow_mut();
        let task = state.tasks.remove(choice.checked_rem(state.tasks.len())?)?;
        let text = match task {
            Event::Retry(bytes) => {
                let unique = header_of(&bytes).expect("a request").unique;
                let submitted = Submitted {
                    bytes,
                    ..state.open.remove(&unique).expect("an open request")
                };
                self.kernel
                    .queue
                    .borrow_mut()
                    .push_back(Queued::Request(submitted));
                "retries a request"
            }
            Event::Load(mut load) => {
                let wants_data = load.wants_data();
                for chunk in &mut load.chunks {
                    match state.disk.get(&chunk.hash).cloned() {
                        Some(data) if wants_data => chunk.found = Found::Data(data),
                        Some(_) => chunk.found = Found::Stored,
                        None => {}
                    }
                }
                state.client.handle_loaded(&load);
                "loads chunks"
            }
            Event::Digest(mut digest) => {
                digest.run();
                state.client.handle_digested(digest);
                "hashes chunks"
            }
            other => panic!("{other:?} is no task"),
        };
        state.collect(&self.kernel, 0);
        Some(text.to_owned())
    }

    /// Gives the client an input that needs no other preparation.
    pub fn step(&self, input: impl FnOnce(&mut Client)) {
        let state = &mut *self.state.borrow_mut();
        input(&mut state.client);
        state.collect(&self.kernel, 0);
    }

    /// Tells the client that home is away and the spool has `capacity`, or that home is back.
    pub fn set_spool(&self, room: Option<usize>) {
        let state = &mut *self.state.borrow_mut();
        state.spool = room;
        state.client.set_away(room.is_some());

        let (open, first) = (state.open.clone(), state.upward.len());
        state.client.spool_waiting_writes(|_| reserve(&mut state.spool));
        state.collect(&self.kernel, 0);
        for index in first..state.upward.len() {
            if let Upward::File(marker, _) = &state.upward[index]
                && let Some(unique) = answered_by(marker)
            {
                state.answered.push((unique, state.acknowledged.len()));
                state.acknowledge(
                    &self.kernel,
                    &open[&unique],
                    &error_reply(unique, Errno::SUCCESS),
                    index,
                );
            }
        }
    }

    pub fn disconnect(&self) {
        let mut state = self.state.borrow_mut();
        state.is_connected = false;
        // Home releases the locks, and the guests have no effect any more.
        (0..GUESTS).for_each(|guest| state.end_lock(guest, self.kernel.event.get()));
        drop(state);
        self.step(Client::handle_disconnect);
    }
}

impl State {
    fn end_lock(&mut self, guest: usize, event: usize) {
        let lock = self.guests[guest].lock.take();
        self.locks.extend(lock.map(|(file, since)| (file, since, event)));
    }

    fn deliver(&mut self, kernel: &Kernel, frame: Frame) {
        let sent_at = self.sent_at.remove(&(frame.kind as u8, frame.id)).unwrap_or(0);
        match frame.kind {
            Kind::FileReply => {
                let reply = HomeReply::parse(frame.id & !FILE_ID, frame.payload).expect("a valid reply");
                self.client.handle_reply(reply).expect("a valid reply");
            }
            Kind::Invalidate => self
                .client
                .handle_changes(invalidation::decode(&frame.payload).expect("changes")),
            Kind::Prefetch => {
                self.freshness.prefetched(&frame.payload, sent_at);
                self.client
                    .handle_prefetch(frame.id, &frame.payload)
                    .expect("valid replies");
            }
            _ => {
                let guest = &mut self.guests[frame.id as usize];
                (guest.has_message, guest.learned) = (true, sent_at);
            }
        }
        self.collect(kernel, if frame.kind == Kind::FileReply { sent_at } else { 0 });
    }

    /// Carries out the client's events. The guests that get a reply learn of the time `sent_at`.
    fn collect(&mut self, kernel: &Kernel, sent_at: usize) {
        let events = self.client.poll_events();
        for request in self.client.poll_transmit() {
            // The watcher would get an event when home sets the times.
            if self.is_watched && header_of(&request).is_some_and(|header| header.padding & DATED != 0) {
                kernel
                    .violation
                    .replace(Some("a watcher's change is dated".to_owned()));
            }
            match self.is_connected {
                true => self.upward.push(Upward::File(request, None)),
                false => self
                    .client
                    .handle_unsent(header_of(&request).expect("a request").unique),
            }
        }

        for event in events.into_iter().chain(self.client.poll_events()) {
            match event {
                Event::Reply { bytes, treatment } => {
                    let unique = ReplyHeader::read_from_prefix(&bytes).expect("a reply").0.unique;
                    let request = self.open.remove(&unique).expect("one reply for each request");
                    if let Some(thread) = request.thread {
                        let guest = &mut self.guests[thread.guest];
                        guest.learned = guest.learned.max(sent_at);
                        guest.is_stopped |= match treatment {
                            Treatment::Stop(_) | Treatment::Contested { stops: true, .. } => true,
                            // The tracer stops the thread to correct its result, and resumes none during an invalidation.
                            Treatment::FileSystem { .. } => self.client.is_invalidating(),
                            _ => false,
                        };
                        if let Treatment::Contested { .. } = treatment {
                            thread.has_stale_rename.set(true);
                        }
                        kernel.replies.borrow_mut().insert(unique, bytes);
                    }
                }
                Event::Save(chunks) => self.disk.extend(chunks),
                Event::SaveWritten(chunks) => self.disk.extend(chunks.iter().map(|it| it.to_chunk())),
                Event::FoundForMount(..) => {}
                task => self.tasks.push_back(task),
            }
        }
    }

    /// Records a change that the node has answered at once. Its request must be among those from index `first` on.
    fn acknowledge(&mut self, kernel: &Kernel, submitted: &Submitted, reply: &[u8], first: usize) {
        let (header, body) = ReplyHeader::read_from_prefix(reply).expect("a reply");
        if header.error != 0 {
            return;
        }
        let new = EntryReply::read_from_prefix(body).map_or(0, |(entry, _)| entry.inode);
        let name = |file| if file == NEW_FILE { new } else { file };
        let named = |(file, change): (Number, Change)| match change {
            Change::Entry(entry, child) => (file, Change::Entry(entry, child.map(name))),
            change => (name(file), change),
        };

        let index = self.acknowledged.len();
        let opcode = |request: &[u8]| header_of(request).map(|header| header.opcode);
        let sent = self.upward[first..].iter_mut().find_map(|frame| match frame {
            Upward::File(request, index) if opcode(request) == opcode(&submitted.bytes) => Some(index),
            _ => None,
        });
        match sent {
            Some(sent) => *sent = Some(index),
            // A file that is empty and removed needs no truncation. The guest sees its size.
            None if AttributesReply::read_from_bytes(body)
                .is_ok_and(|it| (it.attributes.size, it.attributes.links) == (0, 0)) =>
            {
                return;
            }
            None => drop(
                kernel
                    .violation
                    .replace(Some("a change is acknowledged and not sent".to_owned())),
            ),
        }

        submitted
            .thread
            .iter()
            .for_each(|thread| self.guests[thread.guest].acknowledged.push(index));
        self.acknowledged.push(Acknowledged {
            changes: submitted.changes.iter().cloned().map(named).collect(),
            known: self.known,
            answered: kernel.event.get(),
            returned: usize::MAX,
            executed: None,
        });
    }
}

fn reserve(spool: &mut Option<usize>) -> bool {
    spool
        .as_mut()
        .filter(|room| **room > 0)
        .map(|room| *room -= 1)
        .is_some()
}

fn describe_frame(frame: &Frame) -> String {
    match frame.kind {
        Kind::Invalidate => {
            let changes = invalidation::decode(&frame.payload).expect("changes").changes;
            format!("changes {changes:x?}")
        }
        kind => format!("{kind:?} {:x}", frame.id & !FILE_ID),
    }
}
