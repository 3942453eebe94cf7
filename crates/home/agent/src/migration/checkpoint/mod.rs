//! Takes checkpoints (`save`, `periodic`) and restores them on nodes (`source`).
//!
//! The `afield_checkpoint` crate implements the checkpoint file format and the steps of a restore that run at
//! home.

mod members;
pub(crate) mod periodic;
mod save;
mod source;

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use afield_link::wire::Inherited;
use afield_linux::Pid;
use afield_proto::channel::{self, ChannelError, Incoming};
use afield_proto::checkpoint::{CheckpointRequest, Reply};

use self::save::Series;
use super::{Migrator, RetryPolicy};
use crate::migration::MoveError;

/// A callback that returns the file at home behind one of a stopped process's descriptors.
pub(super) type Resolver<'a> = Box<dyn Fn(&Inherited) -> Result<OwnedFd, MoveError> + 'a>;

pub(super) fn duplicate(file: Option<&OwnedFd>) -> Result<OwnedFd, MoveError> {
    let file = file.ok_or(MoveError::UnknownDescriptor)?;
    file.try_clone().map_err(MoveError::system("its descriptors"))
}

/// Serves a request to take, schedule or restore a checkpoint. `client` is the pid of the requesting command.
pub(crate) fn serve(
    migrator: &Arc<Migrator>,
    client: Pid,
    request: CheckpointRequest,
    socket: &UnixStream,
    mut incoming: Incoming,
) -> Result<(), ChannelError> {
    let send = |reply: &Reply| channel::send_control(socket.as_fd(), 0, reply, None);
    let mut watcher = |progress| send(&Reply::Progress(progress)).map_err(|_| MoveError::Cancelled);

    let _busy = migrator.connections.activity.begin();
    let reply = match request {
        CheckpointRequest::Save(mut request) => {
            request.pid = migrator.resolve_pid(request.pid);
            let mut series = Series::new(migrator, request, client, None);
            series
                .take(RetryPolicy::for_one(), &mut watcher)
                .map(Reply::Saved)
        }
        CheckpointRequest::Restore(request) => {
            let receive = |_| {
                incoming
                    .wait_frame(socket.as_fd())
                    .and_then(|_| incoming.take_descriptor())
            };
            let channels = (0..request.deputies.len())
                .map(receive)
                .collect::<Result<Vec<_>, _>>()?;
            source::restore(migrator, &request, &channels, socket, &mut watcher).map(|()| Reply::Restored)
        }
        CheckpointRequest::Schedule(pid, schedule) => periodic::replace(migrator, pid, schedule)
            .map(|is_input_unread| Reply::Scheduled { is_input_unread }),
    };
    send(&reply.unwrap_or_else(|refusal| Reply::Failed(refusal.why)))
}
