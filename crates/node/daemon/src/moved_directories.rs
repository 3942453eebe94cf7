//! Shows the node's kernel where home has moved a directory that guests are in, by looking it up there.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;

use afield_context::Context;
use afield_fuse_server::FuseServer;
use afield_sync::mpsc::Sender;
use tracing::debug;

use crate::spawner::Task;

/// Follows one directory at a time, for as long as the session lasts.
pub fn follow(context: &Context, files: &FuseServer, spawner: &Sender<Task>) {
    loop {
        let directory = files.next_moved_directory();
        if let Err(error) = look_up(context, files, spawner, directory) {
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
