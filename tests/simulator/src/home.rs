//! Home's end of a session, and the process at home.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{
    EntryReply, Opcode, ReleaseRequest, ReplyHeader, RequestHeader, WriteRequest, release_flag, write_flag,
};
use afield_file_client::request::{error_reply, header_of};
use afield_file_service::coherence::{Coherence, DelegationGrant};
use afield_file_service::files::prefetch::{PrefetchBatch, PrefetchBudget, Prefetcher, Program};
use afield_file_service::files::{FileService, Occupancy, Options, Outcome, Validity};
use afield_link::deferred::{ASSIGNED, DATED};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::piggyback::PiggybackFrames;
use afield_link::shortcuts::Shortcuts;
use afield_linux::{Errno, Pid};
use zerocopy::FromBytes;

use crate::columns::Store;
use crate::oracle::{History, Number};
use crate::protocols::counted;
use crate::saves::Lateness;
use crate::script::Call;
use crate::workdays::Job;

/// The size above which the link lets later frames overtake a reply, except for invalidations.
const BULK_BYTES: usize = 16 << 10;

/// A frame from a node.
#[derive(Debug)]
pub enum Upward {
    /// A file request, and its index among the acknowledged ones.
    File(Vec<u8>, Option<usize>),
    /// A forwarded call of the guest with this index.
    Message(u64, Option<Notice>),
}

/// The effect of a message on the agent.
#[derive(Debug, Clone, Copy)]
pub enum Notice {
    Watch(u32),
    Start(Job),
}

/// A node whose job may hold the directories at and below this path.
#[derive(Default)]
struct Owner(PathBuf);

impl Occupancy for Owner {
    fn has_guests(&self) -> bool {
        true
    }

    fn owns(&self, _: Pid, directory: &dyn Fn() -> Option<PathBuf>) -> bool {
        directory().is_some_and(|path| path.starts_with(&self.0))
    }

    fn names_file(&self, _: Pid, file: &dyn Fn() -> Option<PathBuf>) -> bool {
        file().is_some_and(|path| path == self.0)
    }

    fn is_tracked(&self, _: &std::path::Path) -> bool {
        false
    }
}

/// A request that has been executed, and whose reply has not been sent.
struct Executed {
    request: Vec<u8>,
    reply: Option<Vec<u8>>,
    validity: Option<Validity>,
    time: usize,
}

/// Serves one node as the agent does. Requests that need no order wait for a thread, and again for the link.
pub struct SimulatedAgent {
    pub files: Arc<FileService>,
    node: usize,
    root: PathBuf,
    prefetcher: Prefetcher,
    /// The program of the present job, if home records its requests.
    program: Option<Program>,
    /// Whether home keeps no descriptor of an idle file, as on a mount that the user may remove.
    pub is_removable: bool,
    /// Set if simulated time makes requests late.
    pub lateness: Option<Lateness>,
    pub upward: VecDeque<Upward>,
    unstarted: Vec<Vec<u8>>,
    executed: Vec<Executed>,
    /// The requests that were executed in order. Their replies precede the next frame.
    queued: Vec<Executed>,
    /// The frames for the node, each with the latest time that it can tell of.
    downward: VecDeque<(Frame, usize)>,
    /// The inode numbers of the files whose creation was deferred.
    pub numbers: HashMap<Number, Number>,
    /// The acknowledged requests that have succeeded, with the resulting times.
    pub confirmed: Vec<(usize, usize)>,
    /// The time at which each synchronous write was executed, by request ID.
    pub written: HashMap<u64, usize>,
    /// The failure that has ended the job.
    pub failure: Option<String>,
    /// Set when there are invalidations or recalls that must not wait for the next frame.
    is_notified: Arc<AtomicBool>,
    owner: Arc<Owner>,
}

pub fn describe(request: &[u8]) -> String {
    let header = header_of(request).expect("a request");
    let opcode = Opcode::from_wire(header.opcode).expect("an opcode");
    format!("{opcode:?} {:x} on {:x}", header.unique, header.inode)
}

/// Returns the ID of the write that `request` declares as answered by the node.
pub fn answered_by(request: &[u8]) -> Option<u64> {
    let (header, body) = RequestHeader::read_from_prefix(request).ok()?;
    let (write, _) = WriteRequest::read_from_prefix(body).ok()?;
    (header.opcode == Opcode::Write as u32 && write.write_flags & write_flag::ANSWERED != 0)
        .then_some(write.lock_owner)
}

impl SimulatedAgent {
    pub fn new(
        (node, root): (usize, &Path),
        coherence: &Arc<Coherence>,
        content_cache: bool,
        disabled: Shortcuts,
    ) -> Self {
        let options = Options {
            content_cache,
            speculates: true,
            has_no_secrets: true,
            ..Options::default()
        };
        let files = FileService::new(root, Some(coherence), Default::default(), options);
        let files = Arc::new(files.expect("a file service"));
        files.open_files.lock_leases.assume_checked();
        files.names.spares.make_in(std::env::temp_dir());
        let budget = PrefetchBudget {
            answers_max: 1024,
            bytes_max: 1 << 20,
            disabled,
        };
        let is_notified = Arc::<AtomicBool>::default();
        let flag = Arc::clone(&is_notified);
        files
            .cache
            .coherence()
            .expect("caching")
            .set_notifier(move || flag.store(true, Ordering::Relaxed));
        Self {
            node,
            root: root.canonicalize().expect("the tree"),
            program: None,
            is_removable: false,
            lateness: None,
            is_notified,
            owner: Arc::default(),
            prefetcher: Prefetcher::new(&files, budget),
            files,
            upward: VecDeque::new(),
            unstarted: Vec::new(),
            executed: Vec::new(),
            queued: Vec::new(),
            downward: VecDeque::new(),
            numbers: HashMap::new(),
            confirmed: Vec::new(),
            written: HashMap::new(),
            failure: None,
        }
    }

    /// Lets the node's job hold the part of the tree at `path`.
    pub fn own_tree(&mut self, path: &str) {
        self.owner = Arc::new(Owner(self.root.join(path)));
        self.files.tree.set_owner(Arc::downgrade(&self.owner) as _);
    }

    /// Takes the next frame from the node.
    /// `is_leased` tells whether an open has to wait for another node's lease.
    pub fn receive(&mut self, history: &mut History, is_leased: impl Fn() -> bool) -> Option<String> {
        let has_no_lease = self.files.open_files.lock_leases.count() == 0;
        if let Some(Upward::File(request, _)) = self.upward.front()
            && is_open(request)
            && self.files.is_in_order(request)
            && has_no_lease
            && is_leased()
        {
            return None;
        }
        if let Some(Upward::File(request, _)) = self.upward.front()
            && answered_by(request).is_some_and(|unique| !self.written.contains_key(&unique))
        {
            return None;
        }

        let (mut request, index) = match self.upward.pop_front()? {
            Upward::Message(guest, notice) => {
                notice.inspect(|notice| self.take_notice(*notice, history.now));
                self.send((Kind::CallReply, guest, Vec::new()), None, |_| {}, history.now);
                return Some(format!("answers guest {guest}"));
            }
            Upward::File(request, index) => (request, index),
        };
        let mut text = describe(&request);
        // The node may take the user for another, so that no file seems its own.
        let (header, _) = RequestHeader::mut_from_prefix(&mut request).expect("a request");
        header.uid = rustix::process::geteuid().as_raw();
        if let Some(lateness) = &mut self.lateness {
            lateness.arrive(&request, history.now, &self.files);
        }
        if !self.files.is_in_order(&request) && !self.files.collides(&request) {
            self.unstarted.push(request);
            return Some(format!("receives {text}"));
        }

        let executed = self.execute(request, history);
        let reply = executed.reply.as_deref().unwrap_or_default();
        let has_failed = ReplyHeader::read_from_prefix(reply).is_ok_and(|(reply, _)| reply.error != 0);
        self.failure = self.files.deferral.failure(&executed.request, reply);
        match index {
            Some(_) if has_failed => drop(
                self.failure
                    .get_or_insert_with(|| "a write has failed".to_owned()),
            ),
            Some(index) if self.failure.is_none() => self.confirmed.push((index, history.now)),
            _ => {}
        }
        text += &self
            .failure
            .as_ref()
            .map_or(String::new(), |failure| format!(": {failure}"));

        self.queued.extend(executed.reply.is_some().then_some(executed));
        Some(format!("executes {text} in order"))
    }

    fn take_notice(&mut self, notice: Notice, now: usize) {
        match notice {
            Notice::Watch(events) => self.files.cache.guest_watches.add(1, events),
            Notice::Start(job) => {
                self.files.cache.guest_watches.forget();
                self.program = Some(job.program());
                self.send_batches(job.prefetch(&self.prefetcher, &self.root), now);
            }
        }
    }

    /// Executes one of the requests that need no order.
    /// `is_leased` tells whether an open has to wait for the named file.
    pub fn start(
        &mut self,
        choice: usize,
        history: &mut History,
        is_leased: impl Fn() -> bool,
    ) -> Option<String> {
        let count = self.unstarted.len();
        let mut indices = (0..count).map(|step| (choice % count + step) % count);
        let must_wait =
            |request: &[u8]| must_wait(&self.files.conflicts(request)) || is_open(request) && is_leased();
        let index = indices.find(|index| !must_wait(&self.unstarted[*index]))?;
        let request = self.unstarted.remove(index);
        let mut executed = self.execute(request, history);
        executed.validity = self
            .files
            .open_files
            .update_validity(&executed.request, executed.validity);
        let text = format!("executes {}", describe(&executed.request));
        let write = header_of(&executed.request).filter(|header| header.opcode == Opcode::Write as u32);
        self.written
            .extend(write.map(|header| (header.unique, history.now)));
        self.executed.push(executed);
        Some(text)
    }

    /// Sends the queued replies, or else the reply to one of those requests.
    pub fn finish(&mut self, choice: usize, now: usize) -> Option<String> {
        if !self.queued.is_empty() {
            self.flush(None, now);
            return Some("sends the queued replies".to_owned());
        }

        let executed = self.executed.remove(choice.checked_rem(self.executed.len())?);
        let (request, reply) = (&executed.request, executed.reply.as_deref().unwrap_or_default());
        let mut batches = Vec::new();
        let Ok(()) = self.prefetcher.before_reply(
            (self.program.as_ref(), None),
            request,
            reply,
            collect(&mut batches),
        );

        self.send_batches(batches, now);
        self.reply(&executed);
        Some(format!("replies to {}", describe(request)))
    }

    fn execute(&mut self, request: Vec<u8>, history: &mut History) -> Executed {
        let (validity, mut reply) = (self.files.cache.begin(), Vec::new());
        let outcome = match self.is_removable && is_suspension(&request) {
            true => {
                reply = error_reply(header_of(&request).expect("a request").unique, Errno::EAGAIN);
                Outcome::Reply
            }
            false => self.files.handle(&request, &mut reply),
        };
        let has_reply = match outcome {
            Outcome::Reply | Outcome::Flush { .. } => true,
            Outcome::NoReply => false,
            // No script waits for a lock, and the schedule already delays requests.
            Outcome::Wait(wait) => {
                wait.run(&mut reply);
                true
            }
            other => panic!("no script leads to {other:?}"),
        };

        let header = header_of(&request).expect("a request");
        let (opcode, is_dated) = (
            Opcode::from_wire(header.opcode).expect("an opcode"),
            header.padding & DATED != 0,
        );
        if opcode.changes_names()
            || matches!(
                opcode,
                Opcode::Write | Opcode::SetAttributes | Opcode::Open | Opcode::CopyRange
            )
        {
            // A link shows an older file, even if home has had to copy that. A date is up to a round trip old, as documented.
            let missed = history.missed;
            history.record(matches!(opcode, Opcode::Write | Opcode::CopyRange));
            let unknown = self.lateness.as_mut().and_then(|it| it.unknown_to(header.unique));
            history.note_author(self.node, unknown);
            if is_dated {
                history.note_dated(opcode == Opcode::SetAttributes);
            }
            history.missed = if opcode == Opcode::Link || is_dated {
                missed
            } else {
                history.missed
            };
        }
        crate::lockers::stamp(opcode, &mut reply, history.now);
        let body = reply.get(size_of::<ReplyHeader>()..).unwrap_or_default();
        if let (Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink, Ok((entry, _))) =
            (opcode, EntryReply::read_from_prefix(body))
            && entry.inode & ASSIGNED != 0
        {
            self.numbers.insert(entry.inode, entry.attributes.inode);
        }
        Executed {
            request,
            reply: has_reply.then_some(reply),
            validity,
            time: history.now,
        }
    }

    fn reply(&mut self, executed: &Executed) {
        let Some(reply) = executed.reply.clone() else {
            return;
        };
        let id = header_of(&executed.request).expect("a request").unique | FILE_ID;
        let (files, validity) = (Arc::clone(&self.files), executed.validity);
        let hot = validity.and_then(|validity| validity.hot_inode());
        self.send(
            (Kind::FileReply, id, reply),
            hot,
            |payload| files.cache.trailer(validity, payload),
            executed.time,
        );
    }

    fn send_batches(&mut self, batches: Vec<PrefetchBatch>, now: usize) {
        for batch in batches {
            self.flush(None, now);
            let mut trailer = Vec::new();
            self.prefetcher.prefetch_trailer(&batch, &mut trailer);
            self.push((Kind::Prefetch, batch.source as u64, batch.payload), now);
            self.push_changes(trailer, now);
        }
    }

    fn send(
        &mut self,
        frame: (Kind, u64, Vec<u8>),
        hot: Option<u64>,
        trailer: impl FnOnce(&mut Vec<u8>),
        now: usize,
    ) {
        self.flush(hot, now);
        self.push(frame, now);
        let mut payload = Vec::new();
        trailer(&mut payload);
        self.push_changes(payload, now);
    }

    /// Sends the pending invalidations and the queued replies. Returns whether there were any.
    pub fn flush(&mut self, hot: Option<u64>, now: usize) -> bool {
        let mut news = PiggybackFrames::default();
        let session = self.files.cache.coherence().expect("caching");
        let queued = std::mem::take(&mut self.queued);
        session
            .piggyback()
            .piggyback(hot.filter(|_| queued.is_empty()), &mut news);
        if let Some(lateness) = &mut self.lateness {
            lateness.append_reading(&mut news.changes);
        }
        let has_any = self.push_changes(news.changes, now) || !queued.is_empty();

        for Executed {
            request,
            reply,
            validity,
            time,
        } in queued
        {
            let (id, mut trailer) = (
                header_of(&request).expect("a request").unique | FILE_ID,
                Vec::new(),
            );
            self.push((Kind::FileReply, id, reply.unwrap_or_default()), time);
            self.files.cache.trailer(validity, &mut trailer);
            self.push_changes(trailer, time);
        }
        has_any
    }

    fn push_changes(&mut self, payload: Vec<u8>, now: usize) -> bool {
        let has_any = !payload.is_empty();
        if has_any {
            self.push((Kind::Invalidate, 0, payload), now);
        }
        has_any
    }

    fn push(&mut self, (kind, id, payload): (Kind, u64, Vec<u8>), now: usize) {
        self.downward.push_back((Frame { kind, id, payload }, now));
    }

    /// Takes the next frame for the node, or with `overtakes` the first one behind bulk data.
    pub fn transmit(&mut self, overtakes: bool, now: usize) -> Option<(Frame, usize)> {
        if self.downward.is_empty() && self.is_notified.swap(false, Ordering::Relaxed) {
            self.flush(None, now);
        }

        let is_bulk = |frame: &Frame| frame.kind == Kind::FileReply && frame.payload.len() > BULK_BYTES;
        let first = self.downward.iter().position(|(frame, _)| !is_bulk(frame));
        let first = first.filter(|first| overtakes && self.downward[*first].0.kind != Kind::Invalidate);
        self.downward.remove(first.unwrap_or(0))
    }
}

fn is_open(request: &[u8]) -> bool {
    header_of(request).is_some_and(|header| header.opcode == Opcode::Open as u32)
}

fn is_suspension(request: &[u8]) -> bool {
    let (header, body) = RequestHeader::read_from_prefix(request).expect("a request");
    header.opcode == Opcode::Release as u32
        && ReleaseRequest::read_from_prefix(body)
            .is_ok_and(|(it, _)| it.release_flags & release_flag::SUSPEND != 0)
}

/// Recalls delegations, and returns whether any has yet to be returned.
fn must_wait(grants: &[DelegationGrant]) -> bool {
    grants.iter().filter_map(DelegationGrant::recall).count() > 0
}

pub fn collect(batches: &mut Vec<PrefetchBatch>) -> impl FnMut(PrefetchBatch) -> Result<(), Infallible> {
    |batch| {
        batches.push(batch);
        Ok(())
    }
}

/// The process at home.
pub struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
    pub tokens: Vec<String>,
    pub stores: Vec<Store>,
    /// Whether it takes record locks instead of `flock`.
    pub has_record_locks: bool,
}

impl Process {
    pub fn start(program: &Path) -> Self {
        let child = Command::new(program)
            .arg(crate::page_bytes().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = child.expect("the process at home");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Self {
            child,
            output,
            tokens: Vec::new(),
            stores: Vec::new(),
            has_record_locks: false,
        }
    }

    pub fn enter(&mut self, tree: &Path) {
        self.execute(&Call::Close);
        assert!(self.ask(&format!("cd\t{}", tree.display())).is_some());
        self.tokens.clear();
        self.stores.clear();
    }

    /// Makes the last call of `script`, or the first of its last section. Returns the call if it has succeeded.
    pub fn step(&mut self, script: &mut Vec<Call>) -> Option<Call> {
        let (call, rest) = match script.pop()? {
            Call::Section(mut calls) => (calls.remove(0), calls),
            call => (call, Vec::new()),
        };
        self.execute(&call).then(|| {
            script.extend((!rest.is_empty()).then_some(Call::Section(rest)));
            call
        })
    }

    /// Returns whether the call has succeeded, and may have changed something.
    pub fn execute(&mut self, call: &Call) -> bool {
        let or_open = |path: &Option<String>| path.clone().unwrap_or_else(|| "-".to_owned());
        let line = match call {
            Call::Open(path, flags) => format!("open\t{path}\t{flags}"),
            Call::Close => "close".to_owned(),
            Call::Write(start, count, tag) => format!("write\t{start}\t{count}\t{tag}"),
            Call::Store(store) => {
                let offsets = Vec::from_iter(store.offsets().map(|offset| offset.to_string()));
                let done = self.ask(&format!("store\t{}\t{}", store.value, offsets.join("\t")));
                return done.map(|_| self.stores.push(*store)).is_some();
            }
            Call::Truncate(size) => format!("truncate\t{size}"),
            Call::Chmod(path, mode) => format!("chmod\t{}\t{mode}", or_open(path)),
            Call::SetTime(path, seconds) => format!("time\t{}\t{seconds}", or_open(path)),
            Call::Mkdir(path) => format!("mkdir\t{path}"),
            Call::Rmdir(path) => format!("rmdir\t{path}"),
            Call::Unlink(path) => format!("unlink\t{path}"),
            Call::Rename(from, to) => format!("rename\t{from}\t{to}"),
            Call::Link(from, to) => format!("link\t{from}\t{to}"),
            Call::Symlink(path, target) => format!("symlink\t{path}\t{target}"),
            Call::Lock if self.has_record_locks => "lock-records".to_owned(),
            Call::Unlock if self.has_record_locks => "unlock-records".to_owned(),
            Call::Lock => "lock".to_owned(),
            Call::Unlock => "unlock".to_owned(),
            Call::Increment => "increment".to_owned(),
            Call::Token(token) => {
                self.tokens.push(token.clone());
                return true;
            }
            _ => return false,
        };
        let value = self.ask(&line);
        self.tokens
            .extend(value.filter(|_| *call == Call::Increment).map(counted));
        value.is_some()
    }

    fn ask(&mut self, line: &str) -> Option<u32> {
        let input = self.child.stdin.as_mut().expect("a pipe");
        input
            .write_all(format!("{line}\n").as_bytes())
            .expect("the process at home");
        let mut answer = String::new();
        self.output.read_line(&mut answer).expect("the process at home");
        (answer.trim() != "failed").then(|| answer.trim().parse().expect("a number"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This closes its input first.
        self.child.wait().expect("the process at home");
    }
}
