//! Consults home before a guest shares memory or an IPC object that another machine may use.
//!
//! A mapping of [lock memory](afield_abi::mapped_files) waits for home's permission, and so does one of an unknown file while
//! a job is on two machines. Other mappings of unknown files are only reported. Spread jobs have
//! stricter rules (`rendezvous`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::mapped_files::{MappedFiles, Use};
use afield_abi::syscalls::{Restart, nr};
use afield_guests::sys::memory;
use afield_link::wire::CallContext;
use afield_linux::{Errno, proc};
use afield_sync::Mutex;

use crate::forward::homecoming_header;
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict, later};
use crate::queue_access::NAME_BYTES_MAX;
use crate::segments::Segments;
use crate::{Calls, Descriptors};

/// Home's rules for writable shared mappings.
#[derive(Debug, Default)]
pub struct MappingRules {
    table: Mutex<MappedFiles>,
    has_split_job: AtomicBool,
}

impl MappingRules {
    pub fn set_table(&self, table: MappedFiles) {
        *self.table.lock() = table;
    }

    pub fn set_split(&self, has_split_job: bool) {
        self.has_split_job.store(has_split_job, Ordering::SeqCst);
    }

    pub fn classify(&self, path: &[u8]) -> Use {
        self.table.lock().classify(path)
    }
}

/// Handles a shared `mmap` of `inode`, which the guest has open for writing.
pub(crate) fn map(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
    inode: u64,
) -> Result<Verdict, Errno> {
    let rules = &descriptors.mappings;
    // A path can be too long for `/proc`.
    let path = proc::link(&format!("{}/fd/{}", call.tid, call.arguments[4] as u32));

    let context = match path.map_or(Use::Unknown, |path| rules.classify(&path)) {
        Use::Data => return Ok(EXECUTE),
        Use::Locks => CallContext::MapsLocks(inode),
        Use::Unknown if rules.has_split_job.load(Ordering::SeqCst) => CallContext::MapsUnknown(inode),
        Use::Unknown => {
            return calls
                .context
                .home
                .maps(call.pid, inode)
                .map_err(|_| Errno::EIO)
                .and(Ok(EXECUTE));
        }
    };
    calls.migrate_home_for(&call.with_context(context), ReplyAction::Execute)
}

/// Handles `shmget`, `semget` and `msgget`.
pub(crate) fn get_by_key(
    calls: &Calls,
    segments: &Arc<Segments>,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let is_segment = call.number == nr::SHMGET;
    if call.arguments[0] as i32 == libc::IPC_PRIVATE {
        if !is_segment {
            return Ok(EXECUTE);
        }
        segments.number(|| call.answer(afield_guests::sys::seccomp::Answer::Continue));
        return Ok(Verdict::Later);
    }

    let segments = Arc::clone(segments);
    let then = match is_segment && call.arguments[2] as i32 & libc::IPC_CREAT != 0 {
        true => ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
            call.then = ReplyAction::Execute;
            segments.number(|| calls.complete(call, &reply));
        })),
        false => ReplyAction::Execute,
    };
    calls.migrate_home_for(&call.with_context(CallContext::NamesIpcObject), then)
}

/// Handles `mq_open` and `mq_unlink`.
pub(crate) fn name_queue(calls: &Calls, call: &InterceptedCall) -> Result<Verdict, Errno> {
    // Let the kernel produce the error for a bad name.
    let Ok(name) = memory::read_string(call.tid, call.arguments[0], NAME_BYTES_MAX + 1) else {
        return Ok(EXECUTE);
    };

    let header = homecoming_header(&call.with_context(CallContext::NamesIpcObject));
    let pending = call.pending((ReplyAction::Execute, Vec::new()), Restart::Always, None);
    later(calls.request_homecoming_with(pending, &header, &name))
}
