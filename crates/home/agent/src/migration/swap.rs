//! Swaps guests out to files at home.
//!
//! This is a migration that stops halfway: the guest stays stopped on its node, its deputy's messages are
//! buffered, and its memory is in a file. To resume the guest, the memory is either written back to that node
//! or migrated from the file to another machine.

use std::sync::Arc;
use std::time::Duration;

use afield_jobs::SwapFile;
use afield_life::table::Activity;
use afield_link::migration::{Refusal, SwapStep};
use afield_linux::Pid;
use afield_sched::memory::needed_bytes;

use super::driver::Source;
use super::group::check_address_space;
use super::guest::Guests;
use super::guest::deputy::Migration;
use super::memory::MemoryWriter;
use super::native::process::refuse_foreign;
use super::refuges::{Refuges, spare_bytes};
use super::waiting::Waiter;
use super::{Migrator, MoveError, RetryPolicy, flatten_reply};
use crate::process::deputies::DeputyEntry;
use crate::process::lives::{Claim, LifeEvent};
use crate::session::peers::Located;

/// Returns the file at home that holds a swapped-out guest's memory. Returns `None` if the guest is not
/// swapped out.
pub(crate) fn file_of(deputy: &DeputyEntry) -> Option<Arc<SwapFile>> {
    deputy.status.lock().mobility.swap.file.clone()
}

/// Stops guest `pid` and swaps its memory out to a file at home, unless the guest is already swapped out.
/// Returns the size of that memory in bytes.
pub(crate) fn swap_out(migrator: &Migrator, pid: Pid) -> Result<u64, MoveError> {
    let _reserved = Claim::new(pid, Activity::Swap, Duration::MAX)?;
    let Located { deputy, session } = migrator.sessions.find_guest(pid).ok_or(MoveError::Ended)?;
    if let Some(why) = session
        .export
        .device_obstacle()
        .or_else(|| session.link.page_obstacle(None))
    {
        return Err(Refusal::new(why).into());
    }
    if !session.export.view().encrypt.is_empty() {
        return Err(MoveError::Encrypted);
    }
    if let Some(file) = file_of(&deputy) {
        return Ok(file.bytes);
    }

    let (mut source, mut retry) = (Guests::new(&session, None, &deputy)?, RetryPolicy::for_each());
    while let Err(failure) = source.stop(pid) {
        retry.wait(failure.into(), &mut |_| Ok(()))?;
    }

    let step = |step| flatten_reply(session.link.name(), session.link.node().swap(pid, step));
    let file = step(SwapStep::Save).and_then(|()| {
        SwapFile::write(&migrator.connections.options.state, pid, |sink| {
            source.read(pid, sink)
        })
    });
    let file = file.inspect_err(|_| source.resume())?;
    let bytes = file.bytes;
    deputy.status.lock().mobility.swap.file = Some(Arc::new(file));
    deputy.life.record(LifeEvent::OnDisk(true));
    step(SwapStep::Release).map(|()| bytes)
}

/// Resumes a guest that is swapped out to home's disk. Chooses a machine with enough memory: the guest's
/// node, another node, or home. With `force`, resumes the guest even if no machine has enough.
///
/// Returns the chosen machine's name, or `None` if the guest was not swapped out.
pub(crate) fn resume(migrator: &Migrator, pid: Pid, force: bool) -> Result<Option<String>, MoveError> {
    let Some(Located { deputy, session }) = migrator.sessions.find_guest(pid) else {
        return Ok(None);
    };
    let Some(bytes) = file_of(&deputy).map(|file| file.bytes) else {
        return Ok(None);
    };

    let fits = session.link.node().load().map_or(force, |load| match force {
        true => load.memory_free >= bytes,
        false => spare_bytes(&load) >= needed_bytes(bytes),
    });
    if !fits {
        let moved = Refuges::find(migrator, &session).move_anywhere(pid, bytes, force, || ());
        if moved.is_ok() || !force {
            return moved.map(Some);
        }
    }

    let _reserved = Claim::new(pid, Activity::Swap, Duration::MAX)?;
    let Some(file) = file_of(&deputy).filter(|_| session.guests.deputies().contains(&deputy)) else {
        return Ok(None);
    };

    let waiter = Waiter {
        session: &session,
        check: &|| Ok(()),
    };
    let mut writer = MemoryWriter::new(waiter, pid);
    file.read(&mut |chunk| writer.put(chunk))?;
    writer.finish()?;
    deputy.status.lock().mobility.swap.file = None;
    deputy.life.record(LifeEvent::OnDisk(false));
    Migration {
        source: &session,
        deputy,
    }
    .take_back(None);
    flatten_reply(
        session.link.name(),
        session.link.node().swap(pid, SwapStep::Resume),
    )?;
    Ok(Some(session.link.name().to_owned()))
}

/// Checks that a process running at home can be swapped out to a file. Fails if the process is sandboxed, or
/// shares its address space with another process.
pub(crate) fn check_native(migrator: &Migrator, pid: Pid) -> Result<(), MoveError> {
    refuse_foreign(pid, migrator.supervisors.above(pid).is_some())?;
    check_address_space(pid)?;
    Ok(())
}
