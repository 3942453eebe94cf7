// Runs instructions on a semaphore's memory with edge-case operands, and prints a digest of the results. Under
// `--spread`, the deputy interprets them, so the CPU is the reference for the interpreter.
#include <fcntl.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/auxv.h>
#include <unistd.h>

typedef unsigned long word;
static const word values[] = {0, 1, 0x7fffffff, 0x180008080, 1UL << 63, -1UL};
enum { COUNT = sizeof values / sizeof *values };

#ifdef __x86_64__
enum { ALL = 0x8d5, LOGIC = 0x8c5, SHIFT = 0xc5 };
#define UNSUPPORTED "lock negq 8(%%rdi)"
// The first store faults, and `pushf` ends the interpretation.
#define EXECUTE(code) \
    __asm__ volatile("sub $128, %%rsp; mov %%rdx, 8(%%rdi); cmp %%rsi, %%rax;" code \
                     "; mov 8(%%rdi), %%rdx; pushf; pop %%rcx; add $128, %%rsp" \
                     : "+a"(a), "+S"(b), "+d"(memory), "=&c"(flags) : "D"(semaphore) : "memory", "cc", "r9")
#else
enum { ALL = 0xf0000000 };
#define UNSUPPORTED "ldp %0, %1, [x9]"
#define EXECUTE(code) \
    __asm__ volatile(".arch_extension lse; add x9, %4, 8; str %2, [x9]; cmp %0, %1;" code "; ldr %2, [x9]; mrs %3, nzcv" \
                     : "+&r"(a), "+&r"(b), "+&r"(memory), "=&r"(flags) : "r"(semaphore) : "memory", "cc", "x9", "x10", "x11")
#endif

// `defined` selects the flags to compare.
#define TRY(defined, code) do { \
    word digest = 0; \
    for (int i = 0; i < COUNT * COUNT; i++) { \
        word a = values[i / COUNT], b = values[i % COUNT], memory = values[i % 5], flags; \
        EXECUTE(code); \
        word results[] = {a, b, memory, flags & defined}; \
        for (int j = 0; j < 4; j++) digest = (digest ^ digest >> 29 ^ results[j]) * 0x100000001b3; \
    } \
    printf("%016lx %s\n", digest, code); \
} while (0)

// Shifts the outcome of a conditional jump into rax.
#define JUMP(condition) "lea (%%rax,%%rax), %%rax; j" condition " 1f; lea 1(%%rax), %%rax; 1:"

static void when_spread(const char *command) {
    if (getenv("SPREAD") && system(command)) exit(1);
}

int main(void) {
    char name[32];
    sprintf(name, "/code%d", getpid());
    sem_t *semaphore = sem_open(name, O_CREAT | O_EXCL, 0600, 0);
    sem_unlink(name);
    when_spread("afield move $PPID node > /dev/null");

#ifdef __x86_64__
    TRY(ALL, "lock cmpxchg %%rsi, 8(%%rdi)");
    TRY(ALL, "lock cmpxchg %%esi, 12(%%rdi)");
    TRY(ALL, "lock xadd %%rsi, 8(%%rdi)");
    TRY(ALL, "lock xadd %%ax, 10(%%rdi); xchg %%esi, 8(%%rdi)");
    TRY(ALL, "lock add %%rax, 8(%%rdi); lock subl $-3, 8(%%rdi)");
    TRY(ALL, "add $-0x1000, %%rax; sub 9(%%rdi), %%sil");
    TRY(ALL, "movq $-2, 8(%%rdi); movb $0x80, 9(%%rdi); cmp $0x7fffffff, %%eax");
    TRY(ALL, "movabs $0xfffffffeffffffff, %%r9; lea -1(%%r9,%%rsi,4), %%rsi; mov $0x80000000, %%eax");
    TRY(ALL, "movzbl 11(%%rdi), %%eax; lea 1(%%rsi), %%esi; jmp 1f; ud2; 1: nop");
    TRY(LOGIC, "xor $0x81, %%sil; or %%eax, 8(%%rdi); and $-9, %%rax");
    TRY(LOGIC, "test %%esi, %%eax");
    TRY(SHIFT, "shr $1, %%esi; shr $32, %%rax");
    TRY(ALL, JUMP("o") JUMP("no") JUMP("b") JUMP("ae") JUMP("e") JUMP("ne") JUMP("be") JUMP("a"));
    TRY(ALL, JUMP("s") JUMP("ns") JUMP("p") JUMP("np") JUMP("l") JUMP("ge") JUMP("le") JUMP("g"));
#else
    TRY(ALL, "ldrb %w0, [x9, 3]; strh %w1, [x9, 6]");
    TRY(ALL, "ldar %w0, [x9]; stlr %1, [x9]");
    TRY(ALL, "1: ldaxr x10, [x9]; cmp x10, %0; b.ne 2f; stlxr w11, %1, [x9]; cbnz w11, 1b; 2: mov %0, x10");
    TRY(ALL, "1: ldxr w10, [x9]; cmp w10, %w0; b.ne 2f; stxr w11, %w1, [x9]; cbnz w11, 1b; 2: mov %0, x10");
    TRY(ALL, "1: ldxr %w0, [x9]; add w10, %w0, %w1; stxr w11, w10, [x9]; cbnz w11, 1b");
    if (getauxval(AT_HWCAP) & HWCAP_ATOMICS) {
        TRY(ALL, "casal %0, %1, [x9]");
        TRY(ALL, "cas %w0, %w1, [x9]");
        TRY(ALL, "ldadd %0, %1, [x9]; swph %w0, %w0, [x9]");
    }
#endif
    when_spread("grep -q afield-semaphore /proc/$PPID/maps");

    // The interpreter lacks this instruction, so the process comes home.
    TRY(ALL, UNSUPPORTED);
    when_spread("afield log | grep -q 'instruction on a semaphore'");
}
