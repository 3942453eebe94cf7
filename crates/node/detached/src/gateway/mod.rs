//! Answers home's [requests](afield_snapshot::calls) on standard input and output, each on its own thread.

mod submit;
mod supply;
mod tidy;

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_daemon::login_scope;
use afield_link::wall_clock::now_ms;
use afield_linux::machine::Cpus;
use afield_snapshot::calls::{Call, Fetch, Follow, Output, Packed, Request, Tell};
use afield_snapshot::jobs::{SnapshotState, Status, Wait};
use afield_snapshot::{Entry, Hash, Miss, frames};
use afield_sync::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::bell::Bell;
use crate::keeper::waits::Waits;
use crate::layer::Layer;
use crate::store::{Event, Snapshot, Store, create_directory};
use crate::{About, Error, Result, log, output, spawn};

/// Maximum number of requests that are served at once.
const REQUESTS_MAX: usize = 512;

/// How long a request waits for news. A restart of the node or a killed keeper rings no bell.
const WAIT_TIME: Duration = Duration::from_secs(2);
const WATCH_TIME_MAX: Duration = Duration::from_secs(20);

/// How often a followed job's output is looked at.
const OUTPUT_INTERVAL: Duration = Duration::from_millis(100);

/// Home always watches, so after this silence it is asleep or gone.
const SILENCE_MAX: Duration = Duration::from_mins(2);

/// Maximum size of the data in one reply.
const FETCH_BYTES_MAX: u64 = 64 << 20;

struct Gateway {
    store: Store,
    cache: Option<afield_content_cache::Store>,
    /// The listings and files of which the pool is known to have every blob.
    whole: Mutex<HashSet<Hash>>,
    /// How often the store's bell has rung.
    rings: Mutex<u64>,
    rung: Condvar,
    /// Why the jobs would not survive the end of this login.
    logout: Option<String>,
}

/// Serves one login of a home, whose part of the content `cache` may spare it uploads.
pub fn serve(store: Store, cache: Option<afield_content_cache::Store>) -> Result<()> {
    create_directory(store.directory())?;
    let bell = Bell::of(store.directory());
    let gateway = Arc::new(Gateway {
        store,
        cache,
        whole: Mutex::default(),
        rings: Mutex::default(),
        rung: Condvar::new(),
        logout: outlive_login().err(),
    });

    let stream = |file: &dyn AsFd| {
        file.as_fd()
            .try_clone_to_owned()
            .map(File::from)
            .about("the login")
    };
    let mut input = BufReader::new(stream(&io::stdin())?);
    let replies = Arc::new(<Mutex<_>>::new(stream(&io::stdout())?));
    let send = move |number, message: &[u8]| frames::write(&*replies.lock(), number, message);

    let (listener, beat) = (Arc::clone(&gateway), send.clone());
    spawn("bell", move || listener.listen(&bell))?;
    spawn("heartbeat", move || {
        while beat(frames::HEARTBEAT, &[]).is_ok() {
            std::thread::sleep(frames::HEARTBEAT_INTERVAL);
        }
    })?;

    let busy = Arc::new(AtomicUsize::new(0));
    while !input.buffer().is_empty() || is_readable(input.get_ref())? {
        let (number, request) = match frames::read(&mut input) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
            frame => frame.about("the login")?,
        };
        if busy.fetch_add(1, Ordering::AcqRel) >= REQUESTS_MAX {
            return Err(Error::Refused("home has too many requests outstanding".into()));
        }

        let (gateway, send, busy) = (Arc::clone(&gateway), send.clone(), Arc::clone(&busy));
        spawn("request", move || {
            let reply = frames::decode(&request).and_then(|request| gateway.answer(request));
            if let Err(error) = reply.and_then(|reply| send(number, &reply)) {
                // Home would wait for ever.
                tracing::warn!("cannot answer home: {error}");
                afield_linux::process::exit(1);
            }
            busy.fetch_sub(1, Ordering::AcqRel);
        })?;
    }
    Ok(())
}

fn is_readable(input: &File) -> Result<bool> {
    let limit = Timespec::try_from(SILENCE_MAX).ok();
    let ready = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(input, PollFlags::IN)], limit.as_ref()));
    Ok(ready.about("poll")? > 0)
}

/// Moves the gateway, and so its keepers, out of the login's scope if they last longer that way.
fn outlive_login() -> Result<(), String> {
    // Without an answer from logind, nothing shows that it would end them.
    if login_scope::is_ended_at_logout().unwrap_or(false) {
        return Err("systemd there ends all your processes when you log out: run `loginctl enable-linger` there, and then \
                    `afield agent stop` here"
            .into());
    }
    login_scope::leave().unwrap_or_else(|error| tracing::warn!("jobs may end with this login: {error}"));
    Ok(())
}

fn reply<C: Call>(call: C, serve: impl FnOnce(C) -> Result<C::Reply>) -> io::Result<Vec<u8>> {
    frames::encode(&serve(call).map_err(|error| error.to_string()))
}

impl Gateway {
    fn answer(self: &Arc<Self>, request: Request) -> io::Result<Vec<u8>> {
        let find = |id| self.store.snapshot(id);
        match request {
            Request::Watch(call) => reply(*call, |call| self.watch(call.seen)),
            Request::Lacking(call) => reply(*call, |call| Ok(self.lacking(call.blobs))),
            Request::Put(call) => reply(*call, |call| self.put(&call)),
            Request::Submit(call) => reply(*call, |call| self.submit(&call)),
            Request::Extend(call) => reply(*call, |call| self.extend(&call)),
            Request::Missing(call) => reply(*call, |call| self.missing(&find(call.snapshot)?)),
            Request::Download(call) => reply(*call, |call| self.download(call)),
            Request::Tell(call) => reply(*call, |call| self.tell(&call)),
            Request::Follow(call) => reply(*call, |call| self.follow(&call)),
            Request::Close(call) => reply(*call, |call| tidy::close(&find(call.snapshot)?)),
            Request::Changes(call) => reply(*call, |call| {
                let snapshot = find(call.snapshot)?;
                Layer::of(&snapshot)?.changes(&snapshot.checked_journal()?.history)
            }),
            Request::Fetch(call) => reply(*call, |call| fetch(&find(call.snapshot)?, &call)),
            Request::Settle(call) => reply(*call, |call| self.settle(&find(call.snapshot)?, call)),
            Request::Measure(call) => reply(*call, |call| self.measure(call.clears)),
        }
    }

    fn listen(&self, bell: &Bell) {
        loop {
            bell.wait(WAIT_TIME, None);
            *self.rings.lock() += 1;
            self.rung.notify_all();
        }
    }

    /// Repeats `look` after each ring and each `interval`, until it says that its result is news, or it is time to answer anyway.
    fn await_news<T>(&self, interval: Duration, mut look: impl FnMut() -> Result<(T, bool)>) -> Result<T> {
        let began = Instant::now();
        loop {
            let seen = *self.rings.lock();
            let (result, is_news) = look()?;
            if is_news || began.elapsed() >= WATCH_TIME_MAX {
                return Ok(result);
            }
            drop(
                self.rung
                    .wait_timeout_while(self.rings.lock(), interval, |rings| *rings == seen),
            );
        }
    }

    fn watch(&self, seen: Option<Hash>) -> Result<Status> {
        self.await_news(WAIT_TIME, || {
            let status = self.status()?;
            let is_news = seen != Some(status.digest());
            Ok((status, is_news))
        })
    }

    fn status(&self) -> Result<Status> {
        let (now_ms, mut snapshots) = (now_ms(), Vec::new());
        for snapshot in self.store.snapshots()? {
            match self.state(&snapshot) {
                // Another request has just removed it.
                Err(_) if !snapshot.is_made() => {}
                state => snapshots.push(state?),
            }
        }
        snapshots.retain(|it| !it.jobs.is_empty());
        Ok(Status {
            machine: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            cpus: Cpus::now().whole(),
            now_ms,
            snapshots,
        })
    }

    fn state(&self, snapshot: &Snapshot) -> Result<SnapshotState> {
        let history = snapshot.checked_journal()?.history;
        let is_running = history.unfinished().next().is_some();
        let waits = is_running.then(|| log::read_only_record::<Waits>(&snapshot.path("waits")));
        let Waits { mut waits, misses } = waits.flatten().unwrap_or_default();

        // Home need not send what the node has elsewhere.
        let count = waits.len();
        waits.retain_mut(|Wait { miss, .. }| match miss {
            Miss::Chunks(wanted) => !self.supply(wanted),
            _ => true,
        });
        if waits.len() < count {
            crate::bell::ring(snapshot.directory());
        }

        Ok(SnapshotState {
            id: snapshot.id,
            revision: snapshot.path("answers").metadata().map_or(0, |file| file.len()),
            jobs: history.jobs,
            waits,
            misses,
            newer: history.newer,
            has_crashed: history.has_crashed,
            conflicts: history.is_fetched.then_some(history.conflicts),
            has_layer: snapshot.has_layer(),
        })
    }

    fn tell(&self, call: &Tell) -> Result<()> {
        for jobs in call.jobs.chunk_by(|one, other| one.0 == other.0) {
            let snapshot = self.store.snapshot(jobs[0].0)?;
            let events = Vec::from_iter(jobs.iter().map(|(_, job)| Event::Told(*job, call.order)));
            snapshot.events()?.append(&events)?;
            snapshot.ring();
        }
        Ok(())
    }

    fn follow(&self, call: &Follow) -> Result<Output> {
        let snapshot = self.store.snapshot(call.snapshot)?;
        let path = snapshot.output_path(call.job);
        self.await_news(OUTPUT_INTERVAL, || {
            // All output precedes the end.
            let history = snapshot.checked_journal()?.history;
            let has_ended = history.job(call.job).ok_or(Error::Unknown)?.end.is_some();
            let mut output = output::read(&path, call.offset).at(&path)?;

            output.is_last = has_ended && output.writes.is_empty();
            let is_news = has_ended || !output.writes.is_empty();
            Ok((output, is_news))
        })
    }
}

fn fetch(snapshot: &Snapshot, call: &Fetch) -> Result<(Vec<Option<Entry>>, Packed)> {
    let lengths = call.pieces.iter().map(|piece| piece.length_max);
    if lengths.fold(0, u64::saturating_add) > FETCH_BYTES_MAX {
        return Err(Error::Refused("home has asked for too much data at once".into()));
    }

    let layer = Layer::of(snapshot)?;
    let read: Vec<_> = call
        .pieces
        .iter()
        .map(|piece| layer.read(piece))
        .collect::<Result<_>>()?;
    let data = Packed::of(
        read.iter()
            .map(|it| it.as_ref().map_or(&[][..], |(_, data)| data)),
    );
    let data = data.about("compressing")?;
    Ok((
        read.into_iter().map(|it| it.map(|(entry, _)| entry)).collect(),
        data,
    ))
}
