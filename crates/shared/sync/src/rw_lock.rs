//! A ranked read-write lock.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::{self, PoisonError};

use crate::held::{Conflicts, Held};
use crate::rank::{Leaf, Rank};

/// A [`std::sync::RwLock`] of rank `R`. Readers follow the order too, because a waiting writer blocks new readers.
pub struct RwLock<T, R = Leaf> {
    inner: sync::RwLock<T>,
    rank: PhantomData<R>,
}

impl<T, R: Rank> RwLock<T, R> {
    pub const fn new(value: T) -> Self {
        Self {
            inner: sync::RwLock::new(value),
            rank: PhantomData,
        }
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        let _held = Held::new(R::POSITION, Conflicts::SameOrLater);
        let inner = self.inner.read().unwrap_or_else(PoisonError::into_inner);
        Guard { inner, _held }
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.write_checked(Conflicts::SameOrLater)
    }

    /// The counterpart of [`Mutex::lock_nested`](crate::Mutex::lock_nested).
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn write_nested(&self) -> RwLockWriteGuard<'_, T> {
        self.write_checked(Conflicts::Later)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    fn write_checked(&self, conflicts: Conflicts) -> RwLockWriteGuard<'_, T> {
        let _held = Held::new(R::POSITION, conflicts);
        let inner = self.inner.write().unwrap_or_else(PoisonError::into_inner);
        Guard { inner, _held }
    }
}

impl<T: Default, R: Rank> Default for RwLock<T, R> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T, R> fmt::Debug for RwLock<T, R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RwLock")
    }
}

pub type RwLockReadGuard<'a, T> = Guard<sync::RwLockReadGuard<'a, T>>;
pub type RwLockWriteGuard<'a, T> = Guard<sync::RwLockWriteGuard<'a, T>>;

/// Holds a [`RwLock`] until it is dropped.
#[must_use]
pub struct Guard<G> {
    inner: G,
    _held: Held,
}

impl<G: Deref> Deref for Guard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.inner
    }
}

impl<G: DerefMut> DerefMut for Guard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.inner
    }
}

impl<G: fmt::Debug> fmt::Debug for Guard<G> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(formatter)
    }
}
