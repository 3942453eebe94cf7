//! Operates on POSIX semaphores for a guest that has only [placeholders](afield_abi::semaphore) of them.
//!
//! The node sends the registers and the code around each access. The deputy interprets that code on the real
//! memory.

mod arch;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use afield_home_sys::semaphore::Semaphore;
use afield_link::wire::HandleOp;
use afield_linux::Errno;
use afield_linux::arch::Registers;
use afield_sync::{Mutex, rank};
use rustix::time::{ClockId, Timespec, clock_gettime};
use zerocopy::{FromBytes, IntoBytes};

use self::arch::Interpreter;
use crate::channel::Channel;
use crate::handles::FileKind;
use crate::open_files::OpenFiles;
use crate::operations::{Operation, Outcome};
use crate::user::User;
use crate::workers::Workers;

/// The mapped semaphores, by handle. Child deputies inherit the table with the mappings. Only the thread that
/// forks takes the lock.
static MAPPED: Mutex<BTreeMap<u64, Arc<Semaphore>>, rank::DeputyEvents> = Mutex::new(BTreeMap::new());

/// Maps a semaphore. If that fails, the guest comes home when it uses the semaphore.
pub(crate) fn map_semaphore(channel: &Channel, handle: u64, file: BorrowedFd<'_>) {
    match Semaphore::map(file) {
        Ok(semaphore) => drop(MAPPED.lock().insert(handle, Arc::new(semaphore))),
        Err(errno) => channel.log(format!("mapping a semaphore: {errno}")),
    }
}

/// Closes all semaphores, as the guest's `execve` has done.
pub(crate) fn close_semaphores(open_files: &OpenFiles) {
    for handle in std::mem::take(&mut *MAPPED.lock()).into_keys() {
        open_files.lock().remove(handle);
    }
}

/// Tells the job's supervisor that the lost guest will never use its semaphores, pipes and sockets again. This
/// goes through the job's seccomp filter, because the agent may be gone.
pub(crate) fn abandon_locks(open_files: &OpenFiles, user: &User) {
    let handles = open_files.lock().all();
    for (handle, open) in handles {
        let is_semaphore = MAPPED.lock().contains_key(&handle);
        if !is_semaphore && open.kind != FileKind::Stream {
            continue;
        }

        // The filter sees the call before the kernel rejects the type of file.
        if let Err(errno) = Semaphore::map_visibly(open.file.as_fd())
            && is_semaphore
        {
            user.print_to_user(&format!(
                "other processes may wait for a lock of the lost process: {errno}"
            ));
        }
    }
}

pub(crate) fn begin_semaphore_operation(workers: &Arc<Workers>, operation: Operation) {
    let Some(semaphore) = MAPPED.lock().get(&operation.number()).cloned() else {
        return operation.answer(Err(Errno::EBADF), &[]);
    };
    let word = operation.size as u64;
    let arguments = [operation.argument as u32, (operation.argument >> 32) as u32];

    match operation.op {
        HandleOp::FutexWake => operation.answer(semaphore.wake(word, arguments), &[]),
        HandleOp::FutexWait => {
            let deadline = deadline_after(operation.offset());
            operation.in_worker(workers, move |worker, _| {
                Outcome::plain(worker.wait(|flag| semaphore.wait(flag, word, arguments, deadline.as_ref())))
            });
        }
        _ => match interpret(&semaphore, &operation) {
            Some(registers) => operation.answer(Ok(0), registers.as_bytes()),
            None => operation.answer(Err(Errno::ENOEXEC), &[]),
        },
    }
}

/// Returns `None` for a negative timeout, which never expires.
fn deadline_after(timeout_ns: i64) -> Option<Timespec> {
    let timeout = Duration::from_nanos(timeout_ns.try_into().ok()?);
    clock_gettime(ClockId::Monotonic).checked_add(timeout.try_into().ok()?)
}

fn interpret(semaphore: &Semaphore, operation: &Operation) -> Option<Registers> {
    let (registers, code) = Registers::read_from_prefix(operation.data()).ok()?;
    let interpreter = Interpreter {
        registers,
        semaphore,
        address: operation.argument,
    };
    interpreter.run(code, operation.offset() as u64)
}
