//! References to one part of a session, for threads, callbacks and other sessions.
//!
//! They count as references to the whole session, whose count shows whether it is in use, but give access to nothing else.

use std::ops::Deref;
use std::sync::{Arc, Weak};

/// Implemented by the session for its part `P`.
pub(crate) trait Has<P>: Send + Sync + 'static {
    fn part(&self) -> &P;
}

/// Keeps a session alive, and dereferences to its part `P`.
pub(crate) struct PartRef<P: 'static>(Arc<dyn Has<P>>);

impl<P> PartRef<P> {
    pub fn new<S: Has<P>>(session: &Arc<S>) -> Self {
        Self(Arc::<S>::clone(session))
    }

    pub fn downgrade(&self) -> WeakPart<P> {
        WeakPart(Arc::downgrade(&self.0))
    }
}

impl<P> Clone for PartRef<P> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<P> Deref for PartRef<P> {
    type Target = P;

    fn deref(&self) -> &P {
        self.0.part()
    }
}

/// A [`PartRef`] that does not keep its session alive.
pub(crate) struct WeakPart<P: 'static>(Weak<dyn Has<P>>);

impl<P> WeakPart<P> {
    pub fn new<S: Has<P>>(session: &Arc<S>) -> Self {
        Self(Arc::<S>::downgrade(session))
    }

    pub fn upgrade(&self) -> Option<PartRef<P>> {
        self.0.upgrade().map(PartRef)
    }
}

impl<P> Clone for WeakPart<P> {
    fn clone(&self) -> Self {
        Self(Weak::clone(&self.0))
    }
}
