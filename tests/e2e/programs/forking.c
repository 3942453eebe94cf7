// Forking while signals arrive. A group signal must reach all members, including one being created.
#include "check.h"

static volatile sig_atomic_t seen;
static void count(int number) {
    (void)number;
    seen++;
}

// Signals a process group whose leader keeps forking. Returns true if no member survives.
static bool ends_whole(int signal_number, int delay) {
    struct gate gate = gate_new();
    int life[2];
    MUST(pipe2(life, O_CLOEXEC));
    pid_t pid = CHILD({
        setpgid(0, 0);
        close(life[0]);
        gate_open(&gate);
        for (int i = 0; i < scaled(50); i++) {
            if (fork() == 0)
                for (;;) pause();
        }
        for (;;) pause();
    });
    close(life[1]);
    gate_wait(&gate);
    usleep(delay);
    MUST(kill(-pid, signal_number));
    int status;
    waitpid(pid, &status, 0);
    // Any survivor would hold the pipe's write end open.
    struct pollfd end = {.fd = life[0]};
    bool whole = poll(&end, 1, 10000) == 1;
    if (!whole)
        kill(-pid, SIGKILL);
    close(life[0]);
    close(gate.ends[0]);
    close(gate.ends[1]);
    return whole && WIFSIGNALED(status) && WTERMSIG(status) == signal_number;
}

int main(void) {
    title("groups end whole");
    int kinds[] = {SIGTERM, SIGINT, SIGKILL};
    for (int kind = 0; kind < 3; kind++) {
        int whole = 0;
        for (int i = 0; i < 40; i++)
            whole += ends_whole(kinds[kind], 97 * i);
        printf("signal %d: %d\n", kinds[kind], whole);
    }

    title("handled while forking");
    signal(SIGUSR1, count);
    signal(SIGUSR2, count);
    struct gate gate = gate_new();
    pid_t parent = getpid();
    pid_t sender = CHILD({
        signal(SIGUSR1, SIG_IGN);
        gate_wait(&gate);
        for (int i = 0; i < scaled(50); i++) {
            kill(parent, SIGUSR1);
            usleep(500);
        }
    });
    gate_open(&gate);
    int good = 0;
    for (int i = 0; i < 60; i++) {
        pid_t pid = fork();
        if (pid == 0)
            _exit(i);
        int status = -1;
        pid_t got;
        while ((got = waitpid(pid, &status, 0)) == -1 && errno == EINTR) {
        }
        good += got == pid && WIFEXITED(status) && WEXITSTATUS(status) == i;
    }
    printf("forks: %d\n", good);
    wait_for("sender", sender);
    HOLDS(seen > 0);
    // A restarted fork must not leave an extra child behind.
    CALL(waitpid(-1, NULL, WNOHANG));

    title("what is blocked does not matter");
    sigset_t set, pending;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR2);
    sigprocmask(SIG_BLOCK, &set, NULL);
    seen = 0;
    kill(parent, SIGUSR2);
    wait_for("child", CHILD({
        sigpending(&pending);
        HOLDS(sigismember(&pending, SIGUSR2));
    }));
    sigpending(&pending);
    HOLDS(sigismember(&pending, SIGUSR2));
    sigprocmask(SIG_UNBLOCK, &set, NULL);
    printf("seen %d\n", (int)seen);

    title("timers do not keep it from forking");
    signal(SIGALRM, count);
    struct itimerval often = {{0, 1000}, {0, 1000}};
    setitimer(ITIMER_REAL, &often, NULL);
    for (good = 0; good < 20; good++) {
        pid_t pid = fork();
        if (pid == 0)
            _exit(0);
        while (waitpid(pid, NULL, 0) == -1 && errno == EINTR) {
        }
    }
    setitimer(ITIMER_REAL, &(struct itimerval){0}, NULL);
    printf("forks: %d\n", good);
    return 0;
}
