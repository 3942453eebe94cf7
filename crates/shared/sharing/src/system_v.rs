//! Decides at home whether a process uses a System V IPC object. Such objects cannot migrate, because an
//! unprivileged user cannot recreate one with the same id.
//!
//! A process refers to the object only by a number in its own memory, so the check is heuristic and errs
//! towards refusing the migration.
//!
//! A process counts as a user if
//!
//! * it has attached or created the segment;
//! * it waits on the semaphore set or queue, or was its last user;
//! * its parent or child with the same command name is that creator or last user; or
//! * its program or one of its libraries imports the calls for semaphores or queues, and such an object has
//!   been used since the process started, or by a process that still runs.
//!
//! A user that bypasses the shared C library, or has not used the object yet, can be overlooked.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_abi::state::shared::SYSTEM_V;
use afield_image::{Content, Image, IpcKind, IpcObject};
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_linux::arch::nr;
use rustix::time::{ClockId, clock_gettime};

/// How many leading bytes of a program or library are searched for the names of System V IPC functions.
/// Linkers put `.dynstr` near the start.
const SEARCHED_BYTES: u64 = 4 << 20;

/// A process's name, parent and age, from `/proc/PID/stat`. They help to guess whether the process uses a
/// System V IPC object. A deputy has the same values as its guest.
struct Stat {
    name: String,
    parent: Pid,
    age_seconds: u64,
}

impl Stat {
    fn of(pid: Pid) -> Option<Self> {
        let stat = afield_linux::proc::Stat::of(pid).ok()?;
        let field = |number| stat.field::<u64>(number);
        let start = field(22)? / rustix::param::clock_ticks_per_second();
        Some(Self {
            name: String::from_utf8_lossy(&stat.name).into_owned(),
            parent: Pid::new(field(4)? as u32),
            age_seconds: (clock_gettime(ClockId::Boottime).tv_sec as u64).saturating_sub(start),
        })
    }
}

/// Checks that a checkpointed process uses no System V IPC object.
///
/// # Errors
/// Returns the reason for refusing the migration, which names the object.
pub fn check_system_v(pid: Pid, image: &Image) -> Result<(), Refusal> {
    let Some(own) = image.system_v.first().and_then(|_| Stat::of(pid)) else {
        return Ok(());
    };

    // Both times are rounded, and the object's comes from a coarse clock.
    let is_recent = |object: &IpcObject| object.idle_seconds <= own.age_seconds + 2;
    let is_relative = |&other: &Pid| {
        Stat::of(other)
            .is_some_and(|stat| stat.name == own.name && (other == own.parent || stat.parent == pid))
    };
    let is_used = |object: &&IpcObject| {
        waits_on(image, object)
            || is_recent(object) && object.pids.contains(&pid)
            || object.pids.iter().any(is_relative)
    };

    let is_active =
        |object: &IpcObject| is_recent(object) || object.pids.iter().any(|&pid| Stat::of(pid).is_some());
    let may_use = |kind, symbols: &[&str]| {
        let active = image
            .system_v
            .iter()
            .find(|object| object.kind == kind && is_active(object));
        active.filter(|_| imports(image, symbols))
    };

    let found = image
        .system_v
        .iter()
        .find(is_used)
        .or_else(|| may_use(IpcKind::Semaphores, &["semop", "semtimedop", "semctl"]))
        .or_else(|| may_use(IpcKind::Queue, &["msgsnd", "msgrcv", "msgctl"]));
    found.map_or(Ok(()), |IpcObject { kind, id, .. }| {
        Err(SYSTEM_V
            .refusal(match kind {
                IpcKind::Segment => format!("shared memory segment {id}"),
                IpcKind::Semaphores => format!("semaphore set {id}"),
                IpcKind::Queue => format!("message queue {id}"),
            })
            .into())
    })
}

fn waits_on(image: &Image, object: &IpcObject) -> bool {
    image.threads.iter().any(|thread| {
        let kind = match thread.registers.current_or_next_call() {
            nr::SEMOP | nr::SEMTIMEDOP => IpcKind::Semaphores,
            nr::MSGSND | nr::MSGRCV => IpcKind::Queue,
            _ => return false,
        };
        (kind, thread.registers.arguments()[0] as u32) == (object.kind, object.id)
    })
}

/// Returns whether the program or one of its libraries contains any of these symbol names. The C library,
/// which defines them, is skipped.
fn imports(image: &Image, symbols: &[&str]) -> bool {
    let code = image
        .mappings
        .iter()
        .filter(|mapping| mapping.protection & libc::PROT_EXEC as u32 != 0);
    let mut files = code.filter_map(|mapping| match mapping.content {
        Content::File { file, .. } => Some(Path::new(OsStr::from_bytes(
            &image.files.get(file as usize)?.path,
        ))),
        _ => None,
    });

    files.any(|path| {
        let name = path.file_name().unwrap_or_default().as_bytes();
        let mut start = Vec::new();
        !["libc.so", "libc-", "ld-musl"]
            .iter()
            .any(|libc| name.starts_with(libc.as_bytes()))
            && path.is_file()
            // A file that cannot be read may have any symbol.
            && (File::open(path)
                .and_then(|file| file.take(SEARCHED_BYTES).read_to_end(&mut start))
                .is_err()
            || start
                .split(|&byte| byte == 0)
                .any(|text| symbols.iter().any(|symbol| symbol.as_bytes() == text)))
    })
}
