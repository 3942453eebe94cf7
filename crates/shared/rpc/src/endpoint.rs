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
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_sync::{Condvar, Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::client::{CallId, Client};
use crate::envelope::{Envelope, Refusal};
use crate::interface::{BindError, Interface, Offer};
use crate::server::{Event, ExecutionId, Server};
use crate::stages::{Stage, mark};
use crate::{CallError, Settings, Time, stub};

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
    server: Server,
    /// The RPC clients for the peer's interfaces, each paired with that interface's wire id. They are in the
    /// same order as the `imports` passed to `new`.
    imports: Vec<(u64, Client)>,
    continuations: HashMap<(usize, CallId), Continuation>,
    /// Cancellation flags of the requests being executed.
    cancelled: HashMap<ExecutionId, Arc<AtomicBool>>,
    close_reason: Option<String>,
}

impl<C> fmt::Debug for Endpoint<C> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Endpoint").finish_non_exhaustive()
    }
}

/// The address used for a connection's only peer.
const PEER: u64 = 0;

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
        let settings = Settings::ordered();
        let mut server = Server::new(settings.clone(), 0, exports.to_vec());
        for place in 0..exports.len() {
            server.bind_as(place as u64, PEER, place);
        }
        let imports = imports
            .iter()
            .map(|interface| {
                let binding = interface.find(offers)?;
                Ok((binding, Client::bound(settings.clone(), interface, PEER, binding)))
            })
            .collect::<Result<_, BindError>>()?;
        Ok(Arc::new(Self {
            connection,
            started: Instant::now(),
            inner: Mutex::new(Inner {
                server,
                imports,
                continuations: HashMap::new(),
                cancelled: HashMap::new(),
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
        let now = self.started.elapsed();
        match message {
            Envelope::Request { .. } | Envelope::Notification { .. } => {
                self.requested(now, &message).map(Some)
            }
            Envelope::Cancel { .. } => {
                let mut inner = self.lock();
                inner.server.handle(now, PEER, &message);
                while let Some(event) = inner.server.next_event() {
                    if let Event::Cancel(execution) = event
                        && let Some(flag) = inner.cancelled.get(&execution)
                    {
                        flag.store(true, Ordering::Release);
                    }
                }
                Ok(None)
            }
            Envelope::Reply { binding, .. } => {
                let ended = {
                    let mut inner = self.lock();
                    let import = inner.imports.iter().position(|(bound, _)| *bound == binding);
                    let Some(import) = import else {
                        return Err(ReceiveError::Violation);
                    };
                    inner.imports[import].1.handle(now, PEER, &message);
                    inner.ended(import)
                };
                deliver_results(ended);
                Ok(None)
            }
            Envelope::Keepalive { .. } => Ok(None),
            Envelope::Bind { .. } | Envelope::Bound { .. } => Err(ReceiveError::Violation),
        }
    }

    fn requested(self: &Arc<Self>, now: Time, message: &Envelope<'_>) -> Result<Execution, ReceiveError> {
        let mut inner = self.lock();
        inner.server.handle(now, PEER, message);
        // On an ordered transport, the server refuses only requests that violate the protocol.
        if inner.server.next_transmit().is_some() {
            while inner.server.next_transmit().is_some() {}
            return Err(ReceiveError::Violation);
        }
        let Some(Event::Execute {
            execution,
            interface,
            operation,
            arguments,
            ..
        }) = inner.server.next_event()
        else {
            return Err(ReceiveError::Violation);
        };
        let answer = (execution.number != 0).then(|| {
            let unwanted = Arc::new(AtomicBool::new(false));
            inner.cancelled.insert(execution, Arc::clone(&unwanted));
            RawAnswer {
                completer: Some(Arc::clone(self) as Arc<dyn Completer>),
                execution,
                cancelled: unwanted,
            }
        });
        Ok(Execution {
            interface,
            operation,
            arguments,
            answer,
        })
    }

    /// Marks the connection as closed and fails all outstanding calls.
    pub fn close(&self, why: &str) {
        let now = self.started.elapsed();
        let mut ended = Vec::new();
        {
            let mut inner = self.lock();
            if inner.close_reason.is_some() {
                return;
            }
            inner.close_reason = Some(why.to_owned());
            for import in 0..inner.imports.len() {
                inner.imports[import].1.server_lost(now, PEER);
                ended.extend(inner.ended(import));
            }
        }
        for (then, result) in ended {
            then(result.map_err(|_| CallError::Connection(why.to_owned())));
        }
    }

    /// Returns the numbers of outstanding outgoing calls and of incoming requests being executed.
    pub fn open(&self) -> (usize, usize) {
        let inner = self.lock();
        let calls = inner.imports.iter().map(|(_, client)| client.open_calls()).sum();
        (calls, inner.server.executing())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Inner {
    /// Dequeues the completed calls to the peer's interface `import`, and returns the callback and result of
    /// each.
    fn ended(&mut self, import: usize) -> Vec<(Continuation, Result<Vec<u8>, CallError>)> {
        let mut ended = Vec::new();
        while let Some(event) = self.imports[import].1.next_event() {
            if let Some(then) = self.continuations.remove(&(import, event.call)) {
                ended.push((then, event.result));
            }
        }
        ended
    }

    /// Dequeues the outgoing RPC messages for one of the peer's interfaces. `import` is that interface's
    /// index. The caller holds the endpoint's lock, so it gets only messages that it has just queued itself.
    fn messages(&mut self, import: usize) -> Vec<Vec<u8>> {
        let client = &mut self.imports[import].1;
        std::iter::from_fn(|| client.next_transmit().map(|message| message.bytes)).collect()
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
            let call = inner.imports[self.import].1.call(now, operation, arguments)?;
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
                inner.imports[self.import]
                    .1
                    .cancel(endpoint.started.elapsed(), call);
                inner.messages(self.import);
                inner.ended(self.import);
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
            inner.imports[self.import].1.notify(operation, arguments)?;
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
            inner.imports[self.import]
                .1
                .cancel(endpoint.started.elapsed(), call);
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
            inner.imports[self.import].1.handle_time(now);
            let next = inner.imports[self.import].1.next_time();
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
        let messages: Vec<Vec<u8>> = {
            let mut inner = self.lock();
            inner.cancelled.remove(&execution);
            inner.server.complete(execution, result);
            std::iter::from_fn(|| inner.server.next_transmit().map(|message| message.bytes)).collect()
        };
        mark(Stage::Enveloped);
        let sent = messages
            .iter()
            .try_for_each(|message| self.connection.send(message));
        mark(Stage::Sent);
        sent
    }
}

struct RawAnswer {
    /// The endpoint through which to reply to the RPC; `None` once the reply has been sent.
    completer: Option<Arc<dyn Completer>>,
    execution: ExecutionId,
    cancelled: Arc<AtomicBool>,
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
