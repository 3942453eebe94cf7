//! Directories whose [open file stays at home](afield_link::wire::INHERITED_DIRECTORY).
//!
//! The kernel reports only the last close of a directory, so a deputy keeps its handle until then, or until its guest leaves the node.

use std::collections::{HashMap, HashSet};

use afield_abi::fuse::{IoctlReply, IoctlRequest, Opcode, ReadRequest, ReleaseRequest, TIE_DIRECTORY};
use afield_file_client::request::{Request, data_reply};
use afield_link::wire::{Descriptor, HandleOp, has_directory_mark};
use afield_linux::{Errno, Pid};
use afield_proxies::{Operation, Outcome};
use afield_sync::Mutex;
use tracing::debug;
use zerocopy::IntoBytes;

use crate::FuseServer;

/// The deputies' handles of such directories, by FUSE handle. Guests that have arrived separately have one FUSE handle each.
#[derive(Debug, Default)]
pub struct SharedDirectories(Mutex<HashMap<u64, u64>>);

impl SharedDirectories {
    /// Closes each original with the guests' own open file, and refuses the listings that no tracer has turned into a move.
    pub(super) fn intercept(
        &self,
        server: &FuseServer,
        request: &Request<'_>,
        caller: Option<Pid>,
    ) -> Result<Option<Outcome>, Errno> {
        // Until its first `execve`, a guest runs afield's code.
        let is_starting = |pid| {
            server
                .context
                .guests
                .lock()
                .process(pid)
                .is_some_and(|process| !process.executed)
        };

        match (request.opcode, caller) {
            (Opcode::Ioctl, _) => {
                let control: IoctlRequest = request.record()?;
                if control.command == TIE_DIRECTORY && caller.is_none_or(is_starting) {
                    self.0.lock().insert(control.handle, control.argument);
                    return Ok(Some(Outcome::Reply(data_reply(
                        request.header.unique,
                        &[IoctlReply::default().as_bytes()],
                    ))));
                }
            }
            (Opcode::ReleaseDirectory, _) => self.release(server, request.record::<ReleaseRequest>()?.handle),
            (Opcode::ReadDirectory | Opcode::ReadDirectoryPlus, Some(pid))
                if has_directory_mark(request.record::<ReadRequest>()?.flags) =>
            {
                let text = "a process cannot come home to use a directory that it shares with a process there; open it in the job, or use `--on home`";
                server
                    .context
                    .home
                    .notice(pid, text.to_owned())
                    .map_err(|_| Errno::EIO)?;
                return Err(Errno::EOPNOTSUPP);
            }
            _ => {}
        }
        Ok(None)
    }

    /// Makes the deputy of a guest that may leave close the directories that are not among the guest's `descriptors`.
    pub fn close_unused(&self, server: &FuseServer, pid: Pid, descriptors: &[Descriptor]) {
        let mut unused: HashSet<u64> = self.0.lock().values().copied().collect();
        for handle in descriptors
            .iter()
            .filter_map(|open| open.object.directory_handle())
        {
            unused.remove(&handle);
        }
        unused.into_iter().for_each(|handle| close(server, pid, handle));
    }

    fn release(&self, server: &FuseServer, released: u64) {
        let mut tied = self.0.lock();
        let Some(handle) = tied
            .remove(&released)
            .filter(|handle| !tied.values().any(|other| other == handle))
        else {
            return;
        };
        drop(tied);

        // Forked deputies have the handle too. Those of guests that run elsewhere, or may do so, must keep it.
        let registry = server.context.guests.lock();
        let mut pids = registry.pids();
        pids.retain(|pid| {
            registry
                .process(*pid)
                .is_some_and(|process| process.executed && !process.has_left && !process.awaits_commit)
        });
        drop(registry);

        pids.into_iter().for_each(|pid| close(server, pid, handle));
        if let Err(error) = server.context.home.released(handle) {
            debug!("releasing directory {handle}: {error}");
        }
    }
}

fn close(server: &FuseServer, pid: Pid, handle: u64) {
    if let Err(errno) = Operation::for_call(HandleOp::Close, handle).send(&server.proxies, pid, 0) {
        debug!("closing directory {handle} of {pid}: {errno}");
    }
}
