//! The program's entry point.

use std::ffi::{c_char, c_int};

use crate::command;

/// The entry point called by the C library. Arguments are read through `std::env`, which glibc initializes
/// before `main`.
// SAFETY: this is the program's only `main` symbol, and it has the signature that the C library expects.
#[unsafe(no_mangle)]
extern "C" fn main(_count: c_int, _arguments: *const *const c_char) -> c_int {
    afield_proto::panic::exit_on_panic();
    afield_sync::set_up_stalls();
    afield_pause_points::set_up().unwrap_or_else(command::main).into()
}
