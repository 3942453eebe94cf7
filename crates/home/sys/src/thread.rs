//! Starts named threads.

use std::io;

pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // The box saves compiling the start of a thread again for each closure.
    let work: Box<dyn FnOnce() + Send> = Box::new(work);
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(work)
        .map(|_| ())
}
