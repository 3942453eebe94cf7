//! The channels of [`std::sync::mpsc`], without a copy of their code for each type of message.
//!
//! Such a copy is large, and afield has dozens of these types. Here every message travels in a box, so that one copy serves
//! them all. The allocation costs far less than waking the receiver.

use std::any::Any;
use std::fmt;
use std::iter::Map;
use std::marker::PhantomData;
use std::sync::mpsc;
pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError, TrySendError};
use std::time::Duration;

type Boxed = Box<dyn Any + Send>;

fn unbox<T: 'static>(message: Boxed) -> T {
    *message.downcast().expect("both ends have the same type")
}

/// See [`mpsc::channel`].
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    (Sender(sender, PhantomData), Receiver(receiver, PhantomData))
}

/// See [`mpsc::sync_channel`].
pub fn sync_channel<T>(bound: usize) -> (SyncSender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::sync_channel(bound);
    (SyncSender(sender, PhantomData), Receiver(receiver, PhantomData))
}

/// See [`mpsc::Sender`].
pub struct Sender<T>(mpsc::Sender<Boxed>, PhantomData<fn(T) -> T>);

impl<T: Send + 'static> Sender<T> {
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        let sent = self.0.send(Box::new(message));
        sent.map_err(|SendError(message)| SendError(unbox(message)))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// See [`mpsc::SyncSender`].
pub struct SyncSender<T>(mpsc::SyncSender<Boxed>, PhantomData<fn(T) -> T>);

impl<T: Send + 'static> SyncSender<T> {
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        let sent = self.0.send(Box::new(message));
        sent.map_err(|SendError(message)| SendError(unbox(message)))
    }

    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        self.0.try_send(Box::new(message)).map_err(|error| match error {
            TrySendError::Full(message) => TrySendError::Full(unbox(message)),
            TrySendError::Disconnected(message) => TrySendError::Disconnected(unbox(message)),
        })
    }
}

impl<T> Clone for SyncSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<T> fmt::Debug for SyncSender<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// See [`mpsc::Receiver`].
pub struct Receiver<T>(mpsc::Receiver<Boxed>, PhantomData<fn(T) -> T>);

impl<T: 'static> Receiver<T> {
    pub fn recv(&self) -> Result<T, RecvError> {
        self.0.recv().map(unbox)
    }

    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        self.0.recv_timeout(timeout).map(unbox)
    }

    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.try_recv().map(unbox)
    }

    pub fn iter(&self) -> impl Iterator<Item = T> {
        self.0.iter().map(unbox)
    }

    pub fn try_iter(&self) -> impl Iterator<Item = T> {
        self.0.try_iter().map(unbox)
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl<T: 'static> IntoIterator for Receiver<T> {
    type Item = T;
    type IntoIter = Map<mpsc::IntoIter<Boxed>, fn(Boxed) -> T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter().map(unbox)
    }
}

impl<'a, T: 'static> IntoIterator for &'a Receiver<T> {
    type Item = T;
    type IntoIter = Map<mpsc::Iter<'a, Boxed>, fn(Boxed) -> T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter().map(unbox)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_message_is_returned() {
        let (sender, receiver) = sync_channel(1);
        assert_eq!(sender.try_send("first"), Ok(()));
        assert_eq!(sender.try_send("second"), Err(TrySendError::Full("second")));
        drop(receiver);
        assert_eq!(sender.try_send("third"), Err(TrySendError::Disconnected("third")));
        assert_eq!(sender.send("fourth"), Err(SendError("fourth")));
    }

    #[test]
    fn a_message_may_itself_be_a_box() {
        let (sender, receiver) = channel::<Boxed>();
        sender.send(Box::new(7_u8)).unwrap();
        assert_eq!(receiver.recv().unwrap().downcast_ref(), Some(&7_u8));
    }
}
