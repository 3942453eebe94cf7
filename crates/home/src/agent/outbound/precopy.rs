//! The memory of a process at home goes ahead of it to a node, as that of a [guest](super::super::ahead) does.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_image::{Pages, Tracking};
use afield_link::moving::{MovedGuest, PIECE_BYTES_MAX};
use afield_link::wire::{Descriptor, Inherited};
use tracing::debug;

use super::super::memory::Places;
use super::super::moving::{Progress, Watcher, told};
use super::super::removed::Aliases;
use super::super::session::Session;
use super::{Open, Process, describe};
use crate::run::descriptors::Inventory;

/// Files that a process may open meanwhile and keep open. If there are more, it goes as a whole.
const OPENED_MEANWHILE: usize = 6;

/// Some file at home.
const FILE: Inherited = Inherited::Handle {
    handle: 0,
    flags: 0,
    stream: false,
    offset: 0,
    size: 0,
    terminal: false,
    device: false,
};

/// What has gone ahead of a process.
pub(super) struct Precopy {
    /// Knows what is missing.
    pub(super) tracking: Tracking,
    pub(super) bytes: u64,
    /// For how long it stood still for that.
    pub(super) still: Duration,
}

/// Sends a process's memory ahead. `None`: it goes with the process, and so does the reason if that cannot be moved.
pub(super) fn send(
    pid: u32,
    target: &Arc<Session>,
    watcher: &mut Watcher<'_>,
) -> Result<Option<Precopy>, String> {
    let sent = try_to_send(pid, target, watcher);
    if !matches!(sent, Ok(Some(_))) {
        // If the link is gone, so is what was there.
        let _ = target.node.kill(pid);
    }
    sent
}

fn try_to_send(
    pid: u32,
    target: &Arc<Session>,
    watcher: &mut Watcher<'_>,
) -> Result<Option<Precopy>, String> {
    let not_precopy = |why: &str| {
        debug!("the memory of process {pid} does not go ahead: {why}");
        Ok(None)
    };
    watcher(Progress::Precopy(0))?;
    let process = Process::stop(pid)?;
    let begun = Instant::now();
    let aliases = Aliases::new(target);
    let looked = process.look_precopy(&aliases);
    drop(process);
    let still = begun.elapsed();
    let (guest, mut tracking) = match looked {
        Ok(looked) => looked,
        Err(why) => return not_precopy(&why),
    };
    if target.files.job_begins(pid) {
        target.node.rights_differ().map_err(|error| error.to_string())?;
    }
    target.tell_of_mounts().map_err(|error| error.to_string())?;
    if let Err(why) = told(&target.name, target.node.prepare(guest)) {
        return not_precopy(&why);
    }
    let mut pages = tracking.round().map_err(unread)?;
    let bytes = copy(pid, &mut pages, target, &mut |count| {
        watcher(Progress::Precopy(count))
    })?;
    debug!("{bytes} bytes of process {pid} have gone ahead");
    Ok(Some(Precopy {
        tracking,
        bytes,
        still,
    }))
}

impl Process {
    /// What the node has to know now, and what notes from now on which pages the process writes.
    fn look_precopy(&self, aliases: &Aliases) -> Result<(MovedGuest, Tracking), String> {
        let mut image = self.held.image().map_err(|refusal| refusal.to_string())?;
        aliases.carry_removed_code(self.pid, &mut image)?;
        let open = Open::of(self.pid, &[], &mut image)?;
        let inventory = Inventory::of_copies(&open.copies);
        let inventory = inventory.map_err(|error| format!("its descriptors: {error}"))?;
        let (mut guest, directory) = describe(self.pid, &image, (&inventory, 0), &open)?;
        if directory.is_some() {
            return Err("no path leads to its working directory".to_owned());
        }
        let taken: HashSet<u32> = guest.spawn.descriptors.iter().map(|open| open.number).collect();
        let files = &mut guest.spawn.descriptors;
        files.retain(|descriptor| matches!(descriptor.object, Inherited::Handle { stream: false, .. }));
        // Those that it opens next are such files, too.
        let next = (0..)
            .filter(|number| !taken.contains(number))
            .take(OPENED_MEANWHILE);
        files.extend(next.map(|number| Descriptor { number, object: FILE }));
        let leader = self.held.threads.first().ok_or("it has ended")?;
        let tracking = Tracking::begin(*leader, &image).map_err(|error| error.to_string())?;
        Ok((guest, tracking))
    }
}

fn unread(error: std::io::Error) -> String {
    format!("reading its memory: {error}")
}

/// Sends pages to a node. `progress` hears how many bytes that are by now.
pub(super) fn copy(
    pid: u32,
    pages: &mut Pages,
    target: &Session,
    progress: &mut dyn FnMut(u64) -> Result<(), String>,
) -> Result<u64, String> {
    let mut places = Places::new(target, pid);
    let (mut piece, mut bytes) = (Vec::new(), 0);
    while pages.next(PIECE_BYTES_MAX, &mut piece).map_err(unread)? {
        bytes += piece.len() as u64;
        places.put(&piece)?;
        progress(bytes)?;
    }
    places.finish()?;
    Ok(bytes)
}
