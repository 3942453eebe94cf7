//! The stub for aarch64.

std::arch::global_asm!(
    ".pushsection .text.afield_interruptible, \"ax\", @progbits",
    ".p2align 4",
    ".hidden afield_interruptible_call",
    ".globl afield_interruptible_call",
    ".type afield_interruptible_call, @function",
    // x0: the flag, x1: the call's number, x2: its six arguments.
    "afield_interruptible_call:",
    "mov x9, x0",
    "mov x8, x1",
    "ldp x0, x1, [x2]",
    "ldp x4, x5, [x2, #32]",
    "ldp x2, x3, [x2, #16]",
    ".hidden afield_interruptible_look",
    ".globl afield_interruptible_look",
    "afield_interruptible_look:",
    "ldar w10, [x9]",
    "cbnz w10, afield_interruptible_exit",
    "svc #0",
    ".hidden afield_interruptible_done",
    ".globl afield_interruptible_done",
    "afield_interruptible_done:",
    "ret",
    ".hidden afield_interruptible_exit",
    ".globl afield_interruptible_exit",
    "afield_interruptible_exit:",
    "mov x0, #{skipped}",
    "ret",
    ".size afield_interruptible_call, . - afield_interruptible_call",
    ".p2align 4",
    ".hidden afield_signal_return",
    ".globl afield_signal_return",
    "afield_signal_return:",
    "mov x8, #139",
    "svc #0",
    ".popsection",
    skipped = const afield_linux::arch::RESTART_ALWAYS,
);

pub(super) fn instruction_pointer(context: &mut libc::ucontext_t) -> &mut u64 {
    &mut context.uc_mcontext.pc
}
