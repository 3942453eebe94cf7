//! Reports the changes that are made through an open file of the file service.

use std::fmt::Debug;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use afield_file_service::chain::{Extent, Handle};

pub(crate) trait Observer: Debug + Send + Sync + 'static {
    /// Called before `file` changes. The result is dropped afterwards.
    fn before_change<'a>(self: &'a Arc<Self>, file: BorrowedFd<'a>, extent: Extent) -> impl Send + 'a;

    fn before_close(&self, _file: BorrowedFd<'_>) {}
}

/// A file that is open for writing. It holds its observer, because mapped pages are written back on behalf of no
/// process.
#[derive(Debug)]
struct Written<O: Observer> {
    handle: Box<dyn Handle>,
    observer: Arc<O>,
}

pub(crate) fn observe(handle: Box<dyn Handle>, observer: Arc<impl Observer>) -> Box<dyn Handle> {
    Box::new(Written { handle, observer })
}

impl<O: Observer> AsFd for Written<O> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }
}

impl<O: Observer> Handle for Written<O> {
    fn changing(&self, extent: Extent) -> Box<dyn Send + '_> {
        Box::new((
            self.observer.before_change(self.as_fd(), extent),
            self.handle.changing(extent),
        ))
    }
}

impl<O: Observer> Drop for Written<O> {
    fn drop(&mut self) {
        self.observer.before_close(self.as_fd());
    }
}
