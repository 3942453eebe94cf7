//! `sched_setaffinity`: confines guests to the CPUs that the node allots to their home.

use afield_context::Context;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_linux::{Errno, Pid};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::intercepted::{InterceptedCall, Verdict};

/// Handles `sched_setaffinity` as the kernel does in a cpuset: requested CPUs outside the allowed set are
/// ignored.
pub(super) fn set_affinity(
    context: &Context,
    has_cpu_limit: bool,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall { tid, arguments, .. } = *call;
    if !has_cpu_limit && !call.is_spread {
        return Ok(Verdict::Answer(Answer::Continue));
    }
    let [inner, length, mask, ..] = arguments;
    let target = match inner as u32 {
        0 => tid,
        inner => {
            context
                .guests
                .find_inner(Pid::new(inner))
                .ok_or(Errno::ESRCH)?
                .tid
        }
    };
    let mut bytes = [0; CpuSet::MAX_CPU / 8];
    let length = (length as u32 as usize).min(bytes.len());
    memory::read(tid, mask, &mut bytes[..length])?;
    // The session's own affinity mask is the allowed set.
    let lent = sched_getaffinity(None)?;
    let mut set = CpuSet::new();
    for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| lent.is_set(*cpu)) {
        if bytes[cpu / 8] & 1 << (cpu % 8) != 0 {
            set.set(cpu);
        }
    }

    // A spread job's CPU numbers come from the cluster's count or from another machine.
    if call.is_spread && set.count() == 0 {
        return Ok(Verdict::Answer(Answer::Result(0)));
    }

    let target = target.to_rustix().ok_or(Errno::ESRCH)?;
    sched_setaffinity(Some(target), &set)?;
    Ok(Verdict::Answer(Answer::Result(0)))
}
