//! Definitions that each architecture's table of system calls uses.
//!
//! Every name in [`nr`](super::nr) exists everywhere. Portable code may therefore match an older call such as `open`, but must also
//! match its successor, and may make only that.

use super::CALLS;

/// No native call has this bit in its number. The calls of x32 have it, which shares x86-64's `AUDIT_ARCH`, and so do those that
/// the architecture lacks.
pub const FOREIGN_CALL_BIT: u32 = 0x4000_0000;

/// Returns whether this architecture has the call that a constant in [`nr`](super::nr) names.
pub const fn has_call(number: u32) -> bool {
    number & FOREIGN_CALL_BIT == 0
}

/// Returns the name of the call that the C library makes for `name`, which is one of those that afield uses.
pub(crate) fn call_in_use(name: &'static str) -> &'static str {
    match name {
        _ if CALLS.iter().any(|call| call.name == name) => name,
        "dup2" => "dup3",
        "mkdir" => "mkdirat",
        "open" => "openat",
        "rename" => "renameat",
        "unlink" => "unlinkat",
        _ => name,
    }
}

/// Defines a number constant for each system call, and the table of call names. Absent calls follow a semicolon.
macro_rules! calls {
    ($($number:literal $constant:ident $name:literal)* $(; $($absent:ident)*)?) => {
        /// System call numbers.
        pub mod nr {
            #![allow(missing_docs)]
            $(pub const $constant: u32 = $number;)*
            $(
                #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
                enum Absent { $($absent),* }
                $(pub const $absent: u32 = $crate::arch::FOREIGN_CALL_BIT | Absent::$absent as u32;)*
            )?
        }

        /// All system calls and their names, sorted by number.
        pub const CALLS: &[$crate::arch::CallName] = &[$($crate::arch::CallName { number: $number, name: $name }),*];
    };
}

pub(super) use calls;
