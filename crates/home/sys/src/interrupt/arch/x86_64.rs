//! The stub for x86-64.

std::arch::global_asm!(
    ".pushsection .text.afield_interruptible, \"ax\", @progbits",
    ".p2align 4",
    ".hidden afield_interruptible_call",
    ".globl afield_interruptible_call",
    ".type afield_interruptible_call, @function",
    // rdi: the flag, rsi: the call's number, rdx: its six arguments.
    "afield_interruptible_call:",
    "mov rcx, rdi",
    "mov rax, rsi",
    "mov r11, rdx",
    "mov rdi, [r11]",
    "mov rsi, [r11 + 8]",
    "mov rdx, [r11 + 16]",
    "mov r10, [r11 + 24]",
    "mov r8, [r11 + 32]",
    "mov r9, [r11 + 40]",
    ".hidden afield_interruptible_look",
    ".globl afield_interruptible_look",
    "afield_interruptible_look:",
    "cmp dword ptr [rcx], 0",
    "jne afield_interruptible_exit",
    "syscall",
    ".hidden afield_interruptible_done",
    ".globl afield_interruptible_done",
    "afield_interruptible_done:",
    "ret",
    ".hidden afield_interruptible_exit",
    ".globl afield_interruptible_exit",
    "afield_interruptible_exit:",
    "mov rax, {skipped}",
    "ret",
    ".size afield_interruptible_call, . - afield_interruptible_call",
    ".p2align 4",
    ".hidden afield_signal_return",
    ".globl afield_signal_return",
    "afield_signal_return:",
    "mov eax, 15",
    "syscall",
    ".popsection",
    skipped = const afield_linux::arch::RESTART_ALWAYS,
);

pub(super) fn instruction_pointer(context: &mut libc::ucontext_t) -> &mut i64 {
    &mut context.uc_mcontext.gregs[libc::REG_RIP as usize]
}
