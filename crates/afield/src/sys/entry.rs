//! The program's entry point.

use std::ffi::{c_char, c_int};
use std::panic::catch_unwind;

use crate::command;
use crate::failure::EXIT_INTERNAL;

/// The entry point called by the C library. Arguments are read through `std::env`, which glibc initializes
/// before `main`. Panics are caught here, after the panic hook has reported them.
// SAFETY: this is the program's only `main` symbol, and it has the signature that the C library expects.
#[unsafe(no_mangle)]
extern "C" fn main(_count: c_int, _arguments: *const *const c_char) -> c_int {
    catch_unwind(command::main).unwrap_or(EXIT_INTERNAL).into()
}
