//! A thread-safe RPC client and server on one ordered, exactly-once connection.
//!
//! The two sides exchange their interface lists during their handshake. A thread that reads the connection
//! passes each message to [`Endpoint::receive`], which delivers results in connection order. A message is
//! handed to the connection before the sending method returns, so it stays in order with everything else that
//! the thread sends on that connection.

use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use afield_sync::{Condvar, Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::client::{CallId, Client};
use crate::envelope::{Binding, Envelope, Refusal};
use crate::interface::{BindError, Interface, Offer};
use crate::server::{CancelFlag, Server};
use crate::stages::{Stage, mark};
use crate::{CallError, stub};

/// A transport that delivers whole messages to the peer.
pub trait Connection: Send + Sync + 'static {
    /// Sends an encoded RPC message to the peer. Any message sent after this method returns must arrive after
    /// this one.
    fn send(&self, message: &[u8]) -> Result<(), CallError>;
}

/// Callback that receives a call's result, on the thread that reads the connection.
pub type Continuation = Box<dyn FnOnce(Result<Vec<u8>, CallError>) + Send>;

/// Sends RPCs on behalf of the generated client stubs.
pub trait Caller: Clone {
    /// Starts an RPC without waiting for it. The callback `then` is invoked once, with the RPC's result.
    fn begin(&self, operation: u16, arguments: Vec<u8>, then: Continuation) -> Result<CallId, CallError>;

    /// Sends a call that has no reply.
    fn notify(&self, operation: u16, arguments: &[u8]) -> Result<(), CallError>;

    /// Cancels a call.
    fn cancel(&self, call: CallId);

    /// Fails calls that have timed out and returns the time until the next deadline.
    fn tick(&self) -> Option<Duration>;
}

/// An error caused by an invalid RPC message from the peer. The caller must close the connection.
#[derive(Debug, Error)]
pub enum ReceiveError {
    /// The message cannot be decoded.
    #[error("unreadable RPC message")]
    Garbled,
    /// The peer's RPC message violates the protocol, for example by repeating a request or naming an unknown
    /// interface or operation.
    #[error("duplicate request, wrong interface or unknown operation")]
    Violation,
}

/// An error while decoding, executing or answering an incoming RPC.
#[derive(Debug, Error)]
pub enum DispatchError<F> {
    /// The RPC request has an unknown operation number or arguments that cannot be decoded.
    #[error("operation {operation}: unreadable arguments")]
    Arguments {
        /// The operation number in the rejected RPC request.
        operation: u16,
    },
    /// The server's handler for the RPC returned a fatal error.
    #[error("{0}")]
    Fault(F),
    /// The server could not send the RPC's result to the client.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// One side of an RPC connection: the client and server state machines and their outstanding calls.
pub struct Endpoint<C> {
    connection: C,
    started: Instant,
    inner: Mutex<Inner>,
}

struct Inner {
    /// The servers of this side's interfaces. The index is the [`Binding`].
    exports: Vec<Server>,
    /// The clients of the peer's interfaces, in the order of the `imports` passed to `new`.
    imports: Vec<Client>,
    continuations: HashMap<(usize, CallId), Continuation>,
    close_reason: Option<String>,
}

/// Identifies a request that is being executed.
#[derive(Debug, Clone, Copy)]
struct ExecutionId {
    export: usize,
    number: u64,
}

impl<C> fmt::Debug for Endpoint<C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Endpoint").finish_non_exhaustive()
    }
}

/// A handle for calling one of the peer's interfaces.
pub struct Remote<C> {
    endpoint: Arc<Endpoint<C>>,
    import: usize,
}

impl<C> Clone for Remote<C> {
    fn clone(&self) -> Self {
        Self {
            endpoint: Arc::clone(&self.endpoint),
            import: self.import,
        }
    }
}

impl<C> fmt::Debug for Remote<C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Remote")
            .field("import", &self.import)
            .finish_non_exhaustive()
    }
}

/// Checks that the peer offers all required interfaces.
///
/// # Errors
/// Reports the first interface that is missing or has a different version.
pub fn check_offers(needs: &[&'static Interface], offers: &[Offer]) -> Result<(), BindError> {
    needs.iter().try_for_each(|need| need.find(offers).map(drop))
}

impl<C: Connection> Endpoint<C> {
    /// Creates an endpoint that serves `exports` and calls the peer's `imports`.
    ///
    /// # Errors
    /// An imported interface is not among the peer's `offers`.
    pub fn new(
        connection: C,
        exports: &[&'static Interface],
        imports: &[&'static Interface],
        offers: &[Offer],
    ) -> Result<Arc<Self>, BindError> {
        let exports = exports.iter().map(|interface| Server::new(interface)).collect();
        let imports = imports
            .iter()
            .map(|interface| Ok(Client::new(interface, interface.find(offers)?)))
            .collect::<Result<_, BindError>>()?;
        Ok(Arc::new(Self {
            connection,
            started: Instant::now(),
            inner: Mutex::new(Inner {
                exports,
                imports,
                continuations: HashMap::new(),

                close_reason: None,
            }),
        }))
    }

    /// Returns a handle for calling one of the peer's interfaces. `import` is its index in the `imports`
    /// passed to `new`.
    pub fn remote(self: &Arc<Self>, import: usize) -> Remote<C> {
        Remote {
            endpoint: Arc::clone(self),
            import,
        }
    }

    /// Processes a message from the peer. A request is returned for execution; a reply is delivered to its
    /// waiting caller.
    ///
    /// # Errors
    /// The message is undecodable or violates the protocol.
    pub fn receive(self: &Arc<Self>, bytes: &[u8]) -> Result<Option<Execution>, ReceiveError> {
        mark(Stage::Dispatched);
        let message = Envelope::decode(bytes).map_err(|_| ReceiveError::Garbled)?;

        match message {
            Envelope::Request {
                binding,
                number,
                operation,
                arguments,
                ..
            } => {
                let cancelled = self
                    .lock()
                    .export(binding)
                    .and_then(|server| server.admit_request(number, operation));
                let export = binding as usize;
                let answer = RawAnswer {
                    cancelled: cancelled.ok_or(ReceiveError::Violation)?,
                    completer: Some(Arc::clone(self) as Arc<dyn Completer>),
                    execution: ExecutionId { export, number },
                };
                Ok(Some(Execution {
                    interface: export,
                    operation,
                    arguments: arguments.to_vec(),
                    answer: Some(answer),
                }))
            }
            Envelope::Notification {
                binding,
                number,
                operation,
                arguments,
            } => {
                let is_admitted = self
                    .lock()
                    .export(binding)
                    .is_some_and(|server| server.admit_notification(number, operation));
                if !is_admitted {
                    return Err(ReceiveError::Violation);
                }
                Ok(Some(Execution {
                    interface: binding as usize,
                    operation,
                    arguments: arguments.to_vec(),
                    answer: None,
                }))
            }
            Envelope::Cancel { binding, number } => {
                if let Some(server) = self.lock().export(binding) {
                    server.cancel(number);
                }
                Ok(None)
            }
            Envelope::Reply {
                binding,
                number,
                outcome,
            } => {
                let ended = {
                    let mut inner = self.lock();
                    let import = inner
                        .imports
                        .iter()
                        .position(|client| client.binding() == binding);
                    let import = import.ok_or(ReceiveError::Violation)?;
                    inner.imports[import].handle_reply(number, outcome);
                    inner.ended(import)
                };
                deliver_results(ended);
                Ok(None)
            }
            Envelope::Bind | Envelope::Bound => Err(ReceiveError::Violation),
        }
    }

    /// Marks the connection as closed and fails all outstanding calls.
    pub fn close(&self, why: &str) {
        let mut ended = Vec::new();
        {
            let mut inner = self.lock();
            if inner.close_reason.is_some() {
                return;
            }
            inner.close_reason = Some(why.to_owned());
            for import in 0..inner.imports.len() {
                inner.imports[import].server_lost();
                ended.extend(inner.ended(import));
            }
        }
        for (then, result) in ended {
            then(result.map_err(|_| CallError::Connection(why.to_owned())));
        }
    }

    /// Returns whether no call is outstanding in either direction.
    pub fn is_idle(&self) -> bool {
        let inner = self.lock();
        inner.imports.iter().all(|client| client.open_calls() == 0)
            && inner.exports.iter().all(|server| server.executing() == 0)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Inner {
    fn export(&mut self, binding: Binding) -> Option<&mut Server> {
        self.exports.get_mut(usize::try_from(binding).ok()?)
    }

    /// Dequeues the completed calls to the peer's interface `import`, and returns the callback and result of
    /// each.
    fn ended(&mut self, import: usize) -> Vec<(Continuation, Result<Vec<u8>, CallError>)> {
        let mut ended = Vec::new();
        while let Some(event) = self.imports[import].next_completion() {
            if let Some(then) = self.continuations.remove(&(import, event.call)) {
                ended.push((then, event.result));
            }
        }
        ended
    }

    /// Dequeues the outgoing RPC messages for one of the peer's interfaces. `import` is that interface's
    /// index. The caller holds the endpoint's lock, so it gets only messages that it has just queued itself.
    fn messages(&mut self, import: usize) -> Vec<Vec<u8>> {
        self.imports[import].take_messages()
    }

    fn check(&self) -> Result<(), CallError> {
        match &self.close_reason {
            Some(why) => Err(CallError::Connection(why.clone())),
            None => Ok(()),
        }
    }
}

fn deliver_results(ended: Vec<(Continuation, Result<Vec<u8>, CallError>)>) {
    for (then, result) in ended {
        then(result);
    }
}

impl<C: Connection> Caller for Remote<C> {
    fn begin(&self, operation: u16, arguments: Vec<u8>, then: Continuation) -> Result<CallId, CallError> {
        mark(Stage::Marshalled);
        let endpoint = &*self.endpoint;
        let (call, messages) = {
            let mut inner = endpoint.lock();
            inner.check()?;
            let now = endpoint.started.elapsed();
            let call = inner.imports[self.import].call(now, operation, &arguments)?;
            inner.continuations.insert((self.import, call), then);
            (call, inner.messages(self.import))
        };
        mark(Stage::Enveloped);
        for message in messages {
            let sent = endpoint.connection.send(&message);
            mark(Stage::Sent);
            if let Err(error) = sent {
                // If the callback has already run, it reported the outcome, so return no error.
                let mut inner = endpoint.lock();
                let unused = inner.continuations.remove(&(self.import, call));
                inner.imports[self.import].cancel(call);
                inner.messages(self.import);
                let _ended = inner.ended(self.import);

                // Dropping a callback may send an answer.
                drop(inner);
                return if unused.is_some() { Err(error) } else { Ok(call) };
            }
        }
        Ok(call)
    }

    fn notify(&self, operation: u16, arguments: &[u8]) -> Result<(), CallError> {
        let endpoint = &*self.endpoint;
        let messages = {
            let mut inner = endpoint.lock();
            inner.check()?;
            inner.imports[self.import].notify(operation, arguments)?;
            inner.messages(self.import)
        };
        messages
            .iter()
            .try_for_each(|message| endpoint.connection.send(message))
    }

    fn cancel(&self, call: CallId) {
        let endpoint = &*self.endpoint;
        let (messages, ended) = {
            let mut inner = endpoint.lock();
            inner.imports[self.import].cancel(call);
            (inner.messages(self.import), inner.ended(self.import))
        };
        deliver_results(ended);
        for message in messages {
            // If the connection is gone, so is the execution.
            let _ = endpoint.connection.send(&message);
        }
    }

    fn tick(&self) -> Option<Duration> {
        let endpoint = &*self.endpoint;
        let now = endpoint.started.elapsed();
        let (messages, ended, next) = {
            let mut inner = endpoint.lock();
            inner.imports[self.import].handle_time(now);
            let next = inner.imports[self.import].next_time();
            (inner.messages(self.import), inner.ended(self.import), next)
        };
        deliver_results(ended);
        for message in messages {
            let _ = endpoint.connection.send(&message);
        }
        next.map(|next| next.saturating_sub(now))
    }
}

/// A call whose result is outstanding. Dropping it cancels the call.
pub struct Pending<T, C: Caller> {
    caller: C,
    call: CallId,
    slot: Arc<Slot>,
    result: PhantomData<fn() -> T>,
}

impl<T, C: Caller> fmt::Debug for Pending<T, C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Pending")
            .field("call", &self.call)
            .finish_non_exhaustive()
    }
}

#[derive(Default)]
struct Slot {
    result: Mutex<Option<Result<Vec<u8>, CallError>>>,
    filled: Condvar,
}

impl<T: DeserializeOwned, C: Caller> Pending<T, C> {
    /// Starts an RPC without waiting for its result.
    #[doc(hidden)]
    pub fn begin(caller: &C, operation: u16, arguments: Vec<u8>) -> Result<Self, CallError> {
        let slot = Arc::new(Slot::default());
        let filling = Arc::clone(&slot);
        let then = Box::new(move |result| {
            *filling.result.lock() = Some(result);
            filling.filled.notify_all();
        });
        let call = caller.begin(operation, arguments, then)?;
        Ok(Self {
            caller: caller.clone(),
            call,
            slot,
            result: PhantomData,
        })
    }

    /// Returns the result if it has arrived, without blocking.
    pub fn poll(&mut self) -> Option<Result<T, CallError>> {
        self.caller.tick();
        let result = self.slot.result.lock().take();
        result.map(|result| result.and_then(|bytes| stub::decode(&bytes)))
    }

    /// Blocks until the result arrives or the operation's timeout expires.
    pub fn wait(mut self) -> Result<T, CallError> {
        loop {
            if let Some(result) = self.poll() {
                return result;
            }
            let limit = self.caller.tick();
            let filled = self.slot.result.lock();
            if filled.is_some() {
                continue;
            }
            match limit {
                Some(limit) => drop(
                    self.slot
                        .filled
                        .wait_timeout(filled, limit.max(Duration::from_millis(1))),
                ),
                None => drop(self.slot.filled.wait(filled)),
            }
        }
    }

    /// Waits up to `limit` for the RPC's result. Returns `Err(self)` if the result has not arrived by then.
    pub fn wait_for(mut self, limit: Duration) -> Result<Result<T, CallError>, Self> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(result) = self.poll() {
                return Ok(result);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(self);
            }
            let limit = self.caller.tick().map_or(left, |limit| limit.min(left));
            let filled = self.slot.result.lock();
            if filled.is_none() {
                drop(
                    self.slot
                        .filled
                        .wait_timeout(filled, limit.max(Duration::from_micros(100))),
                );
            }
        }
    }
}

impl<T, C: Caller> Drop for Pending<T, C> {
    fn drop(&mut self) {
        self.caller.cancel(self.call);
    }
}

/// A request from the peer, ready to be dispatched.
#[derive(Debug)]
pub struct Execution {
    /// Index of the requested RPC interface among those that this side serves.
    pub interface: usize,
    /// The index of the requested operation within its RPC interface.
    pub operation: u16,
    arguments: Vec<u8>,
    answer: Option<RawAnswer>,
}

impl Execution {
    /// Deserializes the arguments of this incoming RPC.
    #[doc(hidden)]
    pub fn arguments<T: DeserializeOwned, F>(&self) -> Result<T, DispatchError<F>> {
        stub::decode(&self.arguments).map_err(|_| DispatchError::Arguments {
            operation: self.operation,
        })
    }

    /// Takes the handle through which the server replies to this RPC. Fails if the RPC has no reply or the
    /// handle was already taken.
    #[doc(hidden)]
    pub fn answer<T, F>(&mut self) -> Result<Answer<T>, DispatchError<F>> {
        let raw = self.answer.take().ok_or(DispatchError::Arguments {
            operation: self.operation,
        })?;
        Ok(Answer {
            raw,
            result: PhantomData,
        })
    }
}

trait Completer: Send + Sync {
    fn complete(&self, execution: ExecutionId, result: Result<&[u8], Refusal>) -> Result<(), CallError>;
}

impl<C: Connection> Completer for Endpoint<C> {
    fn complete(&self, execution: ExecutionId, result: Result<&[u8], Refusal>) -> Result<(), CallError> {
        mark(Stage::Marshalled);
        let ExecutionId { export, number } = execution;
        let is_wanted = self.lock().exports[export].complete(number);

        let reply = Envelope::Reply {
            binding: export as Binding,
            number,
            outcome: result,
        };
        let message = is_wanted.then(|| reply.encode());
        mark(Stage::Enveloped);

        let sent = message.map_or(Ok(()), |message| self.connection.send(&message));
        mark(Stage::Sent);
        sent
    }
}

struct RawAnswer {
    /// The endpoint through which to reply to the RPC; `None` once the reply has been sent.
    completer: Option<Arc<dyn Completer>>,
    execution: ExecutionId,
    cancelled: CancelFlag,
}

impl fmt::Debug for RawAnswer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Answer").field(&self.execution).finish()
    }
}

impl Drop for RawAnswer {
    fn drop(&mut self) {
        // Reject the call, so that the caller does not wait forever.
        if let Some(completer) = self.completer.take() {
            let _ = completer.complete(self.execution, Err(Refusal::Rejected));
        }
    }
}

/// The handle through which a server sends an RPC's result to the client. Dropping the handle without sending
/// a result fails the RPC.
#[derive(Debug)]
pub struct Answer<T> {
    raw: RawAnswer,
    result: PhantomData<fn(T)>,
}

impl<T: Serialize> Answer<T> {
    /// Sends the RPC's result to the client.
    pub fn send(mut self, result: &T) -> Result<(), CallError> {
        let bytes = stub::encode(result)?;
        match self.raw.completer.take() {
            Some(completer) => completer.complete(self.raw.execution, Ok(&bytes)),
            None => Ok(()),
        }
    }

    /// Returns true if the client has cancelled this RPC.
    pub fn is_cancelled(&self) -> bool {
        self.raw.cancelled.load(Ordering::Acquire)
    }
}
