//! Validates a forwarded system call against the syscall table and executes it, with a deputy-owned buffer
//! for every pointer.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use afield_abi::sockets::{OptionValue, option_value};
use afield_abi::syscalls::{self, Arg, Class, Len, Row, nr};
use afield_link::wire::Buffer;
use afield_linux::Errno;
use thiserror::Error;

use crate::interrupt::{self, Flag};

/// Maximum path length, including the NUL.
const PATH_BYTES_MAX: usize = 4096;

/// The reason a forwarded system call was rejected.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum CallError {
    /// The syscall table does not list the call as executed at home.
    #[error("call {0} is not one that home executes")]
    NotHome(u32),
    /// An argument's buffer does not match the syscall table.
    #[error("call {number}: argument {argument} does not match the syscall table")]
    Shape {
        /// The system call number.
        number: u32,
        /// The index of the invalid argument.
        argument: usize,
    },
    /// A descriptor argument of the forwarded call refers to a file or socket that the deputy does not have
    /// open.
    #[error("call {number}: no home object {handle}")]
    Object {
        /// The system call number.
        number: u32,
        /// The file handle that the node sent. It matches none of the deputy's open files.
        handle: u64,
    },
    /// The socket option's value contains pointers, so it cannot be forwarded as bytes.
    #[error("socket option {name} of level {level} has pointers")]
    SocketOption {
        /// The protocol level (`SOL_*`) of the rejected socket option.
        level: i32,
        /// The number (`optname`) of the rejected socket option.
        name: i32,
    },
}

impl CallError {
    /// Returns the errno to report to the guest.
    pub fn errno(&self) -> Errno {
        match self {
            Self::NotHome(_) => Errno::EINVAL,
            Self::Shape { .. } => Errno::EFAULT,
            Self::Object { .. } => Errno::EBADF,
            Self::SocketOption { .. } => Errno::ENOPROTOOPT,
        }
    }
}

/// System calls that home agrees to execute although they are normally handled on the node.
///
/// The node forwards them only in special cases: signals to another process's thread, and file operations
/// that never reach the FUSE server (ACLs, owners that the sandbox lacks, and privileged operations).
const FORWARDED_EVENTS: [u32; 13] = [
    nr::TKILL,
    nr::TGKILL,
    nr::RT_TGSIGQUEUEINFO,
    nr::GETXATTR,
    nr::LGETXATTR,
    nr::SETXATTR,
    nr::LSETXATTR,
    nr::REMOVEXATTR,
    nr::LREMOVEXATTR,
    nr::MKNODAT,
    nr::FCHOWNAT,
    nr::LINKAT,
    nr::IOCTL,
];

/// The deputy's buffer for one pointer argument of a guest's system call.
#[derive(Debug, Clone)]
struct Memory {
    bytes: Vec<u8>,
    output: bool,
}

/// A validated system call: home may execute it, and every pointer argument is either NULL or a buffer of the
/// length that the call uses.
#[derive(Debug)]
pub struct Prepared {
    number: u32,
    registers: [u64; 6],
    memory: [Option<Memory>; 6],
    /// Indices of the system call's pointer arguments, in the order in which the node sent their buffers.
    /// Output buffers are returned to the node in the same order.
    order: Vec<usize>,
    /// Marks the system call arguments that are plain integers, not pointers or descriptors.
    numbers: [bool; 6],
    /// The files behind descriptor arguments, held open until the call completes.
    files: Vec<Arc<OwnedFd>>,
    blocks: bool,
    opens: bool,
    /// The new descriptor that the call returned.
    new_descriptor: Option<OwnedFd>,
}

impl Prepared {
    /// Validates a system call that the node has forwarded, and prepares its arguments for execution.
    /// Descriptor arguments arrive as handles, which `object` maps to the deputy's open files.
    pub fn new(
        number: u32,
        registers: [u64; 6],
        buffers: &[Buffer<'_>],
        object: impl Fn(u64) -> Option<Arc<OwnedFd>>,
    ) -> Result<Self, CallError> {
        let row = syscalls::row(number).ok_or(CallError::NotHome(number))?;
        let shape = shape_of(row, &registers)?;
        let mut prepared = Self {
            number,
            registers: [0; 6],
            memory: [const { None }; 6],
            order: Vec::with_capacity(buffers.len()),
            numbers: [false; 6],
            files: Vec::new(),
            blocks: row.blocks,
            opens: row.new_descriptor(&registers).is_some(),
            new_descriptor: None,
        };
        if matches!(number, nr::SETSOCKOPT | nr::GETSOCKOPT) {
            check_option(number, &registers)?;
        }
        for (index, argument) in shape.iter().enumerate() {
            let refused = CallError::Shape {
                number,
                argument: index,
            };
            let buffer = buffers
                .iter()
                .find(|buffer| usize::from(buffer.argument) == index);
            match argument {
                Arg::None => {}
                Arg::Value => {
                    prepared.registers[index] = registers[index];
                    prepared.numbers[index] = true;
                }
                Arg::Fd => {
                    let handle = registers[index];
                    let file = object(handle).ok_or(CallError::Object { number, handle })?;
                    prepared.registers[index] = file.as_raw_fd() as u64;
                    prepared.files.push(file);
                }
                Arg::In(_) | Arg::Out(_) | Arg::InOut(_) | Arg::String => {
                    let Some(buffer) = buffer else {
                        // The guest passed NULL.
                        continue;
                    };
                    if (buffer.input, buffer.output) != (argument.is_input(), argument.is_output()) {
                        return Err(refused);
                    }
                    let fits = match argument {
                        Arg::Out(Len::Pointee { index, max }) => {
                            let count = pointee(buffers, *index);
                            count.is_some_and(|count| {
                                buffer.length == (count.max(0) as u32).min(*max) as usize
                            })
                        }
                        Arg::In(length) | Arg::Out(length) | Arg::InOut(length) => {
                            buffer.length == length.bytes(&registers) as usize
                        }
                        _ => {
                            buffer.length <= PATH_BYTES_MAX
                                && buffer.data.iter().position(|&byte| byte == 0)
                                    == buffer.length.checked_sub(1)
                                && buffer.length > 0
                        }
                    };
                    if !fits {
                        return Err(refused);
                    }
                    let mut bytes = buffer.data.to_vec();
                    bytes.resize(buffer.length, 0);
                    prepared.memory[index] = Some(Memory {
                        bytes,
                        output: buffer.output,
                    });
                }
            }
            if buffer.is_some() && prepared.memory[index].is_none() {
                return Err(refused);
            }
        }
        // Clamp length arguments to the real buffer size.
        for argument in shape {
            if let Arg::Out(Len::Pointee { index, max }) = argument
                && let Some(memory) = &mut prepared.memory[*index as usize]
                && let Some(count) = memory.bytes.first_chunk_mut::<4>()
                && i32::from_ne_bytes(*count) > *max as i32
            {
                *count = (*max as i32).to_ne_bytes();
            }
        }
        prepared
            .order
            .extend(buffers.iter().map(|buffer| usize::from(buffer.argument)));
        Ok(prepared)
    }

    /// Returns the system call number.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns whether the syscall table marks the call as blocking.
    pub fn blocks(&self) -> bool {
        self.blocks
    }

    /// Returns whether the call's result is a new descriptor.
    pub fn opens(&self) -> bool {
        self.opens
    }

    /// Returns the call's first descriptor argument.
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.files.first().map(|file| file.as_fd())
    }

    /// Returns the value of an integer argument, or 0 for a pointer argument.
    pub fn register(&self, index: usize) -> u64 {
        self.registers[index]
    }

    /// Returns all argument values, with 0 for pointers.
    pub fn registers(&self) -> &[u64; 6] {
        &self.registers
    }

    /// Sets an integer argument. Has no effect on other kinds of argument.
    pub fn set_register(&mut self, index: usize, value: u64) {
        if self.numbers[index] {
            self.registers[index] = value;
        }
    }

    /// Returns the buffer that the system call's argument `index` points to. Returns `None` for a null
    /// pointer.
    pub fn memory(&mut self, index: usize) -> Option<&mut [u8]> {
        self.memory[index]
            .as_mut()
            .map(|memory| memory.bytes.as_mut_slice())
    }

    /// If the system call's pointer argument `index` is NULL, points it at a zeroed buffer of `bytes` bytes.
    /// That buffer's contents are not returned to the node.
    pub fn provide_memory(&mut self, index: usize, bytes: usize) {
        if self.memory[index].is_none() {
            self.memory[index] = Some(Memory {
                bytes: vec![0; bytes],
                output: false,
            });
        }
    }

    /// Executes the call and returns its result or a negated errno.
    pub fn execute(&mut self, flag: &Flag) -> i64 {
        let mut arguments = self.registers;
        for (argument, memory) in arguments.iter_mut().zip(&mut self.memory) {
            if let Some(memory) = memory {
                *argument = memory.bytes.as_mut_ptr() as u64;
            }
        }
        // SAFETY: `new` verified against the syscall table that each pointer argument is NULL or an owned
        // buffer of the length that the call uses.
        let result = unsafe { interrupt::call(flag, i64::from(self.number), arguments) };
        if let (true, Ok(number)) = (self.opens && result >= 0, RawFd::try_from(result)) {
            // SAFETY: according to the syscall table the result is a new descriptor, so it has no other
            // owner.
            let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
            let _ = rustix::io::fcntl_setfd(&descriptor, rustix::io::FdFlags::CLOEXEC);
            self.new_descriptor = Some(descriptor);
        }
        result
    }

    /// Takes the new descriptor that the call returned, if any.
    pub fn take_descriptor(&mut self) -> Option<OwnedFd> {
        self.new_descriptor.take()
    }

    /// Returns the system call's output buffers, in the order in which the reply to the node carries them.
    pub fn output(&self) -> impl Iterator<Item = &[u8]> {
        self.order
            .iter()
            .filter_map(|&index| self.memory[index].as_ref())
            .filter(|memory| memory.output)
            .map(|memory| memory.bytes.as_slice())
    }
}

/// Reads the 32-bit length, such as a `socklen_t`, that system call argument `index` points to.
fn pointee(buffers: &[Buffer<'_>], index: u8) -> Option<i32> {
    let buffer = buffers.iter().find(|buffer| buffer.argument == index)?;
    buffer
        .data
        .first_chunk::<4>()
        .map(|count| i32::from_ne_bytes(*count))
}

/// Checks that a socket option's value contains no pointers and is small enough for the node to have sent it
/// in full.
fn check_option(number: u32, registers: &[u64; 6]) -> Result<(), CallError> {
    let (level, name) = (registers[1] as i32, registers[2] as i32);
    let set = number == nr::SETSOCKOPT;
    if option_value(level, name, set) != OptionValue::Bytes {
        return Err(CallError::SocketOption { level, name });
    }
    if set && registers[4] as i32 > syscalls::OPTION_BYTES_MAX as i32 {
        return Err(CallError::Shape { number, argument: 4 });
    }
    Ok(())
}

fn shape_of<'a>(row: &'a Row, registers: &[u64; 6]) -> Result<&'a [Arg; 6], CallError> {
    match row.class(registers) {
        Class::Home | Class::Both => Ok(row.shape(registers)),
        // Another number would be one of the deputy's own descriptors.
        _ if matches!(row.number, nr::MKNODAT | nr::FCHOWNAT) && registers[0] as i32 != libc::AT_FDCWD => {
            Err(CallError::NotHome(row.number))
        }
        // Without a path, the agent would have nothing to check.
        _ if row.number == nr::FCHOWNAT && registers[4] as i32 & libc::AT_EMPTY_PATH != 0 => {
            Err(CallError::NotHome(row.number))
        }
        _ if FORWARDED_EVENTS.contains(&row.number) => match row.shape(registers) {
            // The call is not forwarded with these arguments.
            [Arg::None, ..] => Err(CallError::NotHome(row.number)),
            shape => Ok(shape),
        },
        _ => Err(CallError::NotHome(row.number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buffer(argument: u8, direction: u8, length: usize, data: &[u8]) -> Buffer<'_> {
        Buffer {
            argument,
            input: direction & 1 != 0,
            output: direction & 2 != 0,
            length,
            data,
        }
    }

    #[test]
    fn only_home_syscalls_are_executed() {
        for number in [nr::READ, nr::OPENAT, nr::MMAP, nr::EXECVE, nr::PTRACE, 100_000] {
            assert_eq!(
                Prepared::new(number, [0; 6], &[], |_| None).unwrap_err(),
                CallError::NotHome(number)
            );
        }
        // The class may depend on an argument.
        assert!(Prepared::new(nr::GETRUSAGE, [0; 6], &[], |_| None).is_err());
        let children = libc::RUSAGE_CHILDREN as u32 as u64;
        assert!(Prepared::new(nr::GETRUSAGE, [children, 0, 0, 0, 0, 0], &[], |_| None).is_ok());
    }

    #[test]
    fn pointers_are_the_deputys_own() {
        let mut call = Prepared::new(nr::UNAME, [0xdead_beef; 6], &[], |_| None).unwrap();
        assert_eq!(call.registers(), &[0; 6]);
        assert_eq!(call.execute(&Flag::default()), Errno::EFAULT.negated());
        let mut call = Prepared::new(nr::UNAME, [1; 6], &[buffer(0, 2, 390, &[])], |_| None).unwrap();
        assert_eq!(call.execute(&Flag::default()), 0);
        let output: Vec<_> = call.output().collect();
        assert_eq!(output.len(), 1);
        assert!(output[0].starts_with(b"Linux\0"));
        for wrong in [
            buffer(0, 2, 389, &[]),
            buffer(0, 3, 3, b"abc"),
            buffer(1, 2, 390, &[]),
        ] {
            assert!(Prepared::new(nr::UNAME, [1; 6], &[wrong], |_| None).is_err());
        }
    }

    #[test]
    fn sockets_options_are_bounded() {
        let socket = Arc::new(OwnedFd::from(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()));
        let object = |handle| (handle == 7).then(|| Arc::clone(&socket));
        let get = |handle: u64, name: i32, count: i32, capacity: usize| {
            let registers = [handle, libc::SOL_SOCKET as u64, name as u64, 1, 1, 0];
            Prepared::new(
                nr::GETSOCKOPT,
                registers,
                &[buffer(3, 2, capacity, &[]), buffer(4, 3, 4, &count.to_ne_bytes())],
                object,
            )
            .map(|mut call| call.execute(&Flag::default()))
        };
        assert_eq!(get(7, libc::SO_TYPE, 4, 4), Ok(0));
        assert_eq!(get(7, libc::SO_TYPE, 2, 2), Ok(0));
        assert_eq!(get(7, libc::SO_TYPE, -1, 0), Ok(Errno::EINVAL.negated()));
        // The buffer is smaller than the declared length.
        assert!(get(7, libc::SO_TYPE, 4, 2).is_err());
        assert_eq!(
            get(8, libc::SO_TYPE, 4, 4),
            Err(CallError::Object {
                number: nr::GETSOCKOPT,
                handle: 8
            })
        );
        // Reading back a filter could write any number of bytes.
        assert!(get(7, 26, 4, 4).is_err());
    }

    #[test]
    fn lengths_follow_the_registers() {
        let list = [0u8; 16];
        let call = |count: u64, length: usize| {
            Prepared::new(
                nr::SETGROUPS,
                [count, 1, 0, 0, 0, 0],
                &[buffer(1, 1, length, &list[..length])],
                |_| None,
            )
        };
        assert!(call(4, 16).is_ok());
        assert!(call(4, 12).is_err());
        assert!(call(3, 16).is_err());
        assert!(call(u64::MAX, 16).is_err());
    }
}
