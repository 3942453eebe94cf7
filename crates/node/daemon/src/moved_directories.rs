//! Shows the node's kernel where home has moved a directory that guests are in, by looking it up there. Where that is impossible, ends
//! the contained jobs that would use the files of its former parent.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use afield_context::Context;
use afield_fuse_server::FuseServer;
use afield_guests::contained::ToInit;
use afield_guests::descriptors::is_directory;
use afield_linux::{Pid, proc};
use afield_sync::mpsc::Sender;
use tracing::debug;

use crate::spawner::Task;

/// Follows one directory at a time, for as long as the session lasts.
pub fn follow(context: &Context, files: &FuseServer, spawner: &Sender<Task>) {
    loop {
        let directory = files.next_moved_directory();
        let followed = match files.pinned_place(directory) {
            Some(place) => end_jobs_inside(context, directory, place),
            None => look_up(context, files, spawner, directory),
        };
        if let Err(error) = followed {
            debug!("following a directory that home has moved: {error}");
        }
    }
}

fn look_up(context: &Context, files: &FuseServer, spawner: &Sender<Task>, directory: u64) -> io::Result<()> {
    if !files.is_displaced(directory) {
        return Ok(());
    }
    let path = context.home.path_of(directory).map_err(io::Error::other)?;
    let Some(path) = path.filter(|_| files.is_displaced(directory)) else {
        return Ok(());
    };

    // The process that makes the lookup has the other end until it exits.
    let (mut ours, theirs) = UnixStream::pair()?;
    spawner
        .send(Task::LookUp(path, theirs))
        .map_err(|_| io::Error::other("the sandbox has ended"))?;
    ours.read(&mut [0]).map(drop)
}

/// A new name in the same `parent` leaves `..` as it is, and so does a removal.
fn end_jobs_inside(context: &Context, directory: u64, (parent, former): (u64, PathBuf)) -> io::Result<()> {
    let guests = &context.guests;
    let mut jobs = Vec::from_iter(
        guests
            .leaders()
            .into_iter()
            .filter_map(|guest| guests.job(guest.pid)),
    );
    jobs.retain(|job| {
        job.processes()
            .into_iter()
            .any(|process| is_inside(process, &former))
    });
    if jobs.is_empty() {
        return Ok(());
    }

    let path_of = |inode| context.home.path_of(inode).map_err(io::Error::other);
    let Some(present) = path_of(directory)? else {
        return Ok(());
    };
    let present = Path::new(OsStr::from_bytes(&present));
    if present == former
        || present.parent().map(|it| it.as_os_str().as_bytes()) == path_of(parent)?.as_deref()
    {
        return Ok(());
    }

    let why = format!(
        "home has moved {} to {} while the job works in it, and the node cannot follow because it contains a volume; \
         start the job again there",
        former.display(),
        present.display()
    );
    jobs.iter().for_each(|job| job.tell(&ToInit::Fail(why.clone())));
    Ok(())
}

/// Returns whether a process is in `directory`, or has a directory in it open. The kernel's paths also cover the volumes.
fn is_inside(process: Pid, directory: &Path) -> bool {
    let is_below = |path: &[u8]| {
        let path = path.strip_suffix(b" (deleted)").unwrap_or(path);
        Path::new(OsStr::from_bytes(path)).starts_with(directory)
    };

    // A process that has exited uses nothing.
    let (threads, links) = (proc::threads(process), proc::links(process));
    let is_there = |tid: &Pid| proc::link(&format!("{tid}/cwd")).is_ok_and(|path| is_below(&path));
    threads.unwrap_or_default().iter().any(is_there)
        || (links.unwrap_or_default().iter())
            .any(|(number, path)| is_below(path) && is_directory(process, *number))
}
