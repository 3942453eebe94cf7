//! Directories whose [open file stays at home](afield_link::wire::INHERITED_DIRECTORY).

use std::collections::HashMap;

use std::sync::Mutex;

use afield_abi::fuse::{IoctlReply, IoctlRequest, Opcode, ReadRequest, ReleaseRequest, TIE_DIRECTORY};
use afield_link::wire::{HandleOp, has_directory_mark};
use afield_linux::{Errno, Pid, lock};
use tracing::debug;
use zerocopy::IntoBytes;

use crate::fs::{Outcome, Request, data_reply, handles};
use crate::session::Shared;

/// The deputies' handles of the directories that guests have received through sockets, by FUSE handle.
#[derive(Debug, Default)]
pub(super) struct SharedDirectories(Mutex<HashMap<u64, u64>>);

impl SharedDirectories {
    /// Closes each original with the guests' own open file, and refuses the listings that no tracer has turned into a move.
    pub fn intercept(
        &self,
        shared: &Shared,
        request: &Request<'_>,
        caller: Option<Pid>,
    ) -> Result<Option<Outcome>, Errno> {
        match (request.opcode, caller) {
            // The sandbox's init is no guest.
            (Opcode::Ioctl, None) => {
                let control: IoctlRequest = request.record()?;
                if control.command == TIE_DIRECTORY {
                    lock(&self.0).insert(control.handle, control.argument);
                    return Ok(Some(Outcome::Reply(data_reply(
                        request.header.unique,
                        &[IoctlReply::default().as_bytes()],
                    ))));
                }
            }
            (Opcode::ReleaseDirectory, _) => self.release(shared, request.record::<ReleaseRequest>()?.handle),
            (Opcode::ReadDirectory | Opcode::ReadDirectoryPlus, Some(pid))
                if has_directory_mark(request.record::<ReadRequest>()?.flags) =>
            {
                let text = "a process cannot come home to use a directory that it shares with a process there; open it in the job, or use `--on home`";
                shared.home.notice(pid, text.to_owned()).map_err(|_| Errno::EIO)?;
                return Err(Errno::EOPNOTSUPP);
            }
            _ => {}
        }
        Ok(None)
    }

    fn release(&self, shared: &Shared, released: u64) {
        let Some(handle) = lock(&self.0).remove(&released) else {
            return;
        };

        // Forked deputies have the handles too. Those of guests that have moved away must keep them.
        let registry = shared.guests.lock();
        let mut pids = registry.pids();
        pids.retain(|pid| registry.process(*pid).is_some_and(|process| !process.has_left));
        drop(registry);

        for pid in pids {
            if let Err(errno) = handles::send_operation(shared, 0, pid, HandleOp::Close, handle, (0, 0, 0)) {
                debug!("closing directory {handle} of {pid}: {errno}");
            }
        }
    }
}
