//! The system-call table: where each call is executed, and which memory a forwarded call reads and writes.
//!
//! The table drives the seccomp filter ([`crate::filter`]), dispatch on the node, validation at home and the
//! generated documentation ([`markdown`]). It covers every call in Linux 6.18. Any other call fails with
//! `ENOSYS`. The rows of calls that the architecture lacks are ignored.
//!
//! Where a call's handling depends on an argument, only the low 32 bits are compared. The kernel ignores the
//! upper bits of all such arguments.

mod contained;
mod descriptors;
mod files;
mod handler;
mod identity;
mod ipc;
mod memory;
mod process;
mod refused;
mod signals;
mod time;

use std::fmt::Write as _;

use afield_linux::Errno;

pub use afield_linux::arch::nr;
use afield_linux::arch::{CALLS, has_call};
pub use contained::{Contained, ContainedFilter};
pub use descriptors::{OPTION_BYTES_MAX, SET_FILE_ATTRIBUTES, SET_FILE_FLAGS, SET_OWNER};
pub use handler::Handler;
pub use process::{GET_FLOAT_REGISTERS, GET_REGISTERS, HOME_LIMITS, TRACERS_FILTER};

/// A fake system call number for a guest's `lseek` on a file whose offset is kept at home. afield substitutes
/// this number with ptrace, and answers the resulting seccomp user notification.
pub const SEEK_AT_HOME: u32 = 0x2000_0000;

/// Marks such an `lseek` in its unused sixth argument instead, if the guest's own filter might refuse a fake number.
pub const MARKED_SEEK: u32 = 0x6166_736b;

/// A fake system call number for installing descriptors in a guest. The node injects the call with ptrace,
/// and installs the descriptors through the resulting seccomp user notification.
pub const TAKE_DESCRIPTORS: u32 = 0x2000_0001;

/// A fake system call number for a guest's `readlink` of `/proc/PID/fd/N`. afield substitutes this number
/// with ptrace, so that it can answer the call in place of the node's kernel.
pub const READLINK_AT_HOME: u32 = 0x2000_0002;

/// A fake system call number that replaces a guest's `readlinkat` of `/proc/PID/fd/N`. It lets afield answer
/// the call instead of the node's kernel.
pub const READLINKAT_AT_HOME: u32 = 0x2000_0003;

/// A fake system call number that replaces a guest's `clone3` if only home can execute it. The filter cannot
/// tell, because the call's flags are in memory.
pub const CLONE3_AT_HOME: u32 = 0x2000_0004;

/// Added to the number of a call on a directory or `epoll` instance that has stayed at home.
pub const SHARED_AT_HOME: u32 = 0x2000_1000;

/// The calls that use the shared state of a directory or an `epoll` instance, and apply to no other file.
pub const SHARED_STATE_CALLS: [u32; 6] = [
    nr::GETDENTS,
    nr::GETDENTS64,
    nr::EPOLL_CTL,
    nr::EPOLL_WAIT,
    nr::EPOLL_PWAIT,
    nr::EPOLL_PWAIT2,
];

/// Returns the call to which [`SHARED_AT_HOME`] has been added to give `number`.
pub fn shared_call(number: u32) -> Option<u32> {
    number
        .checked_sub(SHARED_AT_HOME)
        .filter(|number| SHARED_STATE_CALLS.contains(number) || *number == nr::FLOCK)
}

/// Where a call is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Class {
    /// The node's kernel executes the system call without involving home.
    Node,
    /// The node's kernel executes the system call, and reaches home's files through the FUSE server when
    /// necessary.
    File,
    /// The deputy executes the system call at home.
    Home,
    /// The deputy executes the system call first. If it succeeds, the node's kernel executes it too, and the
    /// guest gets the node's result.
    Both,
    /// afield intercepts the system call on the node, to observe it or to handle it itself.
    Event(Interception),
    /// The system call is unsupported on a node and fails with this errno. The user is notified the first
    /// time.
    Never(Errno),
}

/// The seccomp mechanism by which a node intercepts a guest's system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Interception {
    /// The guest thread enters a ptrace stop before the system call runs (`SECCOMP_RET_TRACE`).
    Trace,
    /// afield's syscall supervisor on the node is notified (`SECCOMP_RET_USER_NOTIF`).
    Notify,
}

/// A condition on the lower 32 bits of an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Test {
    /// The argument equals this value.
    Equal(u32),
    /// The argument equals one of these values.
    Any(&'static [u32]),
    /// The argument has at least one of these bits set.
    MaskSet(u32),
    /// The argument has none of these bits set.
    MaskClear(u32),
}

impl Test {
    /// Returns whether a system call argument with the value `register` meets the condition.
    pub fn holds(self, register: u64) -> bool {
        let value = register as u32;
        match self {
            Self::Equal(wanted) => value == wanted,
            Self::Any(wanted) => wanted.contains(&value),
            Self::MaskSet(mask) => value & mask != 0,
            Self::MaskClear(mask) => value & mask == 0,
        }
    }
}

/// Overrides where a system call is executed, depending on one argument. The first matching rule applies.
#[derive(Debug, Clone, Copy)]
pub struct Rule {
    /// Index, 0 to 5, of the system call argument that this rule tests.
    pub argument: u8,
    /// The condition that the selected system call argument must meet for this rule to apply.
    pub test: Test,
    /// Where to execute the system call, such as at home, if this rule matches.
    pub class: Class,
    /// How each argument is forwarded to home if this rule matches. `None` keeps the system call's default.
    pub shape: Option<[Arg; 6]>,
    /// How the system call is restarted after a signal, if its arguments match this rule.
    pub restart: Restart,
    /// Description of the condition, for `docs/reference/syscalls.md`.
    pub when: &'static str,
}

/// How a system call argument is marshalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arg {
    /// An unused argument, forwarded to home as 0. Either the kernel ignores the argument, or it points to
    /// output that the node does not need from home.
    None,
    /// An integer, passed unchanged.
    Value,
    /// A file descriptor. Home receives the ID of the corresponding open file or socket. If the file exists
    /// only on the node, as a guest's pipe may, the node's kernel executes the call instead.
    Fd,
    /// Memory that the call reads.
    In(Len),
    /// A pointer to an output buffer, which a successful system call fills completely.
    Out(Len),
    /// A pointer to memory that is copied to home and back. The system call either reads and writes it, or
    /// writes only a part and must leave the rest intact.
    InOut(Len),
    /// A path of at most 4096 bytes with its NUL.
    String,
}

impl Arg {
    /// Returns how many bytes to copy between node and home for system call argument `index`.
    ///
    /// Returns `None` if the argument is a string or is not a pointer. A NULL pointer yields `Some(0)` and is
    /// forwarded as NULL.
    pub fn bytes(self, index: usize, arguments: &[u64; 6]) -> Option<u32> {
        match self {
            Self::In(length) | Self::Out(length) | Self::InOut(length) => Some(if arguments[index] == 0 {
                0
            } else {
                length.bytes(arguments)
            }),
            Self::None | Self::Value | Self::Fd | Self::String => None,
        }
    }

    /// Returns whether this system call argument points to memory that is copied to home before the call.
    pub fn is_input(self) -> bool {
        matches!(self, Self::In(_) | Self::InOut(_) | Self::String)
    }

    /// Returns whether this system call argument points to memory that is copied back from home after the
    /// call.
    pub fn is_output(self) -> bool {
        matches!(self, Self::Out(_) | Self::InOut(_))
    }
}

/// Length of a memory argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Len {
    /// A fixed number of bytes.
    Fixed(u32),
    /// The buffer is an array of `unit`-byte elements. System call argument `index` holds the element count
    /// as an `int`; a negative count means zero.
    ///
    /// The count is capped at `max`. Given a larger count, the kernel either fails the call or does not
    /// access the excess elements.
    Argument {
        /// Index of the argument that holds the element count.
        index: u8,
        /// Bytes per element.
        unit: u32,
        /// Maximum number of elements.
        max: u32,
    },
    /// System call argument `index` points to an `int` that holds the length in bytes. The call may update
    /// the `int`, as `accept` does with `addrlen`. The length is capped at `max`, and a negative value means
    /// zero.
    Pointee {
        /// Index of the system call argument that points to the buffer's length.
        index: u8,
        /// Maximum length in bytes.
        max: u32,
    },
}

impl Len {
    /// Returns the length in bytes of a system call's buffer, given the call's `arguments`. For
    /// [`Len::Pointee`], returns the maximum, because the actual length is in guest memory.
    pub fn bytes(self, arguments: &[u64; 6]) -> u32 {
        match self {
            Self::Fixed(bytes) => bytes,
            Self::Pointee { max, .. } => max,
            Self::Argument { index, unit, max } => {
                let count = (arguments[index as usize] as i32).max(0) as u32;
                count.min(max) * unit
            }
        }
    }
}

/// Restart behavior of a call that a signal interrupts before it has had any effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// The system call restarts after any signal handler (`ERESTARTNOINTR`), because signals cannot interrupt
    /// it natively.
    Always,
    /// The interrupted system call fails with `EINTR`, whether or not a signal handler ran.
    Fails,
    /// The interrupted system call restarts if the signal has no handler, or its handler has `SA_RESTART`
    /// (`ERESTARTSYS`).
    Restart,
    /// The interrupted system call restarts only if no signal handler ran (`ERESTARTNOHAND`).
    NoHandler,
}

/// Says whether a descriptor created by a system call at home is non-blocking or close-on-exec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewDescriptor {
    /// Index of the argument, if any, that may contain `O_NONBLOCK` and `O_CLOEXEC` (or aliases such as
    /// `SOCK_NONBLOCK` and `IN_CLOEXEC`).
    pub flags: Option<u8>,
    /// Whether the descriptor is close-on-exec regardless of the flags.
    pub always_cloexec: bool,
}

impl NewDescriptor {
    /// Returns the `O_NONBLOCK` and `O_CLOEXEC` bits of the new descriptor, given the call's registers.
    pub fn flags(self, arguments: &[u64; 6]) -> u32 {
        let asked = self.flags.map_or(0, |index| arguments[index as usize] as u32);
        let always = if self.always_cloexec {
            libc::O_CLOEXEC as u32
        } else {
            0
        };
        asked & (libc::O_NONBLOCK | libc::O_CLOEXEC) as u32 | always
    }
}

/// The table entry for one system call.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// System call number.
    pub number: u32,
    /// System call name.
    pub name: &'static str,
    /// Where the call is executed, unless one of the argument-dependent `rules` matches.
    pub class: Class,
    /// Argument-dependent overrides, checked in order.
    pub rules: &'static [Rule],
    /// The handler that the node runs when this system call raises a seccomp user notification.
    pub handler: Handler,
    /// How each argument is forwarded to home, unless a matching entry of `rules` overrides this.
    pub shape: [Arg; 6],
    /// How the system call restarts after a signal, unless an entry of `rules` matches.
    pub restart: Restart,
    /// The flag, if any, that makes this system call non-blocking, as `(argument index, bit mask)`.
    pub nonblocking: Option<(u8, u32)>,
    /// Whether the call may block indefinitely at home.
    pub blocks: bool,
    /// Set if the call returns a new descriptor for an object at home.
    pub opens: Option<NewDescriptor>,
    /// True if the call reads or sets a file's uid and gid. It is then intercepted to translate them, unless
    /// the sandbox's user namespace maps all of home's IDs.
    pub owners: bool,
    /// Remark shown in `docs/reference/syscalls.md`.
    pub note: &'static str,
}

impl Row {
    /// Returns where the call is executed, given its arguments.
    pub fn class(&self, arguments: &[u64; 6]) -> Class {
        self.rule(arguments).map_or(self.class, |rule| rule.class)
    }

    /// Returns how each argument is forwarded to home when the system call is made with these values.
    pub fn shape(&self, arguments: &[u64; 6]) -> &[Arg; 6] {
        self.rule(arguments)
            .and_then(|rule| rule.shape.as_ref())
            .unwrap_or(&self.shape)
    }

    /// Returns the call's restart behavior for the given arguments.
    pub fn restart(&self, arguments: &[u64; 6]) -> Restart {
        match self.nonblocking {
            Some((index, bits)) if arguments[index as usize] as u32 & bits != 0 => Restart::Always,
            _ => self.rule(arguments).map_or(self.restart, |rule| rule.restart),
        }
    }

    /// Describes the descriptor that the call creates at home for the given arguments, or returns `None` if
    /// it creates none.
    pub fn new_descriptor(&self, arguments: &[u64; 6]) -> Option<NewDescriptor> {
        self.opens.filter(|_| self.class(arguments) == Class::Home)
    }

    fn rule(&self, arguments: &[u64; 6]) -> Option<&Rule> {
        self.rules
            .iter()
            .find(|rule| rule.test.holds(arguments[rule.argument as usize]))
    }

    const fn rules(mut self, rules: &'static [Rule]) -> Self {
        self.rules = rules;
        self
    }

    const fn handler(mut self, handler: Handler) -> Self {
        self.handler = handler;
        self
    }

    const fn shaped<const N: usize>(mut self, arguments: [Arg; N]) -> Self {
        self.shape = shape(arguments);
        self
    }

    const fn blocks(mut self) -> Self {
        self.blocks = true;
        self
    }

    const fn interrupted(mut self, restart: Restart) -> Self {
        self.restart = restart;
        self
    }

    const fn nonblocking(mut self, argument: u8, bits: i32) -> Self {
        self.nonblocking = Some((argument, bits as u32));
        self
    }

    const fn opens(mut self, flags: Option<u8>, always_cloexec: bool) -> Self {
        self.opens = Some(NewDescriptor {
            flags,
            always_cloexec,
        });
        self
    }

    const fn owners(mut self) -> Self {
        self.owners = true;
        self
    }

    const fn note(mut self, note: &'static str) -> Self {
        self.note = note;
        self
    }
}

impl Rule {
    const fn shaped<const N: usize>(mut self, arguments: [Arg; N]) -> Self {
        self.shape = Some(shape(arguments));
        self
    }

    const fn interrupted(mut self, restart: Restart) -> Self {
        self.restart = restart;
        self
    }
}

/// Creates a description of how afield handles system call `number`. `class` says where the call is executed.
/// The other fields get defaults, which the builder methods can override.
const fn call(number: u32, class: Class) -> Row {
    Row {
        number,
        name: if has_call(number) { name_of(number) } else { "" },
        class,
        rules: &[],
        handler: Handler::Class,
        shape: [Arg::None; 6],
        restart: Restart::Always,
        nonblocking: None,
        blocks: false,
        opens: None,
        owners: false,
        note: "",
    }
}

/// Creates a rule that overrides where a call is executed if `argument` passes `test`. `when` describes the
/// condition for the documentation.
const fn rule(argument: u8, test: Test, class: Class, when: &'static str) -> Rule {
    Rule {
        argument,
        test,
        class,
        shape: None,
        restart: Restart::Always,
        when,
    }
}

const fn shape<const N: usize>(arguments: [Arg; N]) -> [Arg; 6] {
    let mut shape = [Arg::None; 6];
    let mut index = 0;
    while index < N {
        shape[index] = arguments[index];
        index += 1;
    }
    shape
}

const fn name_of(number: u32) -> &'static str {
    let mut index = 0;
    while index < CALLS.len() {
        if CALLS[index].number == number {
            return CALLS[index].name;
        }
        index += 1;
    }
    panic!("a row for a call without a name")
}

/// One more than the highest system call number that afield knows: the length of arrays indexed by call
/// number.
pub const NUMBERS: usize = 470;

const AREAS: [&[Row]; 9] = [
    memory::ROWS,
    files::ROWS,
    descriptors::ROWS,
    process::ROWS,
    signals::ROWS,
    identity::ROWS,
    time::ROWS,
    ipc::ROWS,
    refused::ROWS,
];

static INDEX: [Option<&'static Row>; NUMBERS] = index();

/// Indexes the rows by call number. Duplicate or missing rows are compile-time errors.
const fn index() -> [Option<&'static Row>; NUMBERS] {
    let mut index: [Option<&'static Row>; NUMBERS] = [None; NUMBERS];
    let mut area = 0;
    while area < AREAS.len() {
        let mut row = 0;
        while row < AREAS[area].len() {
            let number = AREAS[area][row].number as usize;
            if has_call(number as u32) {
                assert!(index[number].is_none(), "two rows for one call");
                index[number] = Some(&AREAS[area][row]);
            }
            row += 1;
        }
        area += 1;
    }
    let mut known = 0;
    while known < CALLS.len() {
        assert!(
            index[CALLS[known].number as usize].is_some(),
            "a call without a row"
        );
        known += 1;
    }
    index
}

/// Returns the table row for a system call number.
pub fn row(number: u32) -> Option<&'static Row> {
    INDEX.get(number as usize).copied().flatten()
}

/// The system calls that honour a socket's send or receive timeout. If a timeout is set, a ptrace stop makes
/// a blocked call fail with `EINTR` instead of restarting.
pub const TIMED: [u32; 12] = [
    nr::READ,
    nr::READV,
    nr::WRITE,
    nr::WRITEV,
    nr::RECVFROM,
    nr::RECVMSG,
    nr::RECVMMSG,
    nr::SENDTO,
    nr::SENDMSG,
    nr::SENDMMSG,
    nr::ACCEPT,
    nr::ACCEPT4,
];

/// Returns whether merely stopping a thread can make system call `number` fail with `EINTR`. Such a call fails
/// even if no signal handler runs.
pub fn is_interrupted_by_stop(number: u32) -> bool {
    row(number).is_some_and(|row| row.restart == Restart::Fails) || TIMED.contains(&number)
}

/// Iterates over all table rows in order of call number.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    INDEX.iter().copied().flatten()
}

/// The row of the call with this name.
pub fn named(name: &str) -> Option<&'static Row> {
    rows().find(|row| row.name == name)
}

/// Returns true if a guest should migrate home when its node cannot execute system call `number`.
///
/// Returns false if the call should fail instead. Programs already expect some kernels to lack those calls.
pub fn migrates_home(number: u32) -> bool {
    row(number).is_some_and(|row| {
        matches!(
            row.handler,
            Handler::MigrateHome | Handler::Scheduling | Handler::Trace
        )
    })
}

/// Returns where a system call with these arguments is executed.
pub fn class_of(number: u32, arguments: &[u64; 6]) -> Class {
    row(number).map_or(Class::Never(Errno::ENOSYS), |row| row.class(arguments))
}

impl std::fmt::Display for Class {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::File => f.write_str("file"),
            Self::Home => f.write_str("home"),
            Self::Both => f.write_str("both"),
            Self::Event(Interception::Trace) => f.write_str("event (trace)"),
            Self::Event(Interception::Notify) => f.write_str("event (notify)"),
            Self::Never(errno) => write!(f, "never ({errno:?})"),
        }
    }
}

impl std::fmt::Display for Restart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Always => "no",
            Self::Fails => "`EINTR`",
            Self::Restart => "`SA_RESTART`",
            Self::NoHandler => "by handlers",
        })
    }
}

impl Row {
    /// Describes where the call is executed, including exceptions, for example `node; home if who is
    /// RUSAGE_CHILDREN`.
    pub fn class_text(&self) -> String {
        let mut text = self.class.to_string();
        for rule in self.rules {
            // Writing to a string cannot fail.
            let _ = write!(text, "; {} if {}", rule.class, rule.when);
        }
        text
    }
}

/// Generates `docs/reference/syscalls.md`, which lists how afield handles each system call.
pub fn markdown() -> String {
    let mut text = String::from(MARKDOWN_HEAD);
    for row in rows() {
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "| {} | `{}` | {} | {} | {} | {} |",
            row.number,
            row.name,
            row.class_text(),
            row.contained(),
            row.restart,
            row.note
        );
    }
    text
}

const MARKDOWN_HEAD: &str = "# System calls

Where each system call of a guest is executed. `afield syscalls --markdown` prints this page.

| class | meaning |
|---|---|
| node | executed by the node's kernel, at native speed |
| file | executed by the node's kernel on home's files, through the FUSE server |
| home | executed at home by the deputy |
| both | executed at home by the deputy, and if that succeeds on the node as well |
| event | afield itself takes part: in the tracer, or in the session (notify) |
| never | not supported on a node: fails with the errno given, and `afield run -v` names it once. A process that may mount, make namespaces, or use `bpf` or `perf` at home is taken there for that call, unless it was started with `--stay` |

Calls that are not listed fail with `ENOSYS`, as on a kernel without them.
The published page is that of x86-64. aarch64 has other numbers and lacks older calls such as `open`; `afield syscalls` lists the local ones.

| interrupted | a signal that arrives while the call blocks |
|---|---|
| no | never ends it |
| `SA_RESTART` | ends it with `EINTR` if its handler lacks that flag; otherwise the call is restarted |
| by handlers | ends it with `EINTR` if it has a handler |
| `EINTR` | ends it with `EINTR` |

| contained | in a [contained job](contained-jobs.md), the call is |
|---|---|
| node | executed by the node's kernel |
| same | handled as its class says |
| inherited | handled as its class says on descriptors from home, and otherwise by the node's kernel |
| init | answered by the job's init if it concerns home |
| own account | executed by the node's kernel, unless the node is lent |
| never | refused |

| number | call | class | contained | interrupted | note |
|---|---|---|---|---|---|
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_forwarded_call_has_a_sound_shape() {
        for row in rows() {
            let shapes = row
                .rules
                .iter()
                .map(|rule| (rule.class, rule.shape.as_ref().unwrap_or(&row.shape)))
                .chain([(row.class, &row.shape)]);
            for (class, shape) in shapes {
                if !matches!(class, Class::Home | Class::Both) {
                    continue;
                }
                for (index, argument) in shape.iter().enumerate() {
                    if let Arg::In(length) | Arg::Out(length) | Arg::InOut(length) = argument {
                        let bytes = length.bytes(&[u64::from(i32::MAX as u32); 6]);
                        assert!(bytes > 0 && bytes <= 1 << 20, "{} argument {index}", row.name);
                        if let Len::Argument { index: counter, .. } = length {
                            assert_eq!(shape[*counter as usize], Arg::Value, "{}", row.name);
                        }
                        if let Len::Pointee { index: counter, .. } = length {
                            assert_eq!(
                                shape[*counter as usize],
                                Arg::InOut(Len::Fixed(4)),
                                "{}",
                                row.name
                            );
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn lengths_follow_their_arguments() {
        let groups = row(nr::GETGROUPS).unwrap();
        let bytes =
            |count: i32, pointer: u64| groups.shape[1].bytes(1, &[count as u32 as u64, pointer, 0, 0, 0, 0]);
        assert_eq!(bytes(3, 0x1000), Some(12));
        assert_eq!(bytes(3, 0), Some(0));
        assert_eq!(bytes(-1, 0x1000), Some(0));
        assert_eq!(bytes(i32::MAX, 0x1000), Some(4 << 16));
    }

    #[test]
    fn classes_depend_on_arguments() {
        let first = |value: u64| [value, 0, 0, 0, 0, 0];
        assert_eq!(
            class_of(nr::CLONE, &first(libc::SIGCHLD as u64)),
            Class::Event(Interception::Trace)
        );
        assert_eq!(
            class_of(nr::CLONE, &first(libc::CLONE_THREAD as u64)),
            Class::Node
        );
        let odd = (libc::CLONE_THREAD | libc::CLONE_NEWUTS) as u64;
        assert_eq!(class_of(nr::CLONE, &first(odd)), Class::Never(Errno::EPERM));
        // The kernel ignores the upper 32 bits.
        assert_eq!(class_of(nr::GETRUSAGE, &first(u64::MAX)), Class::Home);
        assert_eq!(class_of(nr::GETRUSAGE, &first(u64::from(u32::MAX))), Class::Home);
        assert_eq!(class_of(nr::GETRUSAGE, &first(0)), Class::Node);
        assert_eq!(class_of(400, &[0; 6]), Class::Never(Errno::ENOSYS));
        assert_eq!(class_of(u32::MAX, &[0; 6]), Class::Never(Errno::ENOSYS));
    }

    #[test]
    fn notes_fit_a_table() {
        for row in rows() {
            assert!(
                !row.note.contains('|') && !row.note.contains('\n'),
                "{}",
                row.name
            );
            if matches!(row.class, Class::Never(_)) {
                assert!(!row.note.is_empty(), "{} does not say why", row.name);
            }
        }
    }

    #[test]
    fn the_published_list_is_the_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/syscalls.md");
        let published = std::fs::read_to_string(path).unwrap_or_default();
        let has_line =
            |line: &str| published.contains(line.trim_start_matches(|it: char| "| 0123456789".contains(it)));
        let is_current = match afield_linux::arch::NAME {
            "x86_64" => published == markdown(),
            _ => markdown().lines().all(has_line),
        };
        assert!(
            is_current,
            "docs/reference/syscalls.md is not what the table says: run `cargo run -- syscalls --markdown > docs/reference/syscalls.md`"
        );
    }
}
