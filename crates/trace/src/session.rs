//! What the tracer needs of the session around it.

use std::fmt::Debug;

use afield_guests::sys::signals::INFO_BYTES;
use afield_link::wire::Usage;

/// The session, as far as the tracer needs it. Calls are named by the ids that the register of guests has for them.
pub trait Session: Debug + Send + Sync {
    /// A signal has come from home for a guest. False if the guest has had it already.
    fn hear_signal(&self, pid: u32, siginfo: &[u8; INFO_BYTES]) -> bool;

    /// Kills a guest, if it is there: it goes on by no answer that comes after this.
    fn kill(&self, pid: u32) -> bool;

    /// A guest has made another one: its child, with this signal for its end, or its sibling.
    fn born(&self, maker: u32, pid: u32, exit_signal: Option<i32>);

    /// A guest has ended: home is told, and then its parent.
    fn ended(&self, pid: u32, status: i32, usage: Usage);

    /// A process has ended of whose end nobody is told.
    fn forget(&self, pid: u32);

    /// Whether a thread waits in the session's hands, and does nothing here when it is answered.
    fn waits(&self, tid: i32) -> bool;

    /// Interrupts a call at home, because a signal wants its thread.
    fn cancel_call(&self, id: u64);

    /// The same for the call of a thread that is to stop.
    fn cancel_call_of(&self, tid: i32);

    /// The thread of a call is gone.
    fn abandon_call(&self, id: u64);

    /// A process is being killed.
    fn abandon_calls_of(&self, pid: u32);

    /// Threads that wait at home while their process has a timer of its own.
    fn threads_under_timer(&self) -> Vec<i32>;

    /// How many calls wait for home.
    fn call_count(&self) -> usize;
}
