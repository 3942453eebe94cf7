// One process changes a file, notifies a reader and keeps working on the file. The reader counts how often it
// sees stale data.
//
// "home COMMAND..." is the writer, which runs COMMAND with a socket as its standard input. "read WAY" is the
// reader.
#include "check.h"
#include <sys/socket.h>

enum { PAGES = 4, PAGE = 4096 };

struct told {
    int length;
    char fill;
};

// Checks the file against the announced state. Returns the name of the mismatch, or NULL.
static const char *look(const char *way, int kept, const char *map, struct told told) {
    static char data[PAGES * PAGE + 1];
    int file = way[0] == 'o' ? open("file", O_RDONLY) : kept;
    if (file < 0)
        return "open";
    const char *wrong = NULL;
    if (way[0] == 'm') {
        if (map[0] != told.fill || map[told.length - 1] != told.fill)
            wrong = "mapping";
    } else if (way[0] == 'e') {
        if (lseek(file, 0, SEEK_END) != told.length)
            wrong = "end";
    } else {
        long got = pread(file, data, sizeof data, 0);
        if (got != told.length)
            wrong = "length";
        else if (data[0] != told.fill || data[got - 1] != told.fill)
            wrong = "contents";
    }
    if (file != kept)
        close(file);
    return wrong;
}

static int reader(const char *way) {
    int kept = open("file", O_RDONLY);
    const char *map = mmap(NULL, PAGES * PAGE, PROT_READ, MAP_SHARED, kept, 0);
    int wrong = 0;
    struct told told;
    while (read(0, &told, sizeof told) == sizeof told) {
        const char *what = look(way, kept, map, told);
        if (what && wrong++ == 0)
            printf("%s of %d bytes\n", what, told.length);
        if (write(0, "", 1) != 1)
            return 1;
    }
    printf("%s: %d wrong\n", way, wrong);
    return 0;
}

int main(int count, char **words) {
    if (count == 3 && !strcmp(words[1], "read"))
        return reader(words[2]);
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_STREAM, 0, pair))
        return 1;
    int file = open("file", O_RDWR | O_CREAT, 0644);
    if (write(file, "x", 1) != 1)
        return 1;
    close(file);
    pid_t child = fork();
    if (!child) {
        dup2(pair[1], 0);
        close(pair[0]);
        close(pair[1]);
        execvp(words[2], words + 2);
        _exit(127);
    }
    close(pair[1]);
    for (int step = 0; step < scaled(50); step++) {
        static char data[PAGES * PAGE];
        // Grow and shrink the file by both less and more than a page.
        struct told told = {1 + step * 2741 % (PAGES * PAGE), 'a' + step % 26};
        memset(data, told.fill, told.length);
        file = open("file", O_WRONLY);
        if (write(file, data, told.length) != told.length || ftruncate(file, told.length))
            return 1;
        close(file);
        if (write(pair[0], &told, sizeof told) != sizeof told)
            return 1;
        // Further changes to the file must not mask the announced one.
        for (int again = 0; again < 8; again++) {
            chmod("file", 0600 + again * 8);
            usleep(20);
        }
        char answer;
        if (read(pair[0], &answer, 1) != 1)
            return 1;
    }
    close(pair[0]);
    int status;
    waitpid(child, &status, 0);
    return WEXITSTATUS(status);
}
