//! Tells the agent which open files refer to a terminal that the job has inherited.
//!
//! A pseudo-terminal whose master is in the job is left out: guests learn of each other's `close` sooner than home does.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};

use afield_home_sys::terminal::{Device, TerminalId, TerminalOrigin};
use afield_proto::messages::FromDeputy;

use crate::handles::{FileKind, Handle};
use crate::open_files::OpenFiles;

/// The job's terminals. Forked deputies inherit the list.
static TERMINALS: OnceLock<Vec<TerminalId>> = OnceLock::new();

fn device_of(object: &Handle) -> Option<Device> {
    (object.kind == FileKind::Terminal).then(|| Device::of(object.file.as_fd()))?
}

fn fixed_id(object: &Handle) -> Option<TerminalId> {
    match device_of(object)? {
        Device::Fixed(id) => Some(id),
        _ => None,
    }
}

/// Records the terminals among the files with which the job starts.
pub(crate) fn record(open_files: &OpenFiles) {
    let all = open_files.lock().all();
    let masters = all
        .iter()
        .filter(|(_, object)| device_of(object) == Some(Device::Master));
    let slaves: Option<Vec<u64>> = masters.map(|(_, master)| slave_of(master.file.as_fd())).collect();

    if let Some(slaves) = slaves {
        let terminals = all.iter().filter_map(|(_, object)| fixed_id(object));
        TERMINALS.get_or_init(|| terminals.filter(|[_, device]| !slaves.contains(device)).collect());
    }
}

/// Returns the device number of a master's slave.
fn slave_of(master: BorrowedFd<'_>) -> Option<u64> {
    const SLAVE_MAJOR: u32 = 136;
    let (flag, mut index) = (Default::default(), [0; 4]);
    afield_home_sys::object::control(&flag, master, libc::TIOCGPTN as u32, 0, &mut index).ok()?;
    Some(libc::makedev(SLAVE_MAJOR, u32::from_ne_bytes(index)))
}

fn is_controlling(file: BorrowedFd<'_>) -> bool {
    let (flag, command) = (Default::default(), libc::TIOCGSID as u32);
    afield_home_sys::object::control(&flag, file, command, 0, &mut [0; 4]).is_ok()
}

/// If `object` is one of the job's terminals, returns its ID, and the open file that the agent gets for it.
fn resolve(open_files: &OpenFiles, object: &Handle) -> Option<(TerminalId, Arc<OwnedFd>)> {
    let terminals = TERMINALS.get()?;
    let named = |object: &Handle| {
        let id = fixed_id(object).filter(|id| terminals.contains(id))?;
        Some((id, Arc::clone(&object.file)))
    };
    if device_of(object)? != Device::Controlling || !is_controlling(object.file.as_fd()) {
        return named(object);
    }

    let all = open_files.lock().all();
    let mut others = all.iter().filter_map(|(_, other)| named(other));
    others.find(|(_, file)| is_controlling(file.as_fd()))
}

/// Returns the message that announces `handle`, if it is one of the job's terminals.
pub(crate) fn announcement(
    open_files: &OpenFiles,
    handle: u64,
    origin: TerminalOrigin,
) -> Option<FromDeputy> {
    let object = open_files.get(handle)?;
    let (id, file) = resolve(open_files, &object)?;
    let origin = match Arc::ptr_eq(&file, &object.file) {
        true => origin,
        false => TerminalOrigin::Controlling,
    };
    Some(FromDeputy::Terminal { handle, id, origin })
}

/// Returns the open file through which the agent writes to `handle`, or watches that terminal.
pub(crate) fn output(open_files: &OpenFiles, handle: u64) -> Option<Arc<OwnedFd>> {
    let object = open_files.get(handle)?;
    match resolve(open_files, &object) {
        Some((_, file)) => Some(file),
        None => object.is_writable_non_socket().then_some(object.file),
    }
}
