//! System calls one by one, and what happens if one is unsupported or denied (`docs/reference/syscalls.md`).

mod denied;
mod generated;
mod old_kernels;
mod probes;
mod programs;
