// How a process learns of its children's exits, and the state that it observes afterwards. Each case runs in
// a fresh process that has made no other query about its children.
#include "check.h"

#define TIMES 40

// Runs a case repeatedly and prints whether it held always, sometimes or never.
static void check(const char *what, bool (*holds)(void)) {
    int count = 0;
    for (int i = 0; i < TIMES; i++) {
        pid_t pid = CHILD(_exit(holds() ? 0 : 1));
        int status = 1;
        if (waitpid(pid, &status, 0) == pid && status == 0)
            count++;
    }
    printf("%s: %s\n", what, count == TIMES ? "always" : count ? "sometimes" : "never");
}

static bool is_gone(pid_t pid) { return kill(pid, 0) == -1 && errno == ESRCH && state_of(pid) == '?'; }

static bool gone_when_waited_for(void) {
    pid_t pid = CHILD(_exit(3));
    int status = 0;
    return waitpid(pid, &status, 0) == pid && WEXITSTATUS(status) == 3 && is_gone(pid) &&
           wait(&status) == -1 && errno == ECHILD;
}

// A reaped child's locks have been released.
static bool locks_are_free(void) {
    int fd = open("locked", O_RDWR | O_CREAT, 0600);
    struct flock all = {.l_type = F_WRLCK};
    pid_t pid = CHILD(_exit(fcntl(fd, F_SETLK, &all) ? 1 : 0));
    int status = 1;
    return wait(&status) == pid && status == 0 && fcntl(fd, F_SETLK, &all) == 0;
}

static volatile pid_t told;
static void tell(int signal, siginfo_t *info, void *context) {
    (void)signal, (void)context;
    told = info->si_code == CLD_EXITED && info->si_status == 5 && info->si_uid == getuid() ? info->si_pid : -1;
}

static sigset_t children_blocked(void) {
    sigset_t set, old;
    sigemptyset(&set);
    sigaddset(&set, SIGCHLD);
    sigprocmask(SIG_BLOCK, &set, &old);
    return old;
}

// After SIGCHLD, the child is waitable with any wait options.
static bool signalled(int options) {
    struct sigaction action = {.sa_sigaction = tell, .sa_flags = SA_SIGINFO};
    sigaction(SIGCHLD, &action, NULL);
    sigset_t open = children_blocked();
    pid_t pid = CHILD(_exit(5));
    while (!told)
        sigsuspend(&open);
    return told == pid && waitpid(-1, NULL, options | WNOHANG) == pid && is_gone(pid);
}
static bool ended_when_signalled(void) { return signalled(0); }
static bool ended_when_signalled_and_asked_for_stops(void) { return signalled(WUNTRACED | WCONTINUED); }

// SIGCHLD is already pending when `wait` returns.
static bool signalled_when_waited_for(void) {
    children_blocked();
    pid_t pid = CHILD(_exit(6));
    sigset_t pending;
    siginfo_t info;
    if (wait(NULL) != pid || sigpending(&pending) || !sigismember(&pending, SIGCHLD))
        return false;
    return sigwaitinfo(&pending, &info) == SIGCHLD && info.si_pid == pid && info.si_status == 6;
}

static bool a_zombie_until_waited_for(void) {
    siginfo_t info = {0};
    pid_t pid = CHILD(_exit(7));
    if (waitid(P_PID, pid, &info, WEXITED | WNOWAIT) || info.si_pid != pid || info.si_status != 7)
        return false;
    return state_of(pid) == 'Z' && waitpid(pid, NULL, WNOHANG) == pid && is_gone(pid);
}

static void *wait_for_any(void *found) {
    *(pid_t *)found = wait(NULL);
    return NULL;
}

// Concurrently waiting threads each reap a different child.
static bool one_for_each_thread(void) {
    struct gate gate = gate_new();
    pid_t pids[2], found[3];
    pthread_t threads[3];
    for (int i = 0; i < 2; i++)
        pids[i] = CHILD(gate_wait(&gate); _exit(0));
    for (int i = 0; i < 3; i++)
        pthread_create(&threads[i], NULL, wait_for_any, &found[i]);
    gate_open(&gate);
    gate_open(&gate);
    int sum = 0, none = 0;
    for (int i = 0; i < 3; i++) {
        pthread_join(threads[i], NULL);
        sum += (found[i] == pids[0]) + 2 * (found[i] == pids[1]);
        none += found[i] == -1;
    }
    return sum == 3 && none == 1;
}

static void nothing(int signal) { (void)signal; }

// A signal interrupts `wait` unless its handler has SA_RESTART.
static bool interrupted(int flags) {
    struct gate gate = gate_new();
    struct sigaction action = {.sa_handler = nothing, .sa_flags = flags};
    sigaction(SIGUSR1, &action, NULL);
    pid_t parent = getpid();
    pid_t pid = CHILD({
        until_state(parent, 'S');
        kill(parent, SIGUSR1);
        gate_wait(&gate);
    });
    if (!flags && (wait(NULL) != -1 || errno != EINTR))
        return false;
    gate_open(&gate);
    return wait(NULL) == pid;
}
static bool interrupted_without_restart(void) { return interrupted(0); }
static bool not_interrupted_with_restart(void) { return interrupted(SA_RESTART); }

// A parent killed by the same group signal as its child never observes the child's exit.
static bool no_survivor_of_a_group(void) {
    struct gate ready = gate_new(), gone = gate_new();
    pid_t pid = CHILD({
        setpgid(0, 0);
        pid_t child = CHILD({
            gate_open(&ready);
            pause();
        });
        waitpid(child, NULL, 0);
        gate_open(&gone);
    });
    gate_wait(&ready);
    kill(-pid, SIGTERM);
    int status = 0;
    waitpid(pid, &status, 0);
    struct pollfd heard = {gone.ends[0], POLLIN, 0};
    return WIFSIGNALED(status) && WTERMSIG(status) == SIGTERM && poll(&heard, 1, 0) == 0;
}

static long microseconds(const struct rusage *usage) {
    return 1000000 * (usage->ru_utime.tv_sec + usage->ru_stime.tv_sec) + usage->ru_utime.tv_usec + usage->ru_stime.tv_usec;
}

// A grandchild's resource usage propagates upward as each parent reaps its child.
static bool usage_is_handed_on(void) {
    struct rusage usage, children;
    pid_t pid = CHILD({
        CHILD(for (volatile long i = 0; i < 10000000; i++));
        wait(NULL);
    });
    return wait4(pid, NULL, 0, &usage) == pid && getrusage(RUSAGE_CHILDREN, &children) == 0 && microseconds(&usage) > 5000 &&
           microseconds(&children) == microseconds(&usage);
}

int main(int count, char **arguments) {
    if (count > 1) {
        // Children remain waitable across `execve`.
        int status = 0;
        return wait(&status) == atoi(arguments[1]) && WEXITSTATUS(status) == 8 ? 0 : 1;
    }
    check("gone when waited for", gone_when_waited_for);
    check("locks are free", locks_are_free);
    check("ended when signalled", ended_when_signalled);
    check("ended when signalled and asked for stops", ended_when_signalled_and_asked_for_stops);
    check("signalled when waited for", signalled_when_waited_for);
    check("a zombie until waited for", a_zombie_until_waited_for);
    check("one for each thread", one_for_each_thread);
    check("interrupted without restart", interrupted_without_restart);
    check("not interrupted with restart", not_interrupted_with_restart);
    check("no survivor of a group", no_survivor_of_a_group);
    check("usage is handed on", usage_is_handed_on);
    pid_t pid = CHILD({
        char number[16];
        siginfo_t info;
        snprintf(number, sizeof number, "%d", CHILD(_exit(8)));
        waitid(P_ALL, 0, &info, WEXITED | WNOWAIT);
        execl("/proc/self/exe", "ends", number, NULL);
    });
    wait_for("another program", pid);
}
