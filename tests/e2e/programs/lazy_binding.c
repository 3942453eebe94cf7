/* Binds a symbol lazily after a move, in the state that a CPU with other registers would have left.
 *
 * With -DLIBRARY, this is the library that binds. Otherwise it is the program that loads it. The argument selects
 * what precedes the move, for which the program prints a line and then waits for one:
 *
 *   small     The dynamic linker's buffer gets its size for a CPU without AVX.
 *   midway    A binding is in progress, and its buffer lists the AVX-512 and APX components.
 *   stack     A small alternate signal stack is installed.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#ifdef LIBRARY

extern void *_GLOBAL_OFFSET_TABLE_[] __attribute__((visibility("hidden")));
static void (*volatile hook)(void);

static int answer(void) { return 42; }

static void *resolve(void) {
    if (hook)
        hook();
    return answer;
}

int lazy(void) __attribute__((ifunc("resolve")));

void *trampoline(void) { return _GLOBAL_OFFSET_TABLE_[2]; }

int call(void (*while_binding)(void)) {
    hook = while_binding;
    __asm__ volatile("vcmptrueps %%ymm0, %%ymm0, %%ymm0" ::: "xmm0", "memory");
    return lazy() - 42;
}

#else

static char *trampoline;

static void await_move(void) {
    char byte;
    if (write(1, "\n", 1) != 1 || read(0, &byte, 1) < 0)
        _exit(2);
}

static void shrink_buffer(void) {
    char *subtract = memmem(trampoline, 32, "\x48\x2b\x25", 3);
    uint64_t *size = (void *)(subtract + 7 + *(int32_t *)(subtract + 3));
    void *page = (void *)((uintptr_t)size & -4096);
    mprotect(page, 4096, PROT_READ | PROT_WRITE);
    *size = 640;
    mprotect(page, 4096, PROT_READ);
}

static void list_more_components(void) {
    volatile uint64_t *buffer = __builtin_frame_address(0);
    while ((uintptr_t)buffer % 64 || buffer[-1] - (uintptr_t)trampoline > 200)
        buffer++;
    /* Only the compacted format has this list. */
    if (buffer[0x248 / 8])
        buffer[0x248 / 8] |= 0x800e0;
    await_move();
}

int main(int count, char **words) {
    /* This is too small even for a CPU whose largest registers are those of AVX. */
    static char stack[3072];
    void *library = dlopen("./library.so", RTLD_LAZY);
    int (*call)(void (*)(void)) = dlsym(library, "call");
    trampoline = ((void *(*)(void))dlsym(library, "trampoline"))();

    if (!strcmp(words[1], "midway"))
        _exit(call(list_more_components));
    if (!strcmp(words[1], "small"))
        shrink_buffer();
    else
        sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof stack}, NULL);
    await_move();
    _exit(call(NULL));
}

#endif
