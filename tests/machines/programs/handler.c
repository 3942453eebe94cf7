// `handler call|computation`: each line of input alternately enters and leaves an SA_NODEFER signal handler. The handler
// interrupts a system call with data in an SSE register, or a computation with data in an AVX register.
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void handle(int number) {
    puts("in the handler");
    getchar();
}

int main(int count, char **arguments) {
    setlinebuf(stdout);
    sigaction(SIGTRAP, &(struct sigaction){.sa_handler = handle, .sa_flags = SA_NODEFER}, NULL);
    for (puts("ready"); getchar() != EOF;) {
        long data[4] = {1, 2, 3, 4}, call = SYS_kill;
        if (!strcmp(arguments[1], "call"))
            __asm__ volatile("movdqu %0, %%xmm7; syscall; movdqu %%xmm7, %0"
                             : "+m"(data), "+a"(call)
                             : "D"(getpid()), "S"(SIGTRAP)
                             : "rcx", "r11", "xmm7");
        else
            __asm__ volatile("vmovdqu %0, %%ymm7; int3; vmovdqu %%ymm7, %0; vzeroupper" : "+m"(data) : : "xmm7");
        puts(data[0] == 1 && data[3] == 4 ? "intact" : "damaged");
    }
    return 7;
}
