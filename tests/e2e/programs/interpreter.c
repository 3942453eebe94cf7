// Executes the programs of tests/calls/generated, natively or with the guest on a node.
//
//   interpreter serve SOCKET AFIELD NODE   runs each program that arrives on the socket, and replies with its results
//   interpreter guest MODE SLOTS PROGRAM   the guest's part of one run
//
// A request is a mode, a newline, a program and a NUL. The modes are `native`, `afield`, and `probe`, a native run that
// interrupts and marks the steps that block. A program has one step per line, `ACTOR OPERATION ARGUMENT...`. The actor is
// `home`, its child `guest`, or a `child` that the guest forks for that step. A result is `INDEX VALUE OUTPUT...`.
//
// The guest's standard input and output pass the turn. They are used only when the actor changes, so that they do not
// flush what afield defers.
#include "interpreter_operations.h"

enum { STEPS_MAX = 256, RUN_SECONDS_MAX = 40 };

static char *steps[STEPS_MAX + 1], *mode, *afield, *node, program[1 << 15], self[PATH_MAX];
static pid_t guest;
static int turns = -1;
static FILE *results;
static volatile sig_atomic_t is_late;

static bool is_homes(int index) { return steps[index] && !strncmp(steps[index], "home ", 5); }

static void note_late(int signal) { is_late = true; }

static void load(void) {
    char *rest = strdup(program);
    for (int index = 0; index < STEPS_MAX && rest; index++)
        steps[index] = strsep(&rest, "\n");

    signal(SIGPIPE, SIG_IGN);
    signal(SIGBUS, leave_mapping);
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = note_late}, NULL);
    if (!getcwd(directory, sizeof directory))
        abort();
}

static long sleeps(void) {
    struct rusage usage;
    getrusage(RUSAGE_THREAD, &usage);
    return usage.ru_nvcsw;
}

static void execute(int index) {
    is_probing = is(mode, "probe");
    const char *name = parse(steps[index], index);
    long slept = is_probing ? sleeps() : 0;
    is_late = false;
    if (is_probing)
        ualarm(2000, 2000);

    long result = operate(name);
    int error = errno;
    if (is_probing)
        ualarm(0, 0);

    printf("%d ", index);
    bool may_be_cut = result < 0 ? error == EINTR : result > 0 || atoi(name) == SYS_recvfrom;
    if (is_late && may_be_cut && sleeps() > slept)
        printf("blocked");
    else if (result < 0)
        printf("%s", error_name(error));
    else
        print_success(result);
    printf("\n");
    // A refusal can make a later step block until the run is killed.
    if (result < 0 && error == EINVAL)
        fflush(stdout);
}

static void run_guest(char *numbers) {
    for (int slot = 0; slot < SLOTS; slot++)
        slots[slot] = strtol(numbers, &numbers, 10);
    load();

    for (unsigned char index;;) {
        printf("\n");
        fflush(stdout);
        if (read(0, &index, 1) != 1)
            exit(0);

        for (; steps[index] && !is_homes(index); index++) {
            if (!strncmp(steps[index], "guest ", 6)) {
                execute(index);
                continue;
            }
            fflush(stdout);
            pid_t child = MUST(fork());
            if (child == 0) {
                execute(index);
                exit(0);
            }
            MUST(waitpid(child, NULL, 0));
        }
    }
}

// Copies the guest's results until it passes the turn or exits.
static void await_turn(void) {
    char line[4096];
    while (fgets(line, sizeof line, results) && line[0] != '\n') {
        fputs(line, stdout);
        fflush(stdout);
    }
}

static int status_of(pid_t pid) {
    int status;
    MUST(waitpid(pid, &status, 0));
    return status;
}

static void spawn_guest(char **command) {
    int in[2], out[2];
    MUST(pipe2(in, O_CLOEXEC));
    MUST(pipe2(out, O_CLOEXEC));
    if ((guest = MUST(fork())) == 0) {
        dup2(in[0], 0);
        dup2(out[1], 1);
        execv(command[0], command);
        _exit(127);
    }

    close(in[0]);
    close(out[1]);
    turns = in[1];
    results = fdopen(out[0], "r");
}

static int start(char *place) {
    char numbers[SLOTS * 12], *end = numbers;
    for (int slot = 0; slot < SLOTS; slot++)
        end += sprintf(end, "%d ", fcntl(slots[slot], F_GETFD) == 0 ? slots[slot] : -1);

    char *command[] = {afield, "run", "--on", place, "--", self, "guest", mode, numbers, program, NULL};
    spawn_guest(is(mode, "afield") ? command : command + 5);
    await_turn();
    return 0;
}

static int finish(void) {
    close(turns);
    turns = -1;
    fclose(results);
    return status_of(guest);
}

static int run_command(char **command) {
    pid_t pid = MUST(fork());
    if (pid == 0) {
        dup2(open("/dev/null", O_WRONLY), 1);
        closefrom(3);
        execv(command[0], command);
        _exit(127);
    }
    return status_of(pid);
}

// Moves the guest, directly or through a checkpoint.
static int relocate(const char *how, char *place) {
    char pid[16];
    sprintf(pid, "%d", guest);
    if (!is(mode, "afield"))
        return 0;
    if (is(how, "move"))
        return run_command((char *[]){afield, "move", pid, place, NULL});

    int status = run_command((char *[]){afield, "checkpoint", "--exit", "-o", "../image", pid, NULL});
    if (status == 0) {
        finish();
        spawn_guest((char *[]){afield, "restore", "--on", place, "../image", NULL});
        // An empty turn shows that the guest runs again.
        write(turns, &(unsigned char){STEPS_MAX - 1}, 1);
        await_turn();
    }
    return status;
}

static void run_home(void) {
    memset(slots, -1, sizeof slots);
    load();
    create_files();

    for (int index = 0; steps[index]; index++) {
        char name[32], where[32] = "";
        sscanf(steps[index], "%*s %31s %31s", name, where);
        char *place = is(where, "home") ? where : node;

        if (!is_homes(index)) {
            if (index > 0 && is_homes(index - 1) && write(turns, &(unsigned char){index}, 1) == 1)
                await_turn();
        } else if (is(name, "start")) {
            printf("%d %d\n", index, start(place));
        } else if (is(name, "wait")) {
            printf("%d %d\n", index, finish());
        } else if (is(name, "move") || is(name, "restore")) {
            printf("%d %s\n", index, relocate(name, place) ? "EREFUSED" : "0");
        } else {
            execute(index);
        }
        fflush(stdout);
    }
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *place) {
    return remove(path);
}

static void serve(const char *path) {
    struct sockaddr_un address = {AF_UNIX};
    snprintf(address.sun_path, sizeof address.sun_path, "%s", path);
    int link = MUST(socket(AF_UNIX, SOCK_STREAM, 0));
    MUST(connect(link, (struct sockaddr *)&address, sizeof address));
    dup2(link, 0);
    dup2(link, 1);
    close(link);

    size_t capacity = 0;
    while (getdelim(&mode, &capacity, 0, stdin) > 0) {
        char *rest = mode, name[] = "run-XXXXXX";
        strsep(&rest, "\n");
        snprintf(program, sizeof program, "%s", rest);
        if (!mkdtemp(name))
            abort();

        pid_t home = MUST(fork());
        if (home == 0) {
            setpgid(0, 0);
            // A pipe would be lost in a restore, and a file would be one more inherited offset.
            dup2(open("/dev/null", O_WRONLY), 2);
            closefrom(3);
            MUST(chdir(name));
            run_home();
            _exit(0);
        }

        struct pollfd ended = {MUST(syscall(SYS_pidfd_open, home, 0)), POLLIN};
        if (poll(&ended, 1, RUN_SECONDS_MAX * 1000) == 0)
            kill(-home, SIGKILL);
        close(ended.fd);
        status_of(home);
        nftw(name, remove_entry, 8, FTW_DEPTH | FTW_PHYS);
        MUST(write(1, "", 1));
    }
}

int main(int count, char **words) {
    static char buffer[1 << 16];
    setvbuf(stdout, buffer, _IOFBF, sizeof buffer);
    if (count != 5)
        return 2;

    if (is(words[1], "guest")) {
        mode = words[2];
        snprintf(program, sizeof program, "%s", words[4]);
        run_guest(words[3]);
    }
    snprintf(self, sizeof self, "%s", words[0]);
    afield = words[3];
    node = words[4];
    serve(words[2]);
}
