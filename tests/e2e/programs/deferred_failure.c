// Writes files in the directory d, and lets the test make one creation fail after the node has reported its success.
//
// The test steps the program through two pipes of the node's kernel, which work while home is stopped. It opens
// them as descriptors 10 and 11 in /proc. The file "raced" exists in a second run. With the argument `exclusive`,
// the creations are exclusive. With `token`, it makes an empty file in advance, and removes that instead.
#include "check.h"

static bool is_rerun;
static int mode = O_TRUNC;

static void step(void) {
    char byte = 0;
    if (is_rerun) return;
    MUST(write(11, &byte, 1));
    MUST(read(10, &byte, 1));
}

static int create(const char *name) {
    int file = open(name, O_WRONLY | O_CREAT | mode, 0644);
    if (file != -1) return file;
    fprintf(stderr, "%s: Cannot create: %s\n", name, strerror(errno));
    exit(2);
}

// `stat` alone would not wait for home if the node has a spare inode.
static void create_at_home(const char *name) {
    int file = create(name);
    MUST(fsync(file));
    MUST(close(file));
    MUST(stat(name, &(struct stat){0}));
}

int main(int count, char **arguments) {
    int in[2], out[2];
    if (count > 1 && strcmp(arguments[1], "exclusive") == 0) mode = O_EXCL;
    bool is_token = count > 1 && strcmp(arguments[1], "token") == 0;
    is_rerun = access("raced", F_OK) == 0;
    // A page fault would wait for home.
    MUST(mlockall(MCL_CURRENT));
    MUST(pipe(in) | pipe(out));
    MUST(dup2(in[0], 10));
    MUST(dup2(out[1], 11));
    step();

    if (!is_rerun) MUST(mkdir("d", 0755));
    create_at_home("d/first");
    if (is_token) create_at_home("d/contested");
    step();

    if (is_token) MUST(unlink("d/contested"));
    else MUST(write(create("d/contested"), "result", 6));
    MUST(write(11, "", 1));
    MUST(unlink("original"));
    puts("done");
}
