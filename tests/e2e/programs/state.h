// Probes for the state table; tests/moves/state.rs runs them.
//
// A probe sets up one kind of state, calls move_here() and prints what it then observes. It has the name of its row,
// optionally followed by two underscores and a variant. It starts in an empty directory and must reap its children.
#ifndef STATE_H
#define STATE_H

#include "check.h"

static struct probe {
    const char *name;
    bool needs_root;
    void (*run)(void);
} probes[256];
static int probe_count;

#define DEFINE_PROBE(function, name, needs_root)                                                   \
    static void function(void);                                                                    \
    __attribute__((constructor)) static void add_##function(void) {                                \
        probes[probe_count++] = (struct probe){name, needs_root, function};                        \
    }                                                                                              \
    static void function(void)
#define PROBE(name) DEFINE_PROBE(probe_##name, #name, false)
#define ROOT_PROBE(name) DEFINE_PROBE(probe_##name, #name, true)

// As MUST, for a feature that the kernel or the CPU may lack. If it fails natively, the probe is reported as skipped.
#define OPTIONAL(expression)                                                                       \
    ({                                                                                             \
        long result_ = (long)(expression);                                                         \
        if (result_ == -1) {                                                                       \
            printf("%s: %s\n", #expression, error_name(errno));                                    \
            exit(77);                                                                              \
        }                                                                                          \
        result_;                                                                                   \
    })

// Stands for the probes of something that this architecture lacks.
#define ABSENT_PROBE(name, reason) PROBE(name) { puts(reason); exit(77); }

// The test sends SIGPWR when it has handled a request. All threads block it.
static sigset_t request_done;

// Returns when the test has tried to move a process. A probe makes one such request.
static inline void move_process(pid_t target) {
    printf("@move %d %d\n", target, getpid());
    while (sigwaitinfo(&request_done, NULL) == -1) {
    }
}

static inline void move_here(void) { move_process(getpid()); }

// Runs the named probe in a new directory; without arguments, lists the probes.
int main(int count, char **arguments) {
    sigaddset(&request_done, SIGPWR);
    sigprocmask(SIG_BLOCK, &request_done, NULL);
    for (struct probe *probe = probes; probe < probes + probe_count; probe++) {
        if (count == 1) {
            printf("%s %s\n", probe->name, probe->needs_root ? "root" : "user");
        } else if (!strcmp(probe->name, arguments[1])) {
            char directory[] = "probe-XXXXXX";
            MUST(chdir(mkdtemp(directory)));
            probe->run();
            return 0;
        }
    }
    return count != 1;
}

#endif
