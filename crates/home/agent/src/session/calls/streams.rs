//! Handles the messages from nodes and deputies that control buffered I/O. To save round trips, the agent
//! reads ahead and buffers writes on guests' descriptors ([`afield_streams::table`]).

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use afield_home_sys::stream::ConnectionSnapshot;
use afield_life::home::DEBT_TIME_MAX;
use afield_link::stream::Writer;
use afield_proto::messages::ToDeputy;
use afield_streams::{input, readers, searches};
use tracing::{debug, warn};

use crate::process::deputies::DeputyEntry;
use crate::session::error::SessionError;
use crate::session::guests::Guests;
use crate::session::guests::pending::Outstanding;

/// Starts the streams of one session's guests, and sends their updates to the node.
#[derive(Debug)]
pub(crate) struct Buffering {
    writer: Writer,
    guests: Arc<Guests>,
}

impl Buffering {
    pub(crate) fn new(writer: &Writer, guests: &Arc<Guests>) -> Self {
        Self {
            writer: writer.clone(),
            guests: Arc::clone(guests),
        }
    }

    /// Asks a deputy for a duplicate of its open file `handle`, so that the agent can read ahead and buffer
    /// writes on it for the guest.
    pub(super) fn want_stream(&self, deputy: &Arc<DeputyEntry>, handle: u64) -> Result<(), SessionError> {
        self.want(deputy, handle, &ToDeputy::ReadAhead { handle })
    }

    /// Like [`want_stream`](Self::want_stream), with the given message.
    pub(super) fn want(
        &self,
        deputy: &Arc<DeputyEntry>,
        handle: u64,
        message: &ToDeputy,
    ) -> Result<(), SessionError> {
        if self.guests.reclaim_descriptors() > afield_file_service::files::DescriptorUsage::Low {
            return Ok(());
        }

        let id = self
            .guests
            .pending()
            .insert_unnumbered(Outstanding::Stream(Arc::clone(deputy), handle))?;
        self.guests.channels().send_message(deputy, id, message, None)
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
        let handle = self.guests.pending().with(id, |what| match what {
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

        self.guests.pending().remove(id);
        let Some(file) = file else {
            return self
                .guests
                .channels()
                .tell(deputy, &ToDeputy::CancelReadAhead { handle });
        };

        let pipe = readers::name_of(file.as_fd()).filter(|_| input::is_input(file.as_fd()));
        self.guests.streams().begin(handle, file, course);
        if let Some(pipe) = pipe {
            let peers = self.guests.peers().clone();
            let is_deputy = move |pid| peers.find_guest(pid).is_some();
            if let Err(error) = searches::request(self.guests.streams(), handle, pipe, is_deputy) {
                debug!(handle, "a pipe is not read ahead: {error}");
            }
        }
        self.send_stream_updates()
    }

    /// Delays writes to `handle` until `deputy` has executed the requests for which its guest did not wait. Returns
    /// true if there are any.
    pub(super) fn delay_writes(&self, handle: u64, deputy: &Arc<DeputyEntry>) -> Result<bool, SessionError> {
        let order = self
            .guests
            .streams()
            .awaits(handle, deputy.pid, || deputy.last_unconfirmed());
        let asks = order.is_some_and(|order| deputy.request_confirmation(order));
        if asks {
            self.guests
                .channels()
                .send_message(deputy, handle, &ToDeputy::Barrier, None)?;
        }
        Ok(order.is_some())
    }

    /// Waits for the end of such a delay. Returns false if it lasts for [`DEBT_TIME_MAX`].
    pub(super) fn await_confirmation(&self, handle: u64, deputy: &DeputyEntry) -> bool {
        (0..DEBT_TIME_MAX.as_secs()).any(|_| {
            self.guests
                .streams()
                .wait_for_confirmation(handle, deputy.pid, Duration::from_secs(1))
                || self.guests.ending().is_closed()
                || deputy.is_dead()
        })
    }

    /// Sends pending updates about guests' sockets and pipes to the node. An update carries read-ahead data
    /// or a state change. Home's event loop later sends any updates that cannot be sent now.
    pub(crate) fn send_stream_updates(&self) -> Result<(), SessionError> {
        if self
            .guests
            .streams()
            .send_updates(|| self.writer.try_flush_piggyback())?
        {
            self.guests.streams().wake_event_loop();
        }
        Ok(())
    }

    /// Starts write-behind on the outputs that guests have not used yet. Call periodically.
    pub(crate) fn prepare_outputs(&self, number: u64) -> Result<(), SessionError> {
        for handle in self.guests.streams().take_unused() {
            let mut holders = self
                .guests
                .streams()
                .guests_of(handle)
                .into_iter()
                .filter_map(|pid| self.guests.deputy(pid));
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
