// What the test programs do differently on each architecture.
#ifndef ARCH_H
#define ARCH_H

#include <elf.h>
#include <errno.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/ucontext.h>
#include <sys/uio.h>
#include <sys/user.h>

#if defined __x86_64__

#define KERNEL_LARGEFILE 0100000
#define BREAKPOINT "int3"
#define PRIVILEGED_INSTRUCTION "hlt"
// No CPU has the first instruction. The second is the one that is meant to raise SIGILL.
#define INVALID_INSTRUCTION ".byte 0x06, 0x90"
#define TRAP_INSTRUCTION "ud2"
#define INVALID_INSTRUCTION_BYTES 2
#define INVALID_INSTRUCTION_CODE ILL_ILLOPN
#define TO_VECTOR "movq %0, %%xmm15"
#define FROM_VECTOR "movq %%xmm15, %0"
#define FLOAT_CONTROL() __builtin_ia32_stmxcsr()
#define RARE_VDSO_FUNCTION "getcpu"

#define CONTEXT_PC(context) (((ucontext_t *)(context))->uc_mcontext.gregs[REG_RIP])
#define PC rip
#define CALL_NUMBER orig_rax
#define FIRST_ARGUMENT rdi
#define SECOND_ARGUMENT rsi

static inline long get_registers(pid_t tid, struct user_regs_struct *registers) { return ptrace(PTRACE_GETREGS, tid, 0, registers); }

static inline bool is_call_entry(const struct user_regs_struct *registers) { return (long)registers->rax == -ENOSYS; }

// Skips the call that a tracee is entering.
static inline void fail_call(pid_t tid, struct user_regs_struct registers, int error) {
    registers.orig_rax = -1;
    registers.rax = -error;
    ptrace(PTRACE_SETREGS, tid, 0, &registers);
}

#elif defined __aarch64__

#define KERNEL_LARGEFILE 0400000
#define BREAKPOINT "brk #0"
#define PRIVILEGED_INSTRUCTION "msr daifset, #2"
#define INVALID_INSTRUCTION ".inst 0x02000000"
#define TRAP_INSTRUCTION "udf #0"
#define INVALID_INSTRUCTION_BYTES 4
#define INVALID_INSTRUCTION_CODE ILL_ILLOPC
#define TO_VECTOR "fmov d15, %0"
#define FROM_VECTOR "fmov %0, d15"
#define FLOAT_CONTROL() __builtin_aarch64_get_fpcr()
#define RARE_VDSO_FUNCTION "getres"

#define CONTEXT_PC(context) (((ucontext_t *)(context))->uc_mcontext.pc)
#define PC pc
#define CALL_NUMBER regs[8]
#define FIRST_ARGUMENT regs[0]
#define SECOND_ARGUMENT regs[1]

// No call has these numbers.
#define SYS_open 10000
#define SYS_readlink 10001

static inline long get_registers(pid_t tid, struct user_regs_struct *registers) {
    return ptrace(PTRACE_GETREGSET, tid, NT_PRSTATUS, &(struct iovec){registers, sizeof *registers});
}

static inline bool is_call_entry(const struct user_regs_struct *registers) { return registers->regs[7] == 0; }

static inline void fail_call(pid_t tid, struct user_regs_struct registers, int error) {
    registers.regs[0] = -error;
    ptrace(PTRACE_SETREGSET, tid, NT_PRSTATUS, &(struct iovec){&registers, sizeof registers});
    ptrace(PTRACE_SETREGSET, tid, NT_ARM_SYSTEM_CALL, &(struct iovec){&(int){-1}, sizeof(int)});
}

#endif
#endif
