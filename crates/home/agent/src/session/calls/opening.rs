//! Has a deputy open a file that the node knows by its FUSE inode.
//!
//! The deputy does not know FUSE inode numbers. It gets an `O_PATH` descriptor, or the open file if that holds a lock or is
//! being written.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_link::wire::{self, Variant};
use afield_linux::Errno;
use afield_proto::messages::ToDeputy;
use zerocopy::little_endian::U64;

use super::Calls;
use super::operations::Request;
use crate::process::deputies::DeputyEntry;
use crate::process::undo;
use crate::session::error::SessionError;
use crate::session::guests::handles::new_handles;
use crate::session::guests::pending::Outstanding;

impl Calls {
    pub(super) fn open(&self, deputy: &Arc<DeputyEntry>, request: &Request<'_>) -> Result<(), SessionError> {
        let (id, inode, flags) = (
            request.frame.id,
            request.handle,
            request.header.argument.get() as u32,
        );
        let open = self.take_open_file(request, flags)?;
        let is_open = open.is_some();
        let file = open.map_or_else(|| self.admission.open(deputy, inode, flags), Ok)?;

        let handle = new_handles(1);
        let file = file.and_then(|file| {
            let noted = undo::files_of(deputy).map_or(Ok(()), |files| files.insert(handle, &file));
            noted.map(|()| file).map_err(Errno::from)
        });
        let descriptor = match file {
            Ok(descriptor) => descriptor,
            Err(errno) => return self.guests.replies().fail_operation(id, errno),
        };

        if flags & libc::O_ACCMODE as u32 != 0 {
            self.writes.note_file(handle, &descriptor);
        }
        let what = Outstanding::Handle(Arc::clone(deputy), request.category());
        self.guests.pending().insert(id, what)?;
        let message = ToDeputy::Open {
            handle,
            flags,
            offset: request.header.offset.get(),
            is_open,
        };
        self.guests
            .channels()
            .send_message(deputy, id, &message, Some(descriptor))
    }

    /// Returns the file service's open file, if the deputy has to take that over.
    fn take_open_file(
        &self,
        request: &Request<'_>,
        flags: u32,
    ) -> Result<Option<Result<OwnedFd, Errno>>, SessionError> {
        let (inode, files) = (request.handle, &self.export.files().open_files);
        // With record locks, the deputy could not renumber a descriptor that it has received.
        let is_locked = || {
            self.guests
                .all_deputies()
                .iter()
                .any(|deputy| deputy.status.lock().locks.contains(inode))
        };

        Ok(match request.variant {
            Variant::LockedFile => Some(
                files.transfer_locked_file(wire::split::<U64>(request.data, "locked file")?.0.get(), inode),
            ),
            Variant::Replacement if self.export.view().is_plain() && !is_locked() => files
                .transfer_writer(inode, flags)
                .map_err(Errno::from)
                .transpose(),
            _ => None,
        })
    }
}
