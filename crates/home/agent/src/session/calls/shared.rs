//! Descriptors held at home that guests pass to each other.
//!
//! Guests can pass a descriptor over a node-local socket that home cannot see. Before the message is sent,
//! the sender's deputy gives the agent a duplicate. The agent then passes a duplicate to each deputy whose
//! guest uses the descriptor.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_linux::Errno;
use afield_proto::messages::ToDeputy;
use afield_streams::table::{Holder, Streams};
use afield_sync::Mutex;
use afield_sync::mpsc::{Sender, channel};

use crate::process::deputies::DeputyEntry;
use crate::session::error::SessionError;
use crate::session::guests::channels::Channels;
use crate::session::guests::handles::new_handles;
use crate::session::guests::notices::Notices;
use crate::session::guests::pending::{Outstanding, PendingRequests};
use crate::session::guests::replies::Replies;

/// Maximum number of passed descriptors that the agent holds per session. The agent keeps a duplicate when
/// one guest passes a descriptor to another.
const OBJECTS_MAX: usize = 16384;

/// Tag bits for the request ids of [`SharedObjects::fetch`]. They prevent collisions with the ids of other
/// requests to a deputy.
const FETCH_ID: u64 = 3 << 61;

/// Maximum time to wait for a deputy to send a descriptor.
const FETCH_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval at which a thread that waits for a descriptor checks that the deputy is still alive.
const LIFE_CHECK_PERIOD: Duration = Duration::from_millis(50);

/// Duplicates of the descriptors that guests pass to each other. The agent holds them for the receivers'
/// deputies, keyed by the id that the node uses.
#[derive(Debug)]
pub(crate) struct SharedObjects {
    objects: Mutex<HashMap<u64, OwnedFd>>,
    /// The pending requests in which the agent asks a deputy for a duplicate descriptor. Maps each request id
    /// to a channel to the waiting thread.
    fetches: Mutex<HashMap<u64, Sender<Option<OwnedFd>>>>,
    channels: Channels,
    pending: Arc<PendingRequests>,
    replies: Replies,
    streams: Arc<Streams>,
    notices: Arc<Notices>,
}

impl SharedObjects {
    pub(crate) fn new(
        channels: &Channels,
        pending: &Arc<PendingRequests>,
        replies: &Replies,
        streams: &Arc<Streams>,
        notices: &Arc<Notices>,
    ) -> Self {
        Self {
            objects: Mutex::default(),
            fetches: Mutex::default(),
            channels: channels.clone(),
            pending: Arc::clone(pending),
            replies: replies.clone(),
            streams: Arc::clone(streams),
            notices: Arc::clone(notices),
        }
    }

    /// Returns whether the agent holds no descriptors that guests have passed to each other, which is the
    /// common case.
    pub fn is_empty(&self) -> bool {
        self.objects.lock().is_empty()
    }

    /// Closes the descriptor that the agent holds for a file passed between guests. Call this once no guest
    /// has the file open.
    pub fn remove(&self, handle: u64) {
        self.objects.lock().remove(&handle);
    }

    /// Asks a deputy for a duplicate of its descriptor `handle`, and waits for it.
    pub(crate) fn fetch(&self, deputy: &DeputyEntry, handle: u64) -> Option<OwnedFd> {
        let (id, (sender, fetched)) = (FETCH_ID | new_handles(1), channel());
        self.fetches.lock().insert(id, sender);
        let sent = self
            .channels
            .send_message(deputy, id, &ToDeputy::Share { handle }, None);

        let (deadline, mut answer) = (Instant::now() + FETCH_TIME_MAX, None);
        while sent.is_ok() && answer.is_none() && !deputy.is_dead() && Instant::now() < deadline {
            answer = fetched.recv_timeout(LIFE_CHECK_PERIOD).ok();
        }
        self.fetches.lock().remove(&id);
        answer?
    }

    /// Asks `deputy` to send the agent a duplicate of the open file `handle`. The deputy's guest is about to pass
    /// this file to another guest, whose deputy will need a descriptor too.
    pub(crate) fn share(&self, deputy: &Arc<DeputyEntry>, id: u64, handle: u64) -> Result<(), SessionError> {
        {
            let objects = self.objects.lock();
            if objects.contains_key(&handle) {
                drop(objects);
                return self.replies.complete_operation(id);
            }
            if objects.len() >= OBJECTS_MAX {
                drop(objects);
                return self.replies.fail_operation(id, Errno::ETOOMANYREFS);
            }
        }

        self.streams.hold(handle, Holder::Agent);
        self.pending
            .insert(id, Outstanding::Share(Arc::clone(deputy), handle))?;
        self.channels
            .send_message(deputy, id, &ToDeputy::Share { handle }, None)
    }

    /// Accepts a duplicate descriptor that the agent has requested from `deputy`. If a thread of the agent is
    /// waiting for the descriptor, that thread gets it. Otherwise the descriptor is being passed between guests,
    /// and is stored for the receiver's deputy.
    pub(crate) fn store(
        &self,
        deputy: &Arc<DeputyEntry>,
        id: u64,
        result: Result<(), Errno>,
        descriptor: Option<OwnedFd>,
    ) -> Result<(), SessionError> {
        if let Some(waiter) = self.fetches.lock().remove(&id) {
            // The waiter may just have timed out.
            let _ = waiter.send(descriptor);
            return Ok(());
        }

        let handle = self.pending.with(id, |what| match what {
            Some(Outstanding::Share(of, handle)) if Arc::ptr_eq(of, deputy) => Some(Some(*handle)),
            // The requested stream has been closed.
            Some(Outstanding::Stream(of, _)) if Arc::ptr_eq(of, deputy) => Some(None),
            _ => None,
        });
        let Some(handle) = handle else {
            tracing::warn!(
                pid = %deputy.pid,
                id,
                "a deputy shared an object that was not requested"
            );
            return Ok(());
        };

        self.pending.remove(id);
        let Some(handle) = handle else {
            return Ok(());
        };

        match (result, descriptor) {
            (Ok(()), Some(descriptor)) => {
                self.objects.lock().insert(handle, descriptor);
                deputy.status.lock().sent.lent.insert(handle);
                self.replies.complete_operation(id)
            }
            (Ok(()), None) => self.replies.fail_operation(id, Errno::ETOOMANYREFS),
            (Err(errno), _) => self.replies.fail_operation(id, errno),
        }
    }

    /// Sends `deputy` a duplicate of the open file `handle`. The deputy needs one if its guest has received the
    /// file from another guest. Does nothing if no guest has passed the file, or if the deputy already has it.
    pub(super) fn lend(&self, deputy: &Arc<DeputyEntry>, handle: u64) -> Result<(), SessionError> {
        match self.try_lend(deputy, handle) {
            // Only this operation fails. The next one tries again.
            Err(SessionError::Io(error)) => self.notices.notice_once(
                deputy.pid,
                format!("a received descriptor is unavailable: {error}"),
            ),
            result => result,
        }
    }

    /// Like [`Self::lend`], but fails if the descriptor cannot be duplicated. A guest that moved then would lose the file.
    pub(crate) fn try_lend(&self, deputy: &DeputyEntry, handle: u64) -> Result<(), SessionError> {
        if deputy.status.lock().sent.lent.contains(&handle) {
            return Ok(());
        }
        let copy = match self.objects.lock().get(&handle) {
            Some(file) => file.try_clone()?,
            None => return Ok(()),
        };

        deputy.status.lock().sent.lent.insert(handle);
        self.streams.hold(handle, Holder::Guest(deputy.pid));
        self.channels
            .send_message(deputy, 0, &ToDeputy::Take { handle }, Some(copy))
    }
}
