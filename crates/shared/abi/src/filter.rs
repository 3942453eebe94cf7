//! The sandbox's seccomp filter, generated from the system-call table.
//!
//! The program checks the architecture and then does a binary search on the call number, about ten
//! instructions per call. If the verdict does not depend on arguments, only the architecture and number are
//! loaded. The kernel caches such calls in a bitmap if they are allowed, and then skips the filter entirely.

use afield_linux::Errno;
use afield_linux::arch::{FOREIGN_CALL_BIT, PAGE_BYTES_MIN, nr};
use afield_linux::seccomp::{Action, Filter, INSTRUCTIONS_MAX, Word};

use crate::syscalls::{Class, Interception, MARKED_SEEK, NUMBERS, Row, SHARED_STATE_CALLS, Test, row};

/// Options that make the guests' seccomp filter intercept additional system calls.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterOptions {
    /// The descriptor numbers of the regular files that guests inherit from home. Home keeps their offsets,
    /// so `lseek` on them raises a seccomp user notification. With more than 64 descriptors, every `lseek`
    /// does.
    pub seekable: Vec<u32>,
    /// Whether file owners' user and group IDs must be translated between home and the sandbox. If so, the
    /// `stat` and `chown` families are intercepted.
    pub correct_owners: bool,
    /// Whether guests have an `RLIMIT_FSIZE`. If so, afield intercepts the system calls that can exceed the
    /// limit, such as `write`.
    pub limit_files: bool,
    /// Whether the System V IPC and POSIX message queue calls in [`IPC_CALLS`] raise a seccomp user
    /// notification.
    /// So does a `futex` call that could refer to a [semaphore at home](crate::semaphore).
    pub notify_ipc: bool,
    /// Whether the job inherits a directory or `epoll` instance that stays at home. If so, [`SHARED_STATE_CALLS`] are traced.
    pub trace_shared: bool,
}

/// The System V IPC calls that take a key or ID, plus `mq_open` and `mq_unlink`.
pub const IPC_CALLS: [u32; 13] = [
    nr::SHMGET,
    nr::SHMAT,
    nr::SHMCTL,
    nr::SEMGET,
    nr::SEMOP,
    nr::SEMTIMEDOP,
    nr::SEMCTL,
    nr::MSGGET,
    nr::MSGSND,
    nr::MSGRCV,
    nr::MSGCTL,
    nr::MQ_OPEN,
    nr::MQ_UNLINK,
];

/// The system calls that the node intercepts with ptrace if a guest has an `RLIMIT_FSIZE`. Each call can
/// extend a file, and takes the descriptor as its first argument.
///
/// `sendfile` is omitted: it raises a seccomp notification, which takes precedence over a ptrace stop.
pub const FILE_WRITES: [u32; 7] = [
    nr::WRITE,
    nr::WRITEV,
    nr::PWRITE64,
    nr::PWRITEV,
    nr::PWRITEV2,
    nr::FTRUNCATE,
    nr::FALLOCATE,
];

/// Maximum number of descriptors for which the seccomp filter can intercept `lseek` selectively. If
/// [`FilterOptions::seekable`] lists more, the filter intercepts every `lseek`.
pub const SEEKABLE_MAX: usize = 64;

/// The numbers between which shells copy descriptors for each redirection. If a job inherits any regular file, `lseek` is
/// intercepted on these too, so that shells need no filter for all descriptors.
pub const REDIRECTED: [u32; 6] = [1, 2, 10, 11, 12, 13];

/// The argument bits that rule out a semaphore in a `futex` call: a semaphore is at the start of a page, and its
/// futex is not private.
const OTHER_FUTEX: [(usize, u32); 2] = [
    (1, libc::FUTEX_PRIVATE_FLAG as u32),
    (0, (PAGE_BYTES_MIN - crate::semaphore::BYTES) as u32),
];

impl FilterOptions {
    /// Returns where a system call is executed, or how it is intercepted, under these filter options.
    pub fn class_of(&self, number: u32, arguments: &[u64; 6]) -> Class {
        if number == nr::LSEEK && self.is_seekable(arguments[0] as u32) {
            return Class::Event(Interception::Notify);
        }

        let is_clear = |(index, mask): (usize, u32)| arguments[index] as u32 & mask == 0;
        let is_ipc =
            IPC_CALLS.contains(&number) || number == nr::FUTEX && OTHER_FUTEX.into_iter().all(is_clear);
        match row(number) {
            Some(row) if row.owners && self.correct_owners => Class::Event(Interception::Notify),
            Some(_) if self.notify_ipc && is_ipc => Class::Event(Interception::Notify),
            Some(row) if self.traces(number) && row.class(arguments) == row.class => {
                Class::Event(Interception::Trace)
            }
            Some(row) => row.class(arguments),
            None => Class::Never(Errno::ENOSYS),
        }
    }

    fn traces(&self, number: u32) -> bool {
        self.limit_files && FILE_WRITES.contains(&number)
            || self.trace_shared && SHARED_STATE_CALLS.contains(&number)
    }

    fn is_seekable(&self, descriptor: u32) -> bool {
        self.seekable.len() > SEEKABLE_MAX || self.seekable.contains(&descriptor)
    }

    /// Returns how the seccomp filter decides on system call `number`: by a fixed verdict, or by testing
    /// arguments.
    fn leaf(&self, number: u32) -> Leaf {
        let Some(row) = row(number) else {
            return Leaf::Return(Action::Notify);
        };
        if number == nr::LSEEK && !self.seekable.is_empty() {
            if self.seekable.len() > SEEKABLE_MAX {
                return Leaf::Return(Action::Notify);
            }
            return Leaf::Seek;
        }
        if number == nr::FUTEX && self.notify_ipc {
            return Leaf::Futex;
        }
        if row.owners && self.correct_owners || self.notify_ipc && IPC_CALLS.contains(&number) {
            return Leaf::Return(Action::Notify);
        }
        let default = match self.traces(number) {
            true => Action::Trace,
            false => action_for(row.class),
        };
        if row.rules.iter().all(|rule| action_for(rule.class) == default) {
            return Leaf::Return(default);
        }
        Leaf::Rules(row, default)
    }
}

/// Returns whether a call is meant for the listener even without any [`FilterOptions`].
pub fn always_notifies(number: u32, arguments: &[u64; 6]) -> bool {
    action_for(FilterOptions::default().class_of(number, arguments)) == Action::Notify
}

pub(crate) fn action_for(class: Class) -> Action {
    match class {
        Class::Node | Class::File => Action::Allow,
        Class::Home | Class::Both | Class::Never(_) | Class::Event(Interception::Notify) => Action::Notify,
        Class::Event(Interception::Trace) => Action::Trace,
    }
}

/// The seccomp filter's handling of one range of system call numbers. The filter finds the range by binary
/// search, then returns a fixed verdict or tests the call's arguments.
#[derive(Clone, Copy)]
enum Leaf {
    /// A fixed verdict, regardless of arguments.
    Return(Action),
    /// The seccomp verdict depends on the call's arguments, as specified by this row of the system call
    /// table. The action applies if no rule does.
    Rules(&'static Row, Action),
    /// Intercept `lseek` only on the descriptor numbers of files inherited from home. Home keeps those files'
    /// offsets.
    Seek,
    /// Intercept `futex` unless [`OTHER_FUTEX`] applies.
    Futex,
}

impl Leaf {
    fn merges_with(self, other: Self) -> bool {
        matches!((self, other), (Self::Return(one), Self::Return(two)) if one == two)
    }
}

/// Builds the seccomp filter for a sandbox's guests.
///
/// Foreign-architecture and x32 system calls raise a user notification, so that afield can reject and report
/// them.
pub fn build(options: &FilterOptions) -> Filter {
    // (first number, leaf); each range extends to the start of the next. The last range covers all numbers
    // past the end of the table, including x32 calls.
    let mut segments: Vec<(u32, Leaf)> = Vec::new();
    for number in 0..=NUMBERS as u32 {
        let leaf = options.leaf(number);
        if !segments.last().is_some_and(|(_, last)| last.merges_with(leaf)) {
            segments.push((number, leaf));
        }
    }
    const { assert!(NUMBERS < FOREIGN_CALL_BIT as usize) };

    let fragments = segments
        .into_iter()
        .map(|(first, leaf)| (first, fragment(leaf, options)));
    let filter = Filter::new(Action::Notify).search(&fragments.collect::<Vec<_>>());
    assert!(
        filter.instructions().len() <= INSTRUCTIONS_MAX,
        "the table outgrew one filter"
    );
    filter
}

fn fragment(leaf: Leaf, options: &FilterOptions) -> Filter {
    let mut filter = Filter::default();
    match leaf {
        Leaf::Return(action) => filter.otherwise(action),
        Leaf::Seek => {
            filter.rule(&[Word::argument(5).is(MARKED_SEEK)], Action::Notify);
            for &descriptor in &options.seekable {
                filter.rule(&[Word::argument(0).is(descriptor)], Action::Notify);
            }
            filter.otherwise(Action::Allow)
        }
        Leaf::Futex => {
            for (index, mask) in OTHER_FUTEX {
                filter.rule(&[Word::argument(index).has_any(mask)], Action::Allow);
            }
            filter.otherwise(Action::Notify)
        }
        Leaf::Rules(row, default) => by_rules(Filter::default(), row, default, action_for),
    }
}

/// Tests the arguments of a call as its row does.
pub(crate) fn by_rules(
    mut filter: Filter,
    row: &Row,
    default: Action,
    action_for: fn(Class) -> Action,
) -> Filter {
    for rule in row.rules {
        let argument = Word::argument(rule.argument.into());
        let mut add = |test| filter.rule(&[test], action_for(rule.class));
        match rule.test {
            Test::Equal(value) => add(argument.is(value)),
            Test::Any(values) => values.iter().for_each(|&value| add(argument.is(value))),
            Test::MaskSet(mask) => add(argument.has_any(mask)),
            Test::MaskClear(mask) => add(!argument.has_any(mask)),
        }
    }
    filter.otherwise(default)
}

#[cfg(test)]
mod tests {
    use afield_linux::arch::AUDIT_ARCH;

    use super::*;
    use crate::syscalls::rows;

    // Offsets in `struct seccomp_data`.
    const OFFSET_NUMBER: u32 = 0;
    const OFFSET_ARCH: u32 = 4;
    const OFFSET_ARGUMENTS: u32 = 16;

    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const JUMP: u16 = (libc::BPF_JMP | libc::BPF_JA) as u16;
    const JUMP_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const JUMP_AT_LEAST: u16 = (libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16;
    const JUMP_SET: u16 = (libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

    /// `struct seccomp_data`, as 32-bit words.
    struct Data {
        number: u32,
        arch: u32,
        arguments: [u64; 6],
    }

    impl Data {
        fn word(&self, offset: u32) -> u32 {
            match offset {
                OFFSET_NUMBER => self.number,
                OFFSET_ARCH => self.arch,
                16..64 if offset.is_multiple_of(4) => {
                    let argument = self.arguments[(offset as usize - 16) / 8];
                    (argument >> (8 * (offset % 8))) as u32
                }
                _ => panic!("load from offset {offset}"),
            }
        }
    }

    /// Result of running a BPF program: the verdict, the number of instructions executed, and whether
    /// arguments were loaded.
    struct Run {
        value: u32,
        steps: usize,
        loaded_arguments: bool,
    }

    fn run(program: &Filter, data: &Data) -> Run {
        let (mut at, mut accumulator, mut steps, mut looked) = (0usize, 0u32, 0, false);
        loop {
            let libc::sock_filter { code, jt, jf, k } = program.instructions()[at];
            at += 1;
            steps += 1;
            let condition = match code {
                LOAD => {
                    looked |= k >= OFFSET_ARGUMENTS;
                    accumulator = data.word(k);
                    continue;
                }
                JUMP => {
                    at += k as usize;
                    continue;
                }
                RETURN => {
                    return Run {
                        value: k,
                        steps,
                        loaded_arguments: looked,
                    };
                }
                JUMP_EQUAL => accumulator == k,
                JUMP_AT_LEAST => accumulator >= k,
                JUMP_SET => accumulator & k != 0,
                other => panic!("instruction {other:#x}"),
            };
            at += usize::from(if condition { jt } else { jf });
        }
    }

    fn expected(class: Class) -> u32 {
        match class {
            Class::Node | Class::File => libc::SECCOMP_RET_ALLOW,
            Class::Event(Interception::Trace) => libc::SECCOMP_RET_TRACE,
            _ => libc::SECCOMP_RET_USER_NOTIF,
        }
    }

    /// Returns system call argument values for testing the seccomp filter. They include each constant in the
    /// filter's rules, the neighboring values, and variants with upper bits set.
    fn interesting() -> Vec<u64> {
        let mut values = vec![0, 1, 2, 3, 7, u64::from(u32::MAX), u64::MAX, 1 << 31, 1 << 32];
        for rule in rows().flat_map(|row| row.rules) {
            let mentioned: Vec<u32> = match rule.test {
                Test::Equal(value) | Test::MaskSet(value) | Test::MaskClear(value) => vec![value],
                Test::Any(values) => values.to_vec(),
            };
            for value in mentioned {
                let value = u64::from(value);
                values.extend([
                    value,
                    value + 1,
                    value.wrapping_sub(1),
                    value | 1 << 32,
                    value | 1 << 63,
                ]);
                values.extend((0..32).map(|bit| value & 1 << bit));
            }
        }
        values.extend([
            libc::CLONE_THREAD as u64 | libc::CLONE_VM as u64,
            libc::SIGCHLD as u64,
        ]);
        values.sort_unstable();
        values.dedup();
        values
    }

    fn options() -> Vec<FilterOptions> {
        vec![
            FilterOptions::default(),
            FilterOptions {
                seekable: vec![0, 1, 2, 255, 1 << 20],
                correct_owners: true,
                limit_files: false,
                notify_ipc: false,
                trace_shared: false,
            },
            FilterOptions {
                seekable: (0..SEEKABLE_MAX as u32).collect(),
                correct_owners: false,
                limit_files: true,
                notify_ipc: true,
                trace_shared: true,
            },
            FilterOptions {
                seekable: (0..4096).collect(),
                correct_owners: true,
                limit_files: true,
                notify_ipc: true,
                trace_shared: true,
            },
        ]
    }

    #[test]
    fn the_filter_agrees_with_the_table() {
        let values = interesting();
        for options in options() {
            let program = build(&options);
            let check = |number: u32, arguments: [u64; 6]| {
                let data = Data {
                    number,
                    arch: AUDIT_ARCH,
                    arguments,
                };
                let class = options.class_of(number, &arguments);
                assert_eq!(
                    run(&program, &data).value,
                    expected(class),
                    "call {number} {arguments:x?} is {class:?} ({options:?})"
                );
            };
            for number in
                (0..NUMBERS as u32 + 50).chain([1 << 16, FOREIGN_CALL_BIT - 1, i32::MAX as u32, u32::MAX])
            {
                for &value in &values {
                    for index in 0..3 {
                        let mut arguments = [0; 6];
                        arguments[index] = value;
                        check(number, arguments);
                        check(number, [value; 6]);
                    }
                }
            }
            // Test pairs of values, for rows whose rules check more than one argument.
            for &one in &values {
                for &two in &values {
                    check(nr::PRLIMIT64, [one, two, 0, 0, 0, 0]);
                }
            }
        }
    }

    #[test]
    fn foreign_calls_never_pass() {
        let program = build(&FilterOptions::default());
        for number in 0..NUMBERS as u32 + 50 {
            // x32, and i386.
            for (number, arch) in [(number | FOREIGN_CALL_BIT, AUDIT_ARCH), (number, 0x4000_0003)] {
                let data = Data {
                    number,
                    arch,
                    arguments: [0; 6],
                };
                assert_eq!(run(&program, &data).value, libc::SECCOMP_RET_USER_NOTIF);
            }
        }
    }

    #[test]
    fn allowed_calls_are_cheap() {
        let program = build(&FilterOptions::default());
        for row in rows().filter(|row| row.rules.is_empty() && matches!(row.class, Class::Node | Class::File))
        {
            let data = Data {
                number: row.number,
                arch: AUDIT_ARCH,
                arguments: [0; 6],
            };
            let run = run(&program, &data);
            assert!(
                !run.loaded_arguments,
                "{} is not in the kernel's bitmap",
                row.name
            );
            assert!(run.steps <= 16, "{} takes {} instructions", row.name, run.steps);
        }
    }

    #[test]
    fn filters_are_well_below_the_size_limit() {
        for options in options() {
            let length = build(&options).instructions().len();
            assert!(length < INSTRUCTIONS_MAX / 4, "{length} instructions");
        }
    }
}
