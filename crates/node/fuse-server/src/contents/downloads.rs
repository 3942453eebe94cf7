//! Runs the session's [downloads](afield_downloads) on their own threads, and reports their progress to home.

use std::sync::Arc;
use std::time::Duration;

use afield_context::threads;
use afield_downloads::Excess;
use afield_link::downloads::Offer;

use super::DiskCache;
use crate::FuseServer;
use crate::home::{Sending, step};

/// Minimum interval between reports.
const REPORT_PERIOD: Duration = Duration::from_millis(100);

/// TLS and the decoders keep large buffers on the stack.
const STACK_BYTES: usize = 2 << 20;

/// Starts the session's next download.
pub fn start_download(server: &Arc<FuseServer>, offer: Offer) -> Result<(), Excess> {
    let disk = server.contents.as_ref().ok_or(Excess)?;
    let id = disk.downloads.add()?;

    let (reporting, running) = (Arc::clone(server), Arc::clone(server));
    let report = move || {
        reporting
            .contents
            .iter()
            .for_each(|disk| report(&reporting, disk))
    };
    let run = move || {
        if let Some(disk) = &running.contents {
            disk.downloads.run(id, offer, &disk.store);
        }
    };

    let thread = std::thread::Builder::new().name("download".into());
    let started = (id == 0).then(|| threads::start("downloads", report));
    let started = started
        .transpose()
        .and_then(|_| thread.stack_size(STACK_BYTES).spawn(run));
    if let Err(error) = started {
        disk.downloads.fail(id, error);
    }
    Ok(())
}

fn report(server: &Arc<FuseServer>, disk: &DiskCache) {
    let mut stored_bytes = 0;
    loop {
        let changes = disk.downloads.changes();
        let has_guests = !server.context.guests.lock().pids().is_empty();
        disk.downloads.note_guests(has_guests);

        let before = std::mem::replace(&mut stored_bytes, disk.downloads.stored_bytes());
        if stored_bytes != before {
            step(server, Sending::Now, |client| client.handle_downloaded());
        }
        if let Err(error) = server.context.home.downloads(changes) {
            return tracing::debug!("notifying home: {error}");
        }
        std::thread::sleep(REPORT_PERIOD);
    }
}
