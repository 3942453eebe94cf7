// Creates directory entries, using both new names and existing ones that have not been looked up before.
// Arguments: directories, each with a trailing slash and containing "old0" to "old4".
#include "check.h"

static long make(int way, const char *path) {
    switch (way) {
    case 0: {
        int fd = open(path, O_WRONLY | O_CREAT | O_EXCL, 0640);
        return fd < 0 ? fd : close(fd);
    }
    case 1:
        return mkdir(path, 0750);
    case 2:
        return symlink("nowhere", path);
    case 3:
        return link("file", path);
    default:
        return mknod(path, S_IFIFO | 0600, 0);
    }
}

static void attempt(int way, const char *path) {
    errno = 0;
    long result = make(way, path);
    printf("%d %s: %s\n", way, path, result ? error_name(errno) : "made");
}

static void in_directory(const char *directory) {
    char path[PATH_MAX];
    for (int way = 0; way < 5; way++) {
        for (int again = 0; again < 2; again++) {
            snprintf(path, sizeof path, "%sold%d", directory, way);
            attempt(way, path);
            snprintf(path, sizeof path, "%snew%d", directory, way);
            attempt(way, path);
        }
    }
}

// Paths whose intermediate components have the same name as the last.
static void repeated(void) {
    title("repeated");
    CALL(mkdir("x/x/x/x", 0755));
    CALL(mkdir("x/x/x/x", 0755));
    CALL(mkdir("loop/loop/loop", 0755));
    CALL(mkdir("up/up/up", 0755));
    CALL(link("y/y/y", "y/y"));
    CALL(link("y/y/y", "y/z"));
    CALL(linkat(AT_FDCWD, "soft", AT_FDCWD, "followed", AT_SYMLINK_FOLLOW));
    CALL(linkat(AT_FDCWD, "soft", AT_FDCWD, "not followed", 0));
    CALL(mkdir("slashes//", 0755));
    CALL(mkdir("slashes/", 0755));
    CALL(mkdir("file/", 0755));
    CALL(mkdir("/", 0755));
    CALL(mkdir("", 0755));
    CALL(mkdir("x/.", 0755));
    CALL(mkdir("nosuch/x", 0755));
    CALL(mkdir("file/x", 0755));
}

static void by_descriptor(void) {
    title("by descriptor");
    int fd = open("x/x", O_RDONLY | O_DIRECTORY);
    CALL(mkdirat(fd, "one", 0755));
    CALL(mkdirat(fd, "one/two", 0755));
    CALL(symlinkat("x", fd, "one/two/three"));
    CALL(linkat(AT_FDCWD, "file", fd, "one/file", 0));
    CALL(linkat(fd, "one/file", fd, "one/file", 0));
    CALL(chdir("x/x/one"));
    CALL(mkdir("two/four", 0755));
    CALL(mkdir("../two", 0755));
    CALL(rmdir("two/four"));
    CALL(mkdir("two/four", 0755));
    close(fd);
}

int main(int argc, char **argv) {
    for (int i = 1; i < argc; i++) {
        title(argv[i]);
        in_directory(argv[i]);
    }
    repeated();
    by_descriptor();
    return 0;
}
