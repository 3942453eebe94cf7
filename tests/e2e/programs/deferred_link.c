// Links files of the directory `store` into d, and lets the test replace one after the node has reported that link.
//
// The test steps the program as it does `deferred_failure`.
#include "check.h"

static void step(void) {
    char byte = 0;
    MUST(write(11, &byte, 1));
    MUST(read(10, &byte, 1));
}

int main(void) {
    int in[2], out[2];
    // A page fault would wait for home.
    MUST(mlockall(MCL_CURRENT));
    MUST(pipe(in) | pipe(out));
    MUST(dup2(in[0], 10));
    MUST(dup2(out[1], 11));
    step();

    MUST(mkdir("d", 0755));
    MUST(access("store/first", F_OK) | access("store/removed", F_OK) | access("store/renamed", F_OK));
    MUST(link("store/first", "d/first"));
    step();

    MUST(link("store/removed", "d/removed"));
    MUST(link("store/removed", "d/again"));
    MUST(link("store/renamed", "d/renamed"));
    MUST(write(11, "", 1));

    // The node resolves this path before it learns that home has made a copy.
    MUST(chmod("d/removed", 0500));
}
