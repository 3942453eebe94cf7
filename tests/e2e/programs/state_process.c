// Probes for the rows of crates/shared/abi/src/state/process.rs.
#include "state.h"
#include "arch.h"

#include <fenv.h>
#include <grp.h>
#include <dlfcn.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/keyctl.h>
#include <linux/landlock.h>
#include <linux/membarrier.h>
#include <linux/seccomp.h>
#include <linux/securebits.h>
#include <sched.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/fsuid.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/times.h>
#include <sys/ptrace.h>
#include <sys/rseq.h>
#include <sys/socket.h>

enum { SET_MDWE = 65, SET_MEMORY_MERGE = 67, GET_MEMORY_MERGE };

static pthread_barrier_t barrier;

// In a thread of move_with_thread(): returns after the move.
static void await_move(void) {
    pthread_barrier_wait(&barrier);
    pthread_barrier_wait(&barrier);
}

static void *call_function(void *function) {
    ((void (*)(void))function)();
    return NULL;
}

static void move_with_thread(void (*function)(void)) {
    pthread_t thread;
    pthread_barrier_init(&barrier, NULL, 2);
    pthread_create(&thread, NULL, call_function, function);
    pthread_barrier_wait(&barrier);
    move_here();
    pthread_barrier_wait(&barrier);
    pthread_join(thread, NULL);
    puts("joined");
}

static sigset_t block(int signal) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, signal);
    pthread_sigmask(SIG_BLOCK, &set, NULL);
    return set;
}

// Prints and removes the pending instances of a signal.
static void drain(int signal) {
    sigset_t set = block(signal);
    siginfo_t info;
    while (sigtimedwait(&set, &info, &(struct timespec){0}) > 0)
        printf("signal %d, code %d, value %d\n", signal, info.si_code, info.si_value.sival_int);
    printf("no more of signal %d\n", signal);
}

static volatile sig_atomic_t handled;
static void count_signal(int signal) { handled++; }

PROBE(IDENTITY) {
    pid_t pid = getpid(), parent = getppid(), group = getpgrp(), session = getsid(0);
    move_here();
    HOLDS(pid == getpid() && pid == gettid() && parent == getppid() && group == getpgrp() && session == getsid(0));
}

PROBE(CHILDREN) {
    pid_t running = CHILD(pause()), exited = CHILD(exit(3));
    MUST(waitid(P_PID, exited, &(siginfo_t){0}, WEXITED | WNOWAIT));
    move_here();
    wait_for("exited", exited);
    kill(running, SIGTERM);
    wait_for("running", running);
}

PROBE(CHILDREN__none) {
    block(SIGCHLD);
    move_here();
    CALL(waitpid(-1, NULL, __WALL));
    drain(SIGCHLD);
}

PROBE(CHILDREN__no_zombies) {
    MUST(sigaction(SIGCHLD, &(struct sigaction){.sa_flags = SA_NOCLDWAIT}, NULL));
    move_here();
    CHILD();
    WORKS(wait(NULL));
}

PROBE(REAPING) {
    MUST(prctl(PR_SET_CHILD_SUBREAPER, 1));
    MUST(prctl(PR_SET_PDEATHSIG, SIGUSR2));
    move_here();
    int value;
    CALL((prctl(PR_GET_CHILD_SUBREAPER, &value), value));
    CALL((prctl(PR_GET_PDEATHSIG, &value), value));
}

static void *sleep_forever(void *unused) {
    for (;;)
        pause();
}

// Moves a stopped job, as its shell sees it.
static void move_stopped(int signal) {
    struct gate ready = gate_new(), finish = gate_new();
    pid_t child = CHILD({
        setpgid(0, 0);
        sigaction(SIGCONT, &(struct sigaction){.sa_handler = count_signal}, NULL);
        pthread_create(&(pthread_t){0}, NULL, sleep_forever, NULL);
        int watcher = MUST(epoll_create1(0));
        MUST(epoll_ctl(watcher, EPOLL_CTL_ADD, socket(AF_UNIX, SOCK_DGRAM, 0), &(struct epoll_event){EPOLLIN}));
        gate_open(&ready);
        gate_wait(&finish);
        puts("the child runs");
        while (!handled)
            usleep(1000);
        exit(handled);
    });
    gate_wait(&ready);
    int status;
    kill(child, signal);
    MUST(waitpid(child, &status, WUNTRACED));
    print_status("child", status);
    move_process(child);
    gate_open(&finish);
    CALL(waitpid(child, &status, WUNTRACED | WCONTINUED | WNOHANG));
    HOLDS(until_state(child, 'T'));
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/comm", child);
    print_rest("name", open(path, O_RDONLY));
    // Gives a child that wrongly runs the time to show it.
    usleep(50000);
    puts("continuing");
    kill(child, SIGCONT);
    wait_for("child", child);
}

PROBE(STOPPED__sigstop) { move_stopped(SIGSTOP); }
PROBE(STOPPED__sigtstp) { move_stopped(SIGTSTP); }

static void named_thread(void) {
    static __thread volatile int local;
    local = 5;
    void *before, *after;
    size_t length;
    char name[16];
    MUST(prctl(PR_SET_NAME, "cut off \xc3"));
    MUST(syscall(SYS_get_robust_list, 0, &before, &length));
    await_move();
    MUST(prctl(PR_GET_NAME, name));
    MUST(syscall(SYS_get_robust_list, 0, &after, &length));
    printf("%s %d %d\n", name, local, before == after);
}

PROBE(THREADS) {
    MUST(prctl(PR_SET_NAME, "not UTF-8 \xff"));
    move_with_thread(named_thread);
}

// Holds each kind of lock that records its id, and a copy of the id that is no lock.
static void locking_thread(void) {
    pthread_mutexattr_t kinds[4];
    pthread_mutex_t mutexes[4];
    pthread_rwlock_t rwlock = PTHREAD_RWLOCK_INITIALIZER;
    volatile int data[10] = {1, 1, gettid(), 1, 1, 0, -gettid()};
    for (int i = 0; i < 4; i++)
        pthread_mutexattr_init(&kinds[i]);
    pthread_mutexattr_settype(&kinds[0], PTHREAD_MUTEX_RECURSIVE);
    pthread_mutexattr_settype(&kinds[1], PTHREAD_MUTEX_ERRORCHECK);
    pthread_mutexattr_setrobust(&kinds[2], PTHREAD_MUTEX_ROBUST);
    pthread_mutexattr_setprotocol(&kinds[3], PTHREAD_PRIO_INHERIT);
    for (int i = 0; i < 4; i++) {
        pthread_mutex_init(&mutexes[i], &kinds[i]);
        pthread_mutex_lock(&mutexes[i]);
    }
    pthread_rwlock_wrlock(&rwlock);
    await_move();
    for (int i = 0; i < 4; i++)
        CALL(pthread_mutex_unlock(&mutexes[i]));
    pthread_rwlock_unlock(&rwlock);
    CALL(pthread_rwlock_trywrlock(&rwlock));
    CALL(data[2] + data[6]);
}

PROBE(THREADS__holding_locks) { move_with_thread(locking_thread); }

static void *outlive(void *main_thread) {
    pthread_join((pthread_t)main_thread, NULL);
    // The join returns before the kernel has made the thread a zombie.
    until_state(getpid(), 'Z');
    move_here();
    puts("alive");
    exit(0);
}

PROBE(EXITED_MAIN_THREAD) {
    pthread_create(&(pthread_t){0}, NULL, outlive, (void *)pthread_self());
    pthread_exit(NULL);
}

static void holding_registers(void) {
    long value = 0x1122334455667788, vector;
    fesetround(FE_UPWARD);
    // The first call resolves the symbol; the second one touches no vector register.
    pthread_barrier_wait(&barrier);
    __asm__ volatile(TO_VECTOR ::"r"(value));
    pthread_barrier_wait(&barrier);
    __asm__ volatile(FROM_VECTOR : "=r"(vector));
    printf("%lx %x %x\n", vector, fegetround(), FLOAT_CONTROL());
}

PROBE(REGISTERS) { move_with_thread(holding_registers); }

PROBE(RSEQ) {
    MUST(syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0));
    move_here();
    CALL(syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0));
    // Fails because the C library's registration is in force.
    CALL(syscall(SYS_rseq, (char *)__builtin_thread_pointer() + __rseq_offset, 32, 0, RSEQ_SIG));
}

#ifdef __x86_64__
#include <asm/ldt.h>

PROBE(LDT) {
    struct user_desc entry = {.limit = 1, .seg_32bit = 1};
    OPTIONAL(syscall(SYS_modify_ldt, 1, &entry, sizeof entry));
    move_here();
    CALL(syscall(SYS_modify_ldt, 0, &entry, 8));
}
#else
ABSENT_PROBE(LDT, "only x86-64 has a local descriptor table")
#endif

PROBE(INSTRUCTION_TRAPS) {
    int mode;
    OPTIONAL(prctl(PR_SET_TSC, PR_TSC_SIGSEGV));
    move_here();
    CALL((prctl(PR_GET_TSC, &mode), mode));
}

PROBE(SIGNAL_ACTIONS) {
    stack_t stack = {.ss_sp = malloc(1 << 16), .ss_size = 1 << 16}, found;
    MUST(sigaltstack(&stack, NULL));
    struct sigaction action = {.sa_handler = count_signal, .sa_flags = SA_ONSTACK, .sa_mask = block(SIGUSR2)};
    MUST(sigaction(SIGUSR1, &action, NULL));
    signal(SIGTRAP, SIG_IGN);
    move_here();
    raise(SIGUSR1);
    raise(SIGUSR2);
    raise(SIGTRAP);
    sigaction(SIGUSR1, NULL, &action);
    sigaltstack(NULL, &found);
    printf("%d %x %d %d\n", handled, action.sa_flags, sigismember(&action.sa_mask, SIGUSR2), found.ss_sp == stack.ss_sp);
}

// From home, the eventfd stays there. Signals must still not interrupt writes that do not wait.
PROBE(SIGNAL_ACTIONS__without_restart) {
    int counter = MUST(eventfd(0, 0)), failures = 0;
    MUST(sigaction(SIGALRM, &(struct sigaction){.sa_handler = count_signal}, NULL));
    move_here();
    ualarm(1000, 1000);
    for (int i = 0; i < 1000; i++)
        failures += eventfd_write(counter, 1) != 0;
    signal(SIGALRM, SIG_IGN);
    CALL(failures);
}

// Queues a signal without a sender, as one from outside a pid namespace looks.
static void queue_anonymous(int signal, int code) {
    MUST(syscall(SYS_rt_tgsigqueueinfo, getpid(), gettid(), signal, &(siginfo_t){.si_signo = signal, .si_code = code}));
}

static void signalled_thread(void) {
    sigset_t set = block(SIGRTMIN + 1);
    signal(SIGRTMIN + 1, count_signal);
    queue_anonymous(SIGRTMIN + 1, SI_QUEUE);
    queue_anonymous(SIGRTMIN + 1, SI_USER);
    // As `int3` raises it.
    queue_anonymous(SIGTRAP, SI_KERNEL);
    await_move();
    pthread_sigmask(SIG_UNBLOCK, &set, NULL);
    CALL(handled);
    drain(SIGTRAP);
}

PROBE(PENDING_SIGNALS) {
    block(SIGRTMIN);
    block(SIGTRAP);
    block(SIGSEGV);
    for (int value = 0; value < 3; value++)
        MUST(sigqueue(getpid(), SIGRTMIN, (union sigval){value}));
    kill(getpid(), SIGTRAP);
    raise(SIGSEGV);
    move_with_thread(signalled_thread);
    drain(SIGRTMIN);
    drain(SIGSEGV);
}

// A thread can stop between a fault and the delivery of its signal. A queued signal holds that state still.
static void faulted_thread(void) {
    block(SIGBUS);
    queue_anonymous(SIGBUS, BUS_ADRERR);
    await_move();
    CALL(handled);
}

PROBE(PENDING_SIGNALS__fault) {
    block(SIGSEGV);
    queue_anonymous(SIGSEGV, SEGV_ACCERR);
    move_with_thread(faulted_thread);
}

PROBE(MANY_PENDING_SIGNALS) {
    sigset_t set = block(SIGRTMIN);
    signal(SIGRTMIN, count_signal);
    for (int i = 0; i < 1025; i++)
        MUST(sigqueue(getpid(), SIGRTMIN, (union sigval){0}));
    move_here();
    sigprocmask(SIG_UNBLOCK, &set, NULL);
    CALL(handled);
}

PROBE(TIMERS) {
    timer_t timers[3];
    struct itimerspec time = {{7, 0}, {1000, 0}};
    struct itimerval interval = {{9, 0}, {1000, 0}};
    sigset_t set = block(SIGALRM);
    for (int i = 0; i < 3; i++)
        MUST(timer_create(CLOCK_MONOTONIC, NULL, &timers[i]));
    MUST(timer_delete(timers[1]));
    MUST(timer_settime(timers[2], 0, &time, NULL));
    MUST(setitimer(ITIMER_REAL, &interval, NULL));
    move_here();
    CALL(timer_gettime(timers[1], &time));
    MUST(timer_gettime(timers[2], &time));
    MUST(getitimer(ITIMER_REAL, &interval));
    HOLDS(time.it_interval.tv_sec == 7 && time.it_value.tv_sec > 7);
    HOLDS(interval.it_interval.tv_sec == 9 && interval.it_value.tv_sec > 9);
    MUST(timer_settime(timers[0], 0, &(struct itimerspec){.it_value = {0, 1}}, NULL));
    CALL(sigwaitinfo(&set, NULL));
}

static void profile(int notify) {
    timer_t timer;
    struct sigevent event = {.sigev_notify = notify, .sigev_signo = SIGPROF, ._sigev_un._tid = gettid()};
    signal(SIGPROF, count_signal);
    MUST(timer_create(CLOCK_THREAD_CPUTIME_ID, &event, &timer));
    await_move();
    MUST(timer_settime(timer, 0, &(struct itimerspec){.it_value = {0, 5000000}}, NULL));
    while (!handled) {
    }
}

static void profile_thread(void) { profile(SIGEV_THREAD_ID); }
static void profile_process(void) { profile(SIGEV_SIGNAL); }
PROBE(TIMERS__profiler) { move_with_thread(profile_thread); }
PROBE(THREAD_CPU_TIMER) { move_with_thread(profile_process); }

static long now_ns(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec * 1000000000 + time.tv_nsec;
}

PROBE(CLOCKS) {
    long monotonic = now_ns(CLOCK_MONOTONIC), boot = now_ns(CLOCK_BOOTTIME);
    move_here();
    HOLDS(now_ns(CLOCK_MONOTONIC) >= monotonic && now_ns(CLOCK_BOOTTIME) >= boot);
}

static void burn_until(long milliseconds) {
    while (now_ns(CLOCK_THREAD_CPUTIME_ID) < milliseconds * 1000000)
        for (volatile int i = 0; i < 10000; i++) {
        }
}

static long used_us(int who) {
    struct rusage usage;
    MUST(getrusage(who, &usage));
    timeradd(&usage.ru_utime, &usage.ru_stime, &usage.ru_utime);
    return usage.ru_utime.tv_sec * 1000000 + usage.ru_utime.tv_usec;
}

static void read_thread_clock(void) {
    clockid_t own;
    pthread_getcpuclockid(pthread_self(), &own);
    burn_until(50);
    long before = now_ns(own);
    await_move();
    HOLDS(now_ns(CLOCK_THREAD_CPUTIME_ID) >= before && now_ns(own) >= before);
}

PROBE(CPU_CLOCKS) {
    burn_until(200);
    long process = now_ns(CLOCK_PROCESS_CPUTIME_ID), thread = now_ns(CLOCK_THREAD_CPUTIME_ID);
    move_with_thread(read_thread_clock);
    HOLDS(now_ns(CLOCK_PROCESS_CPUTIME_ID) >= process && now_ns(CLOCK_THREAD_CPUTIME_ID) >= thread);
    if (MUST(fork()) == 0) {
        struct timespec raw;
        long shown = now_ns(CLOCK_PROCESS_CPUTIME_ID);
        MUST(syscall(SYS_clock_gettime, CLOCK_PROCESS_CPUTIME_ID, &raw));
        HOLDS(shown <= raw.tv_sec * 1000000000 + raw.tv_nsec);
        exit(0);
    }
    MUST(wait(NULL));
}

// Returns the user and system time from /proc/self/stat.
static long stat_ticks(void) {
    long user = 0, system = 0;
    FILE *file = fopen("/proc/self/stat", "r");
    MUST(fscanf(file, "%*d (%*[^)]) %*c %*d %*d %*d %*d %*d %*u %*u %*u %*u %*u %ld %ld", &user, &system));
    fclose(file);
    return user + system;
}

PROBE(USAGE) {
    struct rusage before, after;
    struct tms ticks;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE;
    MUST(munmap(mmap(NULL, 64 << 20, PROT_READ | PROT_WRITE, flags, -1, 0), 64 << 20));
    burn_until(200);
    MUST(getrusage(RUSAGE_SELF, &before));
    long process = used_us(RUSAGE_SELF), thread = used_us(RUSAGE_THREAD), shown = stat_ticks();
    move_here();
    MUST(getrusage(RUSAGE_SELF, &after));
    times(&ticks);
    HOLDS(used_us(RUSAGE_SELF) >= process && used_us(RUSAGE_THREAD) >= thread);
    HOLDS(after.ru_maxrss >= before.ru_maxrss && after.ru_minflt >= before.ru_minflt);
    HOLDS(ticks.tms_utime + ticks.tms_stime >= shown && stat_ticks() >= shown);
}

static volatile bool done;

static void *watch_clocks(void *unused) {
    bool clocks_advance = true;
    for (long process = 0, thread = 0; !done;) {
        long next_process = now_ns(CLOCK_PROCESS_CPUTIME_ID), next_thread = now_ns(CLOCK_THREAD_CPUTIME_ID);
        clocks_advance &= next_process >= process && next_thread >= thread;
        process = next_process, thread = next_thread;
    }
    HOLDS(clocks_advance);
    return NULL;
}

// The move usually stops the second thread in the middle of reading a clock.
PROBE(CPU_CLOCKS__busy) {
    pthread_t thread;
    pthread_create(&thread, NULL, watch_clocks, NULL);
    move_here();
    done = true;
    pthread_join(thread, NULL);
}

#ifdef __x86_64__
static greg_t vdso_entry;
static int vdso_steps = 1;
static void (*while_interrupted)(void);

// Requests a move. Returns when it has happened, or when afield has stopped the process more often than one move
// needs. Each such stop shows as a burst of context switches, of which a secondary thread has seven.
static void await_attempt(void) {
    printf("@move %d %d\n", getpid(), getpid());
    int stops = 0;
    for (sigset_t pending; sigpending(&pending), !sigismember(&pending, SIGPWR);) {
        struct rusage before, after;
        getrusage(RUSAGE_THREAD, &before);
        usleep(20000);
        getrusage(RUSAGE_THREAD, &after);
        if (after.ru_nvcsw - before.ru_nvcsw > 4 && ++stops == 5)
            break;
    }
}

// Single-steps the thread until it is `vdso_steps` instructions into a vDSO function.
static void step_into_vdso(int signal, siginfo_t *info, void *context) {
    static bool has_entered;
    greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    if (has_entered && --vdso_steps == 0) {
        registers[REG_EFL] &= ~0x100;
        while_interrupted();
    }
    has_entered |= registers[REG_RIP] == vdso_entry;
}

static __attribute__((noinline)) time_t call_interrupted(const char *function, int flags, void (*action)(void)) {
    struct timespec now = {0};
    bool is_time = !strcmp(function, "__vdso_time");
    while_interrupted = action;
    vdso_entry = (greg_t)dlsym(dlopen("linux-vdso.so.1", RTLD_NOW | RTLD_NOLOAD), function);
    MUST(sigaction(SIGTRAP, &(struct sigaction){.sa_sigaction = step_into_vdso, .sa_flags = SA_SIGINFO | flags}, NULL));
    __asm__ volatile("pushf; orl $0x100, (%%rsp); popf" ::: "memory");
    if (is_time)
        ((time_t(*)(time_t *))vdso_entry)(&now.tv_sec);
    else
        MUST(((int (*)(clockid_t, struct timespec *))vdso_entry)(CLOCK_REALTIME_COARSE, &now));
    return now.tv_sec;
}

static void interrupt_vdso(const char *function, int flags, void (*action)(void)) {
    HOLDS(call_interrupted(function, flags, action) > 0);
    while (sigwaitinfo(&request_done, NULL) == -1) {
    }
}

static void inner_handler(int signal) { await_attempt(); }

static int alternate_stack_flags;

static void nest_on_alternate_stack(void) {
    volatile char depth[100 << 10] = "";
    MUST(sigaltstack(&(stack_t){.ss_sp = malloc(1 << 16), .ss_size = 1 << 16, .ss_flags = alternate_stack_flags}, NULL));
    MUST(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = inner_handler, .sa_flags = SA_ONSTACK}, NULL));
    raise(SIGUSR1);
    (void)depth[0];
}

PROBE(CLOCKS__interrupted) { interrupt_vdso("__vdso_clock_gettime", 0, await_attempt); }
PROBE(CLOCKS__interrupted_without_mask) { interrupt_vdso("__vdso_time", SA_NODEFER, await_attempt); }
PROBE(CLOCKS__interrupted_twice) { interrupt_vdso("__vdso_clock_gettime", 0, nest_on_alternate_stack); }

// With SS_AUTODISARM, a thread appears to have no alternate stack while it runs on one.
PROBE(CLOCKS__interrupted_twice_disarmed) {
    alternate_stack_flags = 1U << 31;
    interrupt_vdso("__vdso_clock_gettime", 0, nest_on_alternate_stack);
}

static void return_at_once(void) {}

// A finished handler's frame survives in an uninitialized buffer, and must not hold up the move.
static void move_below_old_frame(const char *function, int flags) {
    time_t seconds = call_interrupted(function, flags, return_at_once);
    void *volatile buffer = alloca(64 << 10);
    move_here();
    // The marker at the end of the frame.
    MUST(memmem(buffer, 64 << 10, "EXPF", 4) ? 0 : -1);
    HOLDS(seconds > 0);
}

PROBE(CLOCKS__interrupted_earlier) {
    vdso_steps = 8;
    move_below_old_frame("__vdso_clock_gettime", 0);
}

PROBE(CLOCKS__interrupted_earlier_without_mask) { move_below_old_frame("__vdso_time", SA_NODEFER); }

static void interrupt_later(int flags, void (*action)(void)) {
    vdso_steps = 8;
    interrupt_vdso("__vdso_clock_gettime", flags, action);
}

static void unblock_trap(void) {
    sigset_t trap;
    sigemptyset(&trap);
    sigaddset(&trap, SIGTRAP);
    sigprocmask(SIG_UNBLOCK, &trap, NULL);
    await_attempt();
}

// Leaves the same state as SA_RESETHAND.
static void remove_handler(void) {
    signal(SIGTRAP, SIG_DFL);
    await_attempt();
}

static void use_large_buffer(void) {
    volatile char buffer[1 << 20];
    buffer[0] = 0;
    await_attempt();
    (void)buffer[0];
}

static void *interrupt_with_large_buffer(void *unused) {
    interrupt_later(0, use_large_buffer);
    return unused;
}

PROBE(CLOCKS__interrupted_later) { interrupt_later(0, await_attempt); }
PROBE(CLOCKS__interrupted_and_unblocked) { interrupt_later(0, unblock_trap); }
PROBE(CLOCKS__interrupted_and_reset) { interrupt_later(SA_NODEFER, remove_handler); }
PROBE(CLOCKS__interrupted_deeply) { interrupt_with_large_buffer(NULL); }

PROBE(CLOCKS__interrupted_deeply_in_thread) {
    pthread_t thread;
    pthread_create(&thread, NULL, interrupt_with_large_buffer, NULL);
    pthread_join(thread, NULL);
}
#else
ABSENT_PROBE(CLOCKS__interrupted, "only on x86-64 can a thread single-step itself")
#endif

static long statistic(const char *path, const char *key) {
    char text[8192] = "";
    int file = OPTIONAL(open(path, O_RDONLY));
    MUST(read(file, text, sizeof text - 1));
    close(file);
    return atol(strstr(text, key) + strlen(key));
}

PROBE(KERNEL_STATISTICS) {
    char *memory = mmap(NULL, 32 << 20, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    MUST(read(MUST(open("/dev/zero", O_RDONLY)), memory, 32 << 20));
    MUST(munmap(memory, 32 << 20));
    long bytes = statistic("/proc/self/io", "rchar:");
    FILE *kept = fopen("/proc/self/io", "r");
    move_here();
    long through_kept = 0;
    CALL(fscanf(kept, "rchar: %ld", &through_kept));
    HOLDS(through_kept >= bytes);
    CALL((statistic("/proc/self/io", "rchar:") - bytes) >> 24);
    HOLDS(statistic("/proc/self/status", "VmHWM:") > 30000);
}

PROBE(CORE_SCHEDULING) {
    unsigned long cookie = 0;
    OPTIONAL(prctl(PR_SCHED_CORE, PR_SCHED_CORE_CREATE, 0, 0, 0));
    move_here();
    MUST(prctl(PR_SCHED_CORE, PR_SCHED_CORE_GET, 0, 0, &cookie));
    HOLDS(cookie != 0);
}

static void *timed_sleep(void *unused) {
    long start = now_ns(CLOCK_MONOTONIC);
    // Passes one structure for both the duration and the remainder.
    CALL(sleep(1));
    HOLDS(now_ns(CLOCK_MONOTONIC) - start >= 1000000000);
    return NULL;
}

PROBE(SLEEP) {
    pthread_t thread;
    pthread_create(&thread, NULL, timed_sleep, NULL);
    usleep(400000);
    move_here();
    pthread_join(thread, NULL);
}

PROBE(AFFINITY) {
    cpu_set_t set = {0};
    CPU_SET(sched_getcpu(), &set);
    MUST(sched_setaffinity(0, sizeof set, &set));
    move_here();
    MUST(sched_getaffinity(0, sizeof set, &set));
    CALL(CPU_COUNT(&set));
}

static void set_capabilities(uint32_t effective, uint32_t permitted, uint32_t inheritable) {
    struct __user_cap_data_struct data[2] = {{effective, permitted, inheritable}};
    MUST(syscall(SYS_capset, &(struct __user_cap_header_struct){_LINUX_CAPABILITY_VERSION_3}, data));
}

// Creates a file that only user 1234 and group 77 may read.
static void create_secret(void) {
    write_file("secret", "text");
    MUST(chown("secret", 1234, 77));
    MUST(chmod("secret", 0640));
    MUST(chmod(".", 0755));
}

static void print_credentials(void) {
    unsigned ids[6], groups[64];
    struct __user_cap_data_struct data[2];
    getresuid(ids, ids + 1, ids + 2);
    getresgid(ids + 3, ids + 4, ids + 5);
    printf("users %d %d %d %d\n", ids[0], ids[1], ids[2], setfsuid(-1));
    printf("groups %d %d %d %d and %d more\n", ids[3], ids[4], ids[5], setfsgid(-1), getgroups(64, groups));
    MUST(syscall(SYS_capget, &(struct __user_cap_header_struct){_LINUX_CAPABILITY_VERSION_3}, data));
    printf("capabilities %x %x %x %x\n", data[0].effective, data[0].permitted, data[0].inheritable, data[1].permitted);
    CALL(prctl(PR_CAPBSET_READ, CAP_MKNOD));
    CALL(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_IS_SET, CAP_KILL, 0, 0));
    CALL(prctl(PR_GET_SECUREBITS));
    print_file("secret");
}

static void thread_with_credentials(void) {
    await_move();
    print_credentials();
}

static void move_with_credentials(void) {
    int death_signal;
    MUST(prctl(PR_SET_PDEATHSIG, SIGUSR2));
    move_with_thread(thread_with_credentials);
    print_credentials();
    CALL((prctl(PR_GET_PDEATHSIG, &death_signal), death_signal));
}

ROOT_PROBE(IDS__saved_and_file_system) {
    create_secret();
    MUST(setresgid(0, 0, 12));
    MUST(setresuid(0, 0, 22));
    setfsgid(13);
    setfsuid(23);
    move_with_credentials();
}

ROOT_PROBE(IDS__effective) {
    create_secret();
    MUST(seteuid(21));
    move_with_credentials();
    CALL(seteuid(0));
}

ROOT_PROBE(IDS__dropped) {
    create_secret();
    MUST(setgroups(2, (gid_t[]){76, 77}));
    MUST(setgid(10));
    MUST(setuid(20));
    move_with_credentials();
    CALL(setuid(0));
}

ROOT_PROBE(CAPABILITIES__none) {
    create_secret();
    set_capabilities(0, 0, 0);
    move_with_credentials();
}

ROOT_PROBE(CAPABILITIES__some) {
    create_secret();
    MUST(prctl(PR_CAPBSET_DROP, CAP_MKNOD));
    MUST(prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP | SECBIT_KEEP_CAPS));
    set_capabilities(1 << CAP_CHOWN, 1 << CAP_CHOWN | 1 << CAP_KILL | 1 << CAP_DAC_OVERRIDE, 1 << CAP_KILL);
    MUST(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, CAP_KILL, 0, 0));
    move_with_credentials();
}

ROOT_PROBE(PRIVILEGES_LOST_ON_EXEC__capabilities) {
    create_secret();
    MUST(prctl(PR_SET_KEEPCAPS, 1));
    MUST(setuid(20));
    set_capabilities(1 << CAP_DAC_OVERRIDE, 1 << CAP_DAC_OVERRIDE, 0);
    move_with_credentials();
}

ROOT_PROBE(PRIVILEGES_LOST_ON_EXEC__saved_id) {
    create_secret();
    MUST(setresuid(20, 20, 22));
    move_with_credentials();
}

static void other_file_group(void) {
    setfsgid(13);
    await_move();
    CALL(setfsgid(0));
}

ROOT_PROBE(THREAD_CREDENTIALS) { move_with_thread(other_file_group); }

PROBE(NO_NEW_PRIVILEGES) {
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    MUST(prctl(PR_SET_KEEPCAPS, 1));
    move_here();
    CALL(prctl(PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0));
    CALL(prctl(PR_GET_KEEPCAPS));
}

ROOT_PROBE(NOT_DUMPABLE) {
    MUST(prctl(PR_SET_DUMPABLE, 0));
    move_here();
    CALL(prctl(PR_GET_DUMPABLE));
}

PROBE(KEYRING) {
    long keyring = OPTIONAL(syscall(SYS_keyctl, KEYCTL_GET_KEYRING_ID, KEY_SPEC_PROCESS_KEYRING, 1));
    move_here();
    HOLDS(keyring == syscall(SYS_keyctl, KEYCTL_GET_KEYRING_ID, KEY_SPEC_PROCESS_KEYRING, 0));
}

static void install_filter(void) {
    struct sock_filter allow = BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW);
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    MUST(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){1, &allow}));
}

static void filtered_thread(void) {
    install_filter();
    await_move();
}

PROBE(SECCOMP) {
    install_filter();
    move_here();
    CALL(prctl(PR_GET_SECCOMP));
}

// A shared pipe would first be transferred to home, by calls that the filter might deny.
PROBE(SECCOMP__shared_pipe) {
    struct gate gate = gate_new();
    pid_t child = CHILD(gate_wait(&gate));
    install_filter();
    move_here();
    gate_open(&gate);
    wait_for("child", child);
}

PROBE(SECCOMP__thread) { move_with_thread(filtered_thread); }

PROBE(USER_DISPATCH) {
    static char selector = SYSCALL_DISPATCH_FILTER_ALLOW;
    OPTIONAL(prctl(PR_SET_SYSCALL_USER_DISPATCH, PR_SYS_DISPATCH_ON, 0, 0, &selector));
    move_here();
    puts("alive");
}

PROBE(ACCESS_RULES) {
    write_file("file", "text");
    uint64_t denied = LANDLOCK_ACCESS_FS_WRITE_FILE;
    int ruleset = OPTIONAL(syscall(SYS_landlock_create_ruleset, &denied, sizeof denied, 0));
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    MUST(syscall(SYS_landlock_restrict_self, ruleset, 0));
    close(ruleset);
    move_here();
    WORKS(open("file", O_WRONLY));
}

static void move_unshared(int flags) {
    OPTIONAL(unshare(flags));
    move_here();
    puts("alive");
}

ROOT_PROBE(NAMESPACE__ipc) { move_unshared(CLONE_NEWIPC); }
ROOT_PROBE(NAMESPACE__of_children) { move_unshared(CLONE_NEWPID); }

ROOT_PROBE(UTS_NAMESPACE) {
    char name[65];
    OPTIONAL(unshare(CLONE_NEWUTS));
    MUST(sethostname("private", 7));
    move_here();
    gethostname(name, sizeof name);
    puts(name);
}

static int trace_parent(void *unused) {
    pid_t parent = getppid();
    MUST(ptrace(PTRACE_ATTACH, parent, 0, 0));
    MUST(waitpid(parent, NULL, __WALL));
    move_process(parent);
    CALL(ptrace(PTRACE_DETACH, parent, 0, 0));
    return 0;
}

// As LeakSanitizer does it. Any other tracer brings a guest home.
PROBE(TRACER) {
    static char stack[1 << 16];
    prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
    wait_for("tracer", MUST(clone(trace_parent, stack + sizeof stack, CLONE_VM | SIGCHLD, NULL)));
}

PROBE(DENY_WRITE_EXECUTE) {
    OPTIONAL(prctl(SET_MDWE, 1, 0, 0, 0));
    move_here();
    WORKS(mmap(NULL, 4096, PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
}

// A JIT compiler that may not create code maps one memfd twice instead.
PROBE(DENY_WRITE_EXECUTE__mapped_twice) {
    OPTIONAL(prctl(SET_MDWE, 1, 0, 0, 0));
    int file = MUST(memfd_create("code", 0));
    MUST(ftruncate(file, 4096));
    char *code = mmap(NULL, 4096, PROT_READ | PROT_EXEC, MAP_SHARED, file, 0);
    strcpy(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0), "compiled");
    close(file);
    move_here();
    puts(code);
}

PROBE(EXITED_DIRECTORY) {
    char path[32];
    pid_t child = CHILD(pause());
    snprintf(path, sizeof path, "/proc/%d", child);
    MUST(chdir(path));
    kill(child, SIGKILL);
    wait_for("child", child);
    move_here();
}

PROBE(DIRECTORY) {
    write_file("file", "text");
    umask(027);
    move_here();
    print_file("file");
    CALL(umask(0));
}

ROOT_PROBE(ROOT_DIRECTORY) {
    write_file("file", "text");
    MUST(chroot("."));
    move_here();
    print_file("/file");
}

// Starts a task that sleeps without using the C library's thread state.
static pid_t clone_sleeper(int flags) {
    static char stack[1 << 16];
    return MUST(clone((int (*)(void *))pause, stack + sizeof stack, flags, NULL));
}

PROBE(THREAD_DIRECTORY) {
    clone_sleeper(CLONE_VM | CLONE_SIGHAND | CLONE_THREAD | CLONE_FILES);
    move_here();
    puts("alive");
}

PROBE(SHARED_DIRECTORY) {
    pid_t child = clone_sleeper(CLONE_FS | SIGCHLD);
    move_here();
    kill(child, SIGKILL);
    wait_for("child", child);
}

static void keep_limits(void) {
    int resources[] = {RLIMIT_NOFILE, RLIMIT_CPU, RLIMIT_MSGQUEUE, RLIMIT_FSIZE};
    struct rlimit limit = {500, 600};
    for (int i = 0; i < 4; i++)
        MUST(setrlimit(resources[i], &limit));
    move_here();
    for (int i = 0; i < 4; i++) {
        MUST(getrlimit(resources[i], &limit));
        printf("%ld %ld\n", limit.rlim_cur, limit.rlim_max);
    }
}

PROBE(LIMITS) { keep_limits(); }

ROOT_PROBE(LIMITS__other_user) {
    MUST(chmod(".", 0755));
    MUST(setuid(20));
    keep_limits();
}

PROBE(PERSONALITY) {
    MUST(personality(ADDR_NO_RANDOMIZE));
    move_here();
    CALL(personality(0xffffffff));
}

static void set_priorities(int nice, int level) {
    MUST(setpriority(PRIO_PROCESS, 0, nice));
    MUST(syscall(SYS_ioprio_set, 1, 0, 2 << 13 | level));
}

static void print_priorities(void) { printf("%d %lx\n", getpriority(PRIO_PROCESS, 0), syscall(SYS_ioprio_get, 1, 0)); }

static void nice_thread(void) {
    set_priorities(getpriority(PRIO_PROCESS, getpid()) + 1, 6);
    await_move();
    print_priorities();
}

PROBE(NICE) {
    set_priorities(getpriority(PRIO_PROCESS, 0) + 1, 5);
    move_with_thread(nice_thread);
    print_priorities();
}

static void idle_thread(void) {
    MUST(sched_setscheduler(0, SCHED_IDLE, &(struct sched_param){0}));
    await_move();
    CALL(sched_getscheduler(0));
}

PROBE(POLICY) {
    MUST(sched_setscheduler(0, SCHED_BATCH | SCHED_RESET_ON_FORK, &(struct sched_param){0}));
    move_with_thread(idle_thread);
    CALL(sched_getscheduler(0));
}

ROOT_PROBE(REAL_TIME) {
    OPTIONAL(sched_setscheduler(0, SCHED_RR, &(struct sched_param){1}));
    move_here();
    CALL(sched_getscheduler(0));
}

PROBE(OOM_SCORE) {
    write_file("/proc/self/oom_score_adj", "1000");
    move_here();
    print_file("/proc/self/oom_score_adj");
}

static void tuned_thread(void) {
    MUST(prctl(PR_SET_TIMERSLACK, 8888));
    MUST(prctl(PR_MCE_KILL, PR_MCE_KILL_SET, PR_MCE_KILL_EARLY, 0, 0));
    prctl(PR_SET_SPECULATION_CTRL, PR_SPEC_STORE_BYPASS, PR_SPEC_FORCE_DISABLE, 0, 0);
    prctl(PR_SET_SPECULATION_CTRL, PR_SPEC_INDIRECT_BRANCH, PR_SPEC_DISABLE, 0, 0);
    await_move();
    CALL(prctl(PR_GET_TIMERSLACK));
    CALL(prctl(PR_MCE_KILL_GET, 0, 0, 0, 0));
    CALL(prctl(PR_GET_SPECULATION_CTRL, PR_SPEC_STORE_BYPASS, 0, 0, 0));
    CALL(prctl(PR_GET_SPECULATION_CTRL, PR_SPEC_INDIRECT_BRANCH, 0, 0, 0));
}

PROBE(TUNING) {
    write_file("/proc/self/coredump_filter", "21");
    MUST(prctl(PR_SET_TIMERSLACK, 7777));
    MUST(prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0));
    prctl(SET_MEMORY_MERGE, 1, 0, 0, 0);
    move_with_thread(tuned_thread);
    print_file("/proc/self/coredump_filter");
    CALL(prctl(PR_GET_TIMERSLACK));
    CALL(prctl(PR_GET_THP_DISABLE, 0, 0, 0, 0));
    CALL(prctl(GET_MEMORY_MERGE, 0, 0, 0, 0));
}

static volatile sig_atomic_t is_woken;
static void note_waking(int number) { is_woken = number; }

// After a stop, a wait continues as `restart_syscall`. The code of syscall(2) does not show its number either.
static void move_restarted(long number, long first, long second, long third, long fourth) {
    signal(SIGUSR1, note_waking);
    pid_t child = CHILD({
        if (!is_woken)
            syscall(number, first, second, third, fourth, 0L, -1L);
        _exit(is_woken);
    });
    until_state(child, 'S');
    kill(child, SIGSTOP);
    MUST(waitpid(child, NULL, WUNTRACED));
    kill(child, SIGCONT);
    until_state(child, 'S');

    move_process(child);
    kill(child, SIGUSR1);
    wait_for("sleeper", child);
}

static struct timespec distant_time = {.tv_sec = INT_MAX};
PROBE(SLEEP__restarted) { move_restarted(SYS_nanosleep, (long)&distant_time, (long)&distant_time, 0, 0); }
PROBE(SLEEP__restarted_clock) { move_restarted(SYS_clock_nanosleep, CLOCK_REALTIME, 0, (long)&distant_time, 0); }
PROBE(SLEEP__restarted_futex) { move_restarted(SYS_futex, (long)&is_woken, FUTEX_WAIT_BITSET_PRIVATE, 0, (long)&distant_time); }
#ifdef SYS_poll
PROBE(SLEEP__restarted_poll) { move_restarted(SYS_poll, (long)&(struct pollfd){.fd = -1}, 1, -1, 0); }
#endif
