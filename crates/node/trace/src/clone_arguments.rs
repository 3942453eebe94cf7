//! Converts the arguments of `fork`, `vfork`, `clone` and `clone3` to one form, and rewrites those calls.

use std::io;

use afield_guests::sys::memory;
use afield_linux::arch::{Call, Registers, nr, page_bytes};
use afield_linux::clone::{CLONE_ARGUMENTS_BYTES, CloneArguments};
use afield_linux::{Errno, Pid, ptrace};
use zerocopy::{FromBytes, IntoBytes};

/// The namespace-creating `clone` flags.
const NAMESPACES: u64 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET) as u64
    | libc::CLONE_NEWTIME as u64;

const CLONE_CLEAR_SIGHAND: u64 = 1 << 32;
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// The highest signal number.
const SIGNALS: u64 = 64;

/// Returns whether the call creates an ordinary thread, which needs no deputy.
pub(crate) fn is_thread(arguments: &CloneArguments) -> bool {
    has_flag(arguments, libc::CLONE_THREAD) && arguments.flags & NAMESPACES == 0
}

/// Returns whether the call asks for a namespace, a cgroup or a particular pid, which exist only at home.
pub(crate) fn needs_home(arguments: &CloneArguments) -> bool {
    arguments.flags & (NAMESPACES | CLONE_INTO_CGROUP) != 0 || arguments.set_tid_size != 0
}

pub(crate) fn has_flag(arguments: &CloneArguments, flag: i32) -> bool {
    arguments.flags & flag as u64 != 0
}

/// Converts the arguments of any fork-family call to `clone3` form.
pub(crate) fn read(tid: Pid, registers: &Registers) -> Result<CloneArguments, Errno> {
    let plain = |flags: i32| CloneArguments {
        flags: flags as u64,
        exit_signal: libc::SIGCHLD as u64,
        ..CloneArguments::default()
    };

    match registers.system_call().ok_or(Errno::ENOSYS)? {
        nr::FORK => Ok(plain(0)),
        nr::VFORK => Ok(plain(libc::CLONE_VFORK | libc::CLONE_VM)),
        nr::CLONE => {
            let [flags, stack, parent_tid, child_tid, tls] = registers.clone_arguments();
            let flags = flags & 0xffff_ffff;
            // `clone` passes only the top of the stack. `clone3` needs a base and size, but checks only that
            // they form a valid address range.
            let stack_size = stack.min(page_bytes());
            // `clone` uses one argument for both `CLONE_PARENT_SETTID` and `CLONE_PIDFD`.
            let pidfd = if flags & libc::CLONE_PIDFD as u64 != 0 {
                parent_tid
            } else {
                0
            };
            Ok(CloneArguments {
                flags: flags & !0xff,
                exit_signal: flags & 0xff,
                stack: stack - stack_size,
                stack_size,
                parent_tid,
                pidfd,
                child_tid,
                tls,
                ..CloneArguments::default()
            })
        }
        nr::CLONE3 => {
            let [address, size, ..] = registers.arguments();
            if size < 64 {
                return Err(Errno::EINVAL);
            }
            if size > page_bytes() {
                return Err(Errno::E2BIG);
            }

            let size = size as usize;
            let mut bytes = vec![0; size.max(CLONE_ARGUMENTS_BYTES)];
            memory::read(tid, address, &mut bytes[..size])?;
            let (known, unknown) = bytes.split_at(CLONE_ARGUMENTS_BYTES);
            if unknown.iter().any(|&byte| byte != 0) {
                return Err(Errno::E2BIG);
            }

            let arguments = CloneArguments::read_from_bytes(known).map_err(|_| Errno::EINVAL)?;
            match is_valid(&arguments) {
                true => Ok(arguments),
                false => Err(Errno::EINVAL),
            }
        }
        _ => Err(Errno::ENOSYS),
    }
}

/// Returns whether the kernel would accept these `clone3` arguments.
///
/// The kernel's own check comes too late. By then, afield has already forked a deputy for the child and
/// overwritten `exit_signal`, which may have been invalid.
fn is_valid(arguments: &CloneArguments) -> bool {
    let flag = |flag: i32| arguments.flags & flag as u64 != 0;
    let flags = u64::from(u32::MAX) & !(libc::CLONE_DETACHED as u64 | 0xff);
    arguments.flags & !(flags | CLONE_CLEAR_SIGHAND | CLONE_INTO_CGROUP | libc::CLONE_NEWTIME as u64) == 0
        && (!flag(libc::CLONE_SIGHAND) || arguments.flags & CLONE_CLEAR_SIGHAND == 0)
        && (!(flag(libc::CLONE_THREAD) || flag(libc::CLONE_PARENT)) || arguments.exit_signal == 0)
        && arguments.exit_signal <= SIGNALS
        && (arguments.stack == 0) == (arguments.stack_size == 0)
        && (arguments.set_tid == 0) == (arguments.set_tid_size == 0)
}

/// Rewrites a stopped thread's fork into a `clone3` that requests pid `child`. The `clone3` arguments are
/// written below the thread's stack pointer.
pub(crate) fn rewrite(
    tid: Pid,
    registers: &Registers,
    original: &CloneArguments,
    child: Pid,
) -> io::Result<()> {
    let place = registers.below_stack(CLONE_ARGUMENTS_BYTES + 16);
    let pid_place = place.wrapping_add(CLONE_ARGUMENTS_BYTES as u64);
    let arguments = CloneArguments {
        // The real process tree is at home; on the node, every guest is a child of init.
        flags: (original.flags | libc::CLONE_PARENT as u64)
            & !(libc::CLONE_PTRACE as u64)
            & !(libc::CLONE_UNTRACED as u64)
            & (u64::from(u32::MAX) | CLONE_CLEAR_SIGHAND),
        exit_signal: 0,
        set_tid: pid_place,
        set_tid_size: 1,
        ..*original
    };

    let mut bytes = arguments.as_bytes().to_vec();
    bytes.extend_from_slice(&child.get().to_ne_bytes());
    memory::write(tid, place, &bytes)?;

    let call = Call::new(nr::CLONE3, [place, CLONE_ARGUMENTS_BYTES as u64]);
    ptrace::set_registers(tid, &registers.with_call(call))
}
