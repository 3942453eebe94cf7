//! The RPC server state machine: admits each of the peer's calls on one interface at most once, and tracks the
//! requests that are being executed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::CALLS_MAX;
use crate::interface::Interface;
use crate::window::Window;

/// Set when the caller no longer wants a request's result.
pub type CancelFlag = Arc<AtomicBool>;

#[derive(Debug)]
pub struct Server {
    interface: &'static Interface,
    /// The requests that are being executed, by sequence number.
    executing: HashMap<u64, CancelFlag>,
    requests: Window,
    notifications: Window,
}

impl Server {
    pub fn new(interface: &'static Interface) -> Self {
        Self {
            interface,
            executing: HashMap::new(),
            requests: Window::default(),
            notifications: Window::default(),
        }
    }

    /// Returns the number of requests being executed.
    pub fn executing(&self) -> usize {
        self.executing.len()
    }

    /// Admits a request, which counts as executing until [`Server::complete`]. Returns `None` if it violates the
    /// protocol.
    pub fn admit_request(&mut self, number: u64, operation: u16) -> Option<CancelFlag> {
        let is_valid = self.requests.take(number)
            && self.executing.len() < CALLS_MAX
            && self.interface.operation(operation).is_some_and(|row| row.replies);
        is_valid.then(|| Arc::clone(self.executing.entry(number).or_default()))
    }

    /// Admits a call that has no reply. Returns false if it violates the protocol.
    pub fn admit_notification(&mut self, number: u64, operation: u16) -> bool {
        self.notifications.take(number)
            && self
                .interface
                .operation(operation)
                .is_some_and(|row| !row.replies)
    }

    /// Tells the handler of a request that its result is unwanted. The reply may already have been sent.
    pub fn cancel(&mut self, number: u64) {
        if let Some(flag) = self.executing.get(&number) {
            flag.store(true, Ordering::Release);
        }
    }

    /// Ends the execution of a request. Returns whether the caller still wants the reply.
    pub fn complete(&mut self, number: u64) -> bool {
        let flag = self.executing.remove(&number);
        flag.is_some_and(|flag| !flag.load(Ordering::Acquire))
    }
}
