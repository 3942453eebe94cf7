//! The RPC client state machine: the outstanding calls on one of the peer's interfaces.
//!
//! * Queries: [`Client::open_calls`], [`Client::next_time`].
//! * Input: [`Client::call`], [`Client::notify`], [`Client::cancel`], [`Client::handle_reply`],
//!   [`Client::handle_time`], [`Client::server_lost`].
//! * Output, to be drained after every input: [`Client::take_messages`], [`Client::next_completion`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::envelope::{Binding, Envelope, Refusal};
use crate::interface::{Interface, Operation};
use crate::{CALLS_MAX, CallError, Time};

/// A request's sequence number, which identifies the call within one client. Never reused.
pub type CallId = u64;

/// The end of a call.
#[derive(Debug)]
pub struct Completion {
    pub call: CallId,
    /// The marshalled result, or the error.
    pub result: Result<Vec<u8>, CallError>,
}

/// An outstanding call.
#[derive(Debug)]
struct Call {
    operation: &'static Operation,
    deadline: Option<Time>,
}

#[derive(Debug)]
pub struct Client {
    interface: &'static Interface,
    binding: Binding,
    is_lost: bool,
    calls: BTreeMap<CallId, Call>,
    next_call: CallId,
    /// Notifications are numbered separately from requests.
    next_notification: u64,
    deadlines: BTreeSet<(Time, CallId)>,
    messages: Vec<Vec<u8>>,
    completions: VecDeque<Completion>,
}

impl Client {
    pub fn new(interface: &'static Interface, binding: Binding) -> Self {
        Self {
            interface,
            binding,
            is_lost: false,
            calls: BTreeMap::new(),
            next_call: 1,
            next_notification: 1,
            deadlines: BTreeSet::new(),
            messages: Vec::new(),
            completions: VecDeque::new(),
        }
    }

    pub fn binding(&self) -> Binding {
        self.binding
    }

    /// Returns the number of outstanding calls.
    pub fn open_calls(&self) -> usize {
        self.calls.len()
    }

    /// Starts a call to an operation that has a reply.
    ///
    /// # Errors
    /// Too many calls are outstanding, or the server is lost.
    pub fn call(&mut self, now: Time, operation: u16, arguments: &[u8]) -> Result<CallId, CallError> {
        let row = self.check(operation)?;
        if self.calls.len() >= CALLS_MAX {
            return Err(CallError::TooMany);
        }

        let (number, deadline) = (self.next_call, row.timeout.map(|limit| now + limit));
        self.next_call += 1;
        self.deadlines.extend(deadline.map(|deadline| (deadline, number)));
        let call = Call {
            operation: row,
            deadline,
        };
        self.calls.insert(number, call);

        let request = Envelope::Request {
            binding: self.binding,
            number,
            floor: self.calls.keys().next().copied().unwrap_or(number),
            operation,
            arguments,
        };
        self.messages.push(request.encode());
        Ok(number)
    }

    /// Makes a call that has no reply.
    ///
    /// # Errors
    /// The server is lost.
    pub fn notify(&mut self, operation: u16, arguments: &[u8]) -> Result<(), CallError> {
        self.check(operation)?;

        let notification = Envelope::Notification {
            binding: self.binding,
            number: self.next_notification,
            operation,
            arguments,
        };
        self.next_notification += 1;
        self.messages.push(notification.encode());
        Ok(())
    }

    /// Cancels a call. It completes with [`CallError::Cancelled`] unless it has already completed.
    pub fn cancel(&mut self, call: CallId) {
        self.abort(call, CallError::Cancelled);
    }

    /// Fails all outstanding and future calls.
    pub fn server_lost(&mut self) {
        self.is_lost = true;
        while let Some((&call, _)) = self.calls.first_key_value() {
            self.finish(call, Err(CallError::ServerLost));
        }
    }

    /// Completes a call. The reply is dropped if the call has been cancelled or has timed out.
    pub fn handle_reply(&mut self, call: CallId, outcome: Result<&[u8], Refusal>) {
        match outcome {
            Ok(result) => self.finish(call, Ok(result.to_vec())),
            Err(Refusal::UnknownBinding) => self.server_lost(),
            Err(Refusal::Busy) => self.finish(call, Err(CallError::Busy)),
            Err(Refusal::Rejected) => self.finish(call, Err(CallError::Rejected)),
        }
    }

    /// Fails the calls whose deadlines have passed.
    pub fn handle_time(&mut self, now: Time) {
        while let Some(&(deadline, call)) = self.deadlines.first()
            && deadline <= now
        {
            let operation = self.calls[&call].operation;
            let why = CallError::TimedOut {
                operation: operation.name,
                limit: operation.timeout.unwrap_or_default(),
            };
            self.abort(call, why);
        }
    }

    /// Returns when [`Client::handle_time`] is next due.
    pub fn next_time(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Takes the encoded messages to send, oldest first.
    pub fn take_messages(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.messages)
    }

    pub fn next_completion(&mut self) -> Option<Completion> {
        self.completions.pop_front()
    }

    /// Returns the description of `operation`, if it can be called.
    fn check(&self, operation: u16) -> Result<&'static Operation, CallError> {
        let row = self.interface.operation(operation).ok_or(CallError::Rejected)?;
        match self.is_lost {
            true => Err(CallError::ServerLost),
            false => Ok(row),
        }
    }

    /// Fails an outstanding call, and asks the server to cancel it.
    fn abort(&mut self, call: CallId, why: CallError) {
        if !self.calls.contains_key(&call) {
            return;
        }

        let cancel = Envelope::Cancel {
            binding: self.binding,
            number: call,
        };
        self.messages.push(cancel.encode());
        self.finish(call, Err(why));
    }

    fn finish(&mut self, call: CallId, result: Result<Vec<u8>, CallError>) {
        let Some(Call { deadline, .. }) = self.calls.remove(&call) else {
            return;
        };

        if let Some(deadline) = deadline {
            self.deadlines.remove(&(deadline, call));
        }
        self.completions.push_back(Completion { call, result });
    }
}
