//! Lists the System V IPC objects in a stopped process's IPC namespace. The necessary system calls are
//! injected into the process, because on a node its tracer is outside that namespace.

use std::mem::offset_of;
use std::time::SystemTime;

use afield_linux::arch::{Call, nr};
use afield_linux::inject::{Caller, Injector};
use afield_linux::{Pid, memory};
use libc::{ipc_perm, msqid_ds, semid_ds, shmid_ds};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Step};

const SHM_STAT: i32 = 13;
const SHM_INFO: i32 = 14;
/// Mode bit of a shared memory segment that will be destroyed at its last detach.
const SHM_DEST: u32 = 0o1000;

/// Maximum number of semaphores per set that are queried for their last user (`GETPID`). `semop` cannot address more.
const SEMAPHORES_MAX: u32 = 1 << 16;

/// The kind of an [`IpcObject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpcKind {
    Segment,
    Semaphores,
    Queue,
}

/// A System V IPC object that a process has permission to read. The process does not necessarily use it:
/// Linux does not record which processes know an object's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpcObject {
    pub kind: IpcKind,
    pub id: u32,
    /// Pids of the processes known to have used this IPC object. For a shared memory segment, this is the
    /// creator. For a semaphore set or message queue, these are the most recent users.
    pub pids: Vec<Pid>,
    /// Seconds since the IPC object was last used or changed.
    pub idle_seconds: u64,
}

/// Lists the System V IPC objects that a stopped process can read, by injecting calls. `buffer` is the
/// address of a writable page in the process.
pub(crate) fn list(injector: &mut Injector, caller: &Caller, buffer: u64) -> Result<Vec<IpcObject>, Error> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let mut objects = Vec::new();

    for (kind, info, stat) in [
        (IpcKind::Segment, SHM_INFO, SHM_STAT),
        (IpcKind::Semaphores, libc::SEM_INFO, libc::SEM_STAT),
        (IpcKind::Queue, libc::MSG_INFO, libc::MSG_STAT),
    ] {
        let control = |index: i64, command: i32| match kind {
            IpcKind::Segment => Call::new(nr::SHMCTL, [index as u64, command as u64, buffer]),
            IpcKind::Semaphores => Call::new(nr::SEMCTL, [index as u64, 0, command as u64, buffer]),
            IpcKind::Queue => Call::new(nr::MSGCTL, [index as u64, command as u64, buffer]),
        };
        // The highest index in use, or an error in a kernel without System V IPC.
        for index in 0..=injector.call(caller, control(0, info))? {
            let Ok(id) = u32::try_from(injector.call(caller, control(index, stat))?) else {
                continue;
            };
            let mut status = [0; 128];
            memory::read(caller.tid, buffer, &mut status).step("reading a System V object's status")?;
            let int = |at: usize| status[at..].first_chunk().copied().map_or(0, u32::from_ne_bytes);
            let time = |&at: &usize| status[at..].first_chunk().copied().map(u64::from_ne_bytes);
            let (mut pids, times): (Vec<Pid>, &[usize]) = match kind {
                IpcKind::Segment if int(offset_of!(ipc_perm, mode)) & SHM_DEST != 0 => continue,
                IpcKind::Segment => (
                    vec![Pid::new(int(offset_of!(shmid_ds, shm_cpid)))],
                    &[offset_of!(shmid_ds, shm_ctime)],
                ),
                IpcKind::Semaphores => {
                    let call =
                        |number: u32| Call::new(nr::SEMCTL, [id.into(), number.into(), libc::GETPID as u64]);
                    let calls: Vec<Call> = (0..int(offset_of!(semid_ds, sem_nsems)).min(SEMAPHORES_MAX))
                        .map(call)
                        .collect();
                    let pids = injector
                        .run(caller, &calls)?
                        .into_iter()
                        .filter_map(|pid| pid.try_into().ok().map(Pid::new));
                    (
                        pids.collect(),
                        &[offset_of!(semid_ds, sem_otime), offset_of!(semid_ds, sem_ctime)],
                    )
                }
                IpcKind::Queue => (
                    vec![
                        Pid::new(int(offset_of!(msqid_ds, msg_lspid))),
                        Pid::new(int(offset_of!(msqid_ds, msg_lrpid))),
                    ],
                    &[
                        offset_of!(msqid_ds, msg_stime),
                        offset_of!(msqid_ds, msg_rtime),
                        offset_of!(msqid_ds, msg_ctime),
                    ],
                ),
            };
            pids.retain(|&pid| pid != Pid::NONE);
            pids.dedup();
            let idle_seconds = now.saturating_sub(times.iter().filter_map(time).max().unwrap_or(now));
            objects.push(IpcObject {
                kind,
                id,
                pids,
                idle_seconds,
            });
        }
    }
    Ok(objects)
}
