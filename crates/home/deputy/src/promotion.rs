//! Moves kernel objects that a guest created on its node to home ("promotion"). This is needed when the guest
//! passes such an object to a process at home.
//!
//! The deputy recreates pipes, socket pairs, eventfds and memfds, and creates equivalents of timerfds and
//! signalfds. The deputy's descriptor limit bounds the number of objects, and the frame size bounds their
//! contents.

use std::os::fd::{AsRawFd, OwnedFd};

use afield_descriptors::recreate::{self, CreatedEnds, set_flags};
use afield_home_sys::proc;
use afield_link::promotion::{EpollEntry, Kind, ObjectSpec};
use afield_link::wire::{self, HandleHeader, WireError};
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::fs::{Mode, OFlags, SealFlags, SeekFrom};
use rustix::io::Errno;

use crate::handles::FileKind;
use crate::open_files::OpenFiles;
use crate::operations::Operation;

/// Recreates at home the guest's pipe, socket pair or similar kernel object that `payload` describes, and
/// adds its descriptors to the handle table.
pub(crate) fn create_object(
    open_files: &OpenFiles,
    payload: &[u8],
) -> Result<Result<i64, afield_linux::Errno>, WireError> {
    let (_, data) = wire::split::<HandleHeader>(payload, "operation")?;
    let (making, contents) = wire::split::<ObjectSpec>(data, "making")?;
    let ends = making.ends.map(|end| end.get());
    let sound = ends
        .iter()
        .all(|&end| end == 0 || open_files.is_valid_new_handle(end))
        && ends[0] != ends[1];
    let made = match sound {
        true => match recreate::make(making, contents)? {
            Some(made) => made,
            None => create_epoll(open_files, making, &wire::decode::<Vec<_>>(contents)?),
        },
        false => Err(Errno::INVAL),
    };
    let made = match made {
        Ok(made) => made,
        Err(errno) => return Ok(Err(afield_linux::Errno::from(errno))),
    };

    let mut handles = open_files.lock();
    for (end, file) in ends.into_iter().zip(made) {
        match file {
            Some(file) if making.kind.get() == Kind::Memory as u32 => handles.insert_guest_created(end, file),
            Some(file) => handles.insert(end, file),
            None => {}
        }
    }
    Ok(Ok(0))
}

/// Recreates a guest's epoll instance at home. `watched` lists the deputy's open files to add to it, with
/// their events and user data.
fn create_epoll(
    open_files: &OpenFiles,
    making: &ObjectSpec,
    watched: &[EpollEntry],
) -> Result<CreatedEnds, Errno> {
    let instance = epoll::create(CreateFlags::CLOEXEC)?;
    for watched in watched {
        let object = open_files.get(watched.handle).ok_or(Errno::BADF)?;
        let events = EventFlags::from_bits_retain(watched.events);
        epoll::add(&instance, &*object.file, EventData::new_u64(watched.data), events)?;
    }
    set_flags(&instance, making.flags[0].get())?;
    Ok([Some(instance), None])
}

/// Applies the mode and seals of the guest's memfd to its copy at home. This is the last step in moving
/// the memfd from the node.
pub(crate) fn seal(operation: &Operation, flags: u32) -> Result<i64, afield_linux::Errno> {
    if !operation.is_guest_created(FileKind::Regular) {
        return Err(afield_linux::Errno::EINVAL);
    }
    let seals = SealFlags::from_bits_retain(operation.argument as u32);
    let mode = Mode::from_raw_mode((operation.argument >> 32) as u32 & 0o7777);
    let file = sealed(operation, seals, mode, OFlags::from_bits_retain(flags));
    let file = file?;
    operation.open_files.lock().replace(operation.number(), file);
    Ok(0)
}

fn sealed(operation: &Operation, seals: SealFlags, mode: Mode, flags: OFlags) -> Result<OwnedFd, Errno> {
    let file = operation.file();
    let access = flags & OFlags::from_bits_retain(libc::O_ACCMODE as u32);
    let again = if access == OFlags::RDWR {
        // Unlike the original descriptor, a reopened one would make `fexecve` fail with `ETXTBSY`.
        rustix::io::fcntl_dupfd_cloexec(file, 0)?
    } else {
        // Reopen first, since the new mode may forbid it.
        let (directory, path) = proc::resolve(&format!("self/fd/{}", file.as_raw_fd()));
        rustix::fs::openat(directory, &*path, access | OFlags::CLOEXEC, Mode::empty())?
    };

    rustix::fs::fchmod(file, mode)?;
    rustix::fs::fcntl_add_seals(file, seals)?;
    if rustix::fs::fcntl_get_seals(file)? != seals {
        return Err(Errno::OPNOTSUPP);
    }

    rustix::fs::fcntl_setfl(&again, flags & (OFlags::APPEND | OFlags::NONBLOCK))?;
    if let Ok(offset) = u64::try_from(operation.offset()) {
        rustix::fs::seek(&again, SeekFrom::Start(offset))?;
    }
    Ok(again)
}
