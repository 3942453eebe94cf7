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

use afield_home_sys::thread::lock;
use afield_link::wire::Inherited;
use afield_proto::channel::{self, ChannelError, Incoming};
use afield_proto::checkpoint::{CheckpointRequest, Reply};

use self::save::Series;
use super::RetryPolicy;
use crate::Agent;

/// A callback that returns the file at home behind one of a stopped process's descriptors.
pub(super) type Resolver<'a> = Box<dyn Fn(&Inherited) -> Result<OwnedFd, String> + 'a>;

pub(super) fn duplicate(file: Option<&OwnedFd>) -> Result<OwnedFd, String> {
    let file = file.ok_or("one of its descriptors is unknown")?;
    file.try_clone()
        .map_err(|error| format!("its descriptors: {error}"))
}

/// Serves a request to take, schedule or restore a checkpoint. `client` is the pid of the requesting command.
pub(crate) fn serve(
    agent: &Arc<Agent>,
    client: u32,
    request: CheckpointRequest,
    (socket, mut incoming): (&UnixStream, Incoming),
) -> Result<(), ChannelError> {
    let send = |reply: &Reply| channel::send_control(socket.as_fd(), 0, reply, None);
    let mut watcher =
        |progress| send(&Reply::Progress(progress)).map_err(|_| "the request was cancelled".to_owned());
    let reply = match request {
        CheckpointRequest::Save(mut request) => {
            request.pid = agent.resolve_pid(request.pid);
            let mut series = Series::new(agent, request, client, None);
            keep_alive(agent, || series.take(RetryPolicy::for_one(), &mut watcher)).map(Reply::Saved)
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
            keep_alive(agent, || {
                source::restore(agent, &request, &channels, socket, &mut watcher)
            })
            .map(|()| Reply::Restored)
        }
        CheckpointRequest::Schedule(pid, schedule) => periodic::replace(agent, pid, schedule)
            .map(|is_input_unread| Reply::Scheduled { is_input_unread }),
    };
    send(&reply.unwrap_or_else(|refusal| Reply::Failed(refusal.why)))
}

/// Runs `work`, and keeps home's daemon from exiting as idle in the meantime.
fn keep_alive<T>(agent: &Agent, work: impl FnOnce() -> T) -> T {
    lock(&agent.state).starting += 1;
    let result = work();
    lock(&agent.state).starting -= 1;
    result
}
