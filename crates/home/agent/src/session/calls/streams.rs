//! Handles the messages from nodes and deputies that control buffered I/O. To save round trips, the agent
//! reads ahead and buffers writes on guests' descriptors ([`afield_streams::table`]).

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use afield_home_sys::stream::ConnectionSnapshot;
use afield_life::home::DEBT_TIME_MAX;
use afield_link::piggyback::{Piggyback, PiggybackFrames};
use afield_link::stream::Writer;
use afield_linux::Pid;
use afield_proto::messages::ToDeputy;
use afield_streams::input;
use afield_streams::readers::{self, OtherReaders};
use afield_streams::table::Streams;
use tracing::{debug, warn};

use crate::process::deputies::DeputyEntry;
use crate::process::facts::Facts;
use crate::session::files::queued_replies::QueuedReplies;
use crate::session::guests::channels::Channels;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::guests::descriptors;
use crate::session::guests::ending::Ending;
use crate::session::guests::pending::PendingRequests;
use crate::session::table::Peers;
use crate::session::{Outstanding, SessionError};

/// The hook that sends pending updates ahead of each frame to a node. Cache invalidations travel this way, as
/// do read-ahead data and state changes for sockets and pipes.
#[derive(Debug)]
pub(crate) struct LinkPiggyback {
    pub replies: Arc<QueuedReplies>,
    pub facts: Arc<Facts>,
    pub files: Option<Arc<dyn Piggyback>>,
    pub streams: Arc<Streams>,
}

impl Piggyback for LinkPiggyback {
    fn piggyback(&self, about: Option<u64>, news: &mut PiggybackFrames) {
        self.streams.piggyback(news, |news| {
            self.replies.piggyback(news, |news, has_replies| {
                self.streams.write_terminals(&mut news.terminals);
                self.facts.piggyback(&mut news.changes);
                if let Some(files) = &self.files {
                    files.piggyback(about.filter(|_| !has_replies), news);
                }
            });
        });
    }
}

/// Starts the streams of one session's guests, and sends their updates to the node.
#[derive(Debug)]
pub(crate) struct Buffering {
    streams: Arc<Streams>,
    writer: Writer,
    channels: Channels,
    pending: Arc<PendingRequests>,
    peers: Peers,
}

impl Buffering {
    pub(crate) fn new(
        streams: &Arc<Streams>,
        writer: &Writer,
        channels: &Channels,
        pending: &Arc<PendingRequests>,
        peers: &Peers,
    ) -> Self {
        Self {
            streams: Arc::clone(streams),
            writer: writer.clone(),
            channels: channels.clone(),
            pending: Arc::clone(pending),
            peers: peers.clone(),
        }
    }

    /// Asks a deputy for a duplicate of its open file `handle`, so that the agent can read ahead and buffer
    /// writes on it for the guest.
    pub(crate) fn want_stream(&self, deputy: &Arc<DeputyEntry>, handle: u64) -> Result<(), SessionError> {
        self.want(deputy, handle, &ToDeputy::ReadAhead { handle })
    }

    /// Like [`want_stream`](Self::want_stream), with the given message.
    pub(crate) fn want(
        &self,
        deputy: &Arc<DeputyEntry>,
        handle: u64,
        message: &ToDeputy,
    ) -> Result<(), SessionError> {
        if descriptors::reclaim(&self.streams, &self.peers) > afield_file_service::files::DescriptorUsage::Low
        {
            return Ok(());
        }

        let id = self
            .pending
            .insert_unnumbered(Outstanding::Stream(Arc::clone(deputy), handle))?;
        self.channels.send_message(deputy, id, message, None)
    }

    /// Starts reading ahead and buffering writes on `file` for a guest. The agent asked the deputy for this
    /// descriptor in request `id`.
    pub(crate) fn begin_stream(
        &self,
        deputy: &Arc<DeputyEntry>,
        id: u64,
        course: ConnectionSnapshot,
        file: Option<OwnedFd>,
    ) -> Result<(), SessionError> {
        let handle = self.pending.with(id, |what| match what {
            Some(Outstanding::Stream(of, handle)) if Arc::ptr_eq(of, deputy) => Some(*handle),
            _ => None,
        });
        let Some(handle) = handle else {
            warn!(
                pid = %deputy.pid,
                id, "a deputy shared an object that was not requested"
            );
            return Ok(());
        };

        self.pending.remove(id);
        let Some(file) = file else {
            return self.channels.tell(deputy, &ToDeputy::CancelReadAhead { handle });
        };

        let pipe = input::is_input(file.as_fd()).then(|| file.try_clone());
        self.streams.begin(handle, file, course);
        let looked = pipe.map(|pipe| self.look_for_readers(handle, pipe?));
        if let Some(Err(error)) = looked {
            debug!(handle, "a pipe is not read ahead: {error}");
        }
        self.send_stream_updates()
    }

    /// Delays writes to `handle` until `deputy` has executed the requests for which its guest did not wait. Returns
    /// true if there are any.
    pub(crate) fn delay_writes(&self, handle: u64, deputy: &Arc<DeputyEntry>) -> Result<bool, SessionError> {
        let order = self
            .streams
            .awaits(handle, deputy.pid, || deputy.last_unconfirmed());
        let asks = order.is_some_and(|order| deputy.request_confirmation(order));
        if asks {
            self.channels
                .send_message(deputy, handle, &ToDeputy::Barrier, None)?;
        }
        Ok(order.is_some())
    }

    /// Waits for the end of such a delay. Returns false if it lasts for [`DEBT_TIME_MAX`].
    pub(crate) fn await_confirmation(&self, ending: &Ending, handle: u64, deputy: &DeputyEntry) -> bool {
        (0..DEBT_TIME_MAX.as_secs()).any(|_| {
            self.streams
                .wait_for_confirmation(handle, deputy.pid, Duration::from_secs(1))
                || ending.is_closed()
                || deputy.is_dead()
        })
    }

    /// Sends pending updates about guests' sockets and pipes to the node. An update carries read-ahead data
    /// or a state change. Home's event loop later sends any updates that cannot be sent now.
    pub(crate) fn send_stream_updates(&self) -> Result<(), SessionError> {
        if self.streams.send_updates(|| self.writer.try_flush_piggyback())? {
            self.streams.wake_event_loop();
        }
        Ok(())
    }

    /// Starts a thread that checks whether home may read ahead on a guest's pipe. Read-ahead would steal data
    /// from other readers, so the thread looks for readers besides this node's guests. It ignores afield's
    /// helper processes, which never read the pipe.
    fn look_for_readers(&self, handle: u64, pipe: OwnedFd) -> std::io::Result<()> {
        // The thread must not hold the pipe, which would then have a reader after the guest's death.
        let Some(pipe) = readers::name_of(pipe.as_fd()) else {
            return Ok(());
        };

        let streams = Arc::clone(&self.streams);
        let peers = self.peers.clone();
        let inspect = move || {
            let guests = streams.guests_of(handle);
            let sessions = peers.all();
            let is_deputy = |pid: Pid| sessions.iter().any(|session| session.deputy(pid).is_some());
            let is_own = |pid: Pid| readers::is_afield(pid) && !is_deputy(pid);
            match OtherReaders::of(pipe, |pid| guests.contains(&pid), is_own) {
                Some(others) => streams.set_other_readers(handle, others),
                None => debug!(handle, "a pipe is not read ahead, since others may read it"),
            }
        };
        let thread = std::thread::Builder::new().name("pipe readers".to_owned());
        thread.spawn(inspect).map(drop)
    }

    /// Starts write-behind on the outputs that guests have not used yet. Call periodically.
    pub(crate) fn prepare_outputs(&self, number: u64, deputies: &DeputyTable) -> Result<(), SessionError> {
        for handle in self.streams.take_unused() {
            let mut holders = self
                .streams
                .guests_of(handle)
                .into_iter()
                .filter_map(|pid| deputies.get(pid));
            // A build step runs again instead.
            let holder = holders.find(|deputy| {
                let is_step = deputy
                    .job_record
                    .recovery
                    .journal()
                    .is_some_and(|it| it.is_build_step());
                let is_moving = deputy.is_paused();
                !is_step && !is_moving && deputy.listener() == number && !deputy.phase().is_ending()
            });
            if let Some(deputy) = holder {
                self.want(&deputy, handle, &ToDeputy::WriteBehind(handle))?;
            }
        }
        Ok(())
    }
}
