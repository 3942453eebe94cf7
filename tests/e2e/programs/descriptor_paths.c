// Reaches files through /proc/self/fd and its other spellings, in each call that takes a path.
// Inherits the file `inherited` as descriptor 0, and the FIFO `inherited-fifo` as descriptor 3.
#include "check.h"
#include <stdarg.h>
#include <sys/inotify.h>
#include <sys/socket.h>
#include <sys/statfs.h>
#include <sys/un.h>
#include <sys/xattr.h>

#define ACL "system.posix_acl_access"

// The version, then the entries for the owner, user 1234, the group, the mask and others.
static const uint32_t acl[] = {2, 0x60001, -1, 0x40002, 1234, 0x40004, -1, 0x40010, -1, 0x20, -1};

static char *format(const char *pattern, ...) {
    va_list arguments;
    char *text;
    va_start(arguments, pattern);
    MUST(vasprintf(&text, pattern, arguments));
    va_end(arguments);
    return text;
}

static bool is_same(int descriptor, const char *path) {
    struct stat by_descriptor, by_name;
    MUST(fstat(descriptor, &by_descriptor));
    MUST(stat(path, &by_name));
    return by_descriptor.st_dev == by_name.st_dev && by_descriptor.st_ino == by_name.st_ino;
}

// Uses `path`, and observes the effects through `file`.
static void use_file(const char *path, int file) {
    char buffer[256];
    struct statfs system;
    HOLDS(is_same(file, path));
    CALL(statfs(path, &system));
    CALL(truncate(path, 3));
    CALL(chown(path, -1, getgid()));
    CALL(utimes(path, NULL));

    CALL(setxattr(path, ACL, acl, sizeof acl, 0));
    CALL(getxattr(path, ACL, buffer, sizeof buffer));
    CALL(lgetxattr(path, ACL, buffer, sizeof buffer));
    CALL(fgetxattr(file, ACL, buffer, sizeof buffer));
    CALL(removexattr(path, ACL));
    CALL(getxattr(path, ACL, buffer, sizeof buffer));

    CALL(setxattr(path, "user.a", "value", 5, 0));
    CALL(fgetxattr(file, "user.a", buffer, sizeof buffer));
    CALL(listxattr(path, NULL, 0));
    CALL(listxattr(path, buffer, 1));
    CALL(flistxattr(file, buffer, sizeof buffer));
    CALL(fremovexattr(file, "user.a"));

    int watcher = MUST(inotify_init1(IN_NONBLOCK));
    CALL(inotify_add_watch(watcher, path, IN_ATTRIB | IN_ONESHOT));
    CALL(chmod(path, 0400));
    CALL(access(path, R_OK));
    CALL(access(path, W_OK));
    CALL(access(path, X_OK));
    MUST(fchmod(file, 0600));
    WORKS(read(watcher, buffer, sizeof buffer));
    close(watcher);

    if (CALL(linkat(AT_FDCWD, path, AT_FDCWD, "linked", AT_SYMLINK_FOLLOW)) == 0) {
        HOLDS(is_same(file, "linked"));
        MUST(unlink("linked"));
    }
    CALL(getxattr(format("%s/below", path), ACL, NULL, 0));
}

static void use_directory(const char *path, int directory) {
    char *name = format("%s/file", path), *link = format("%s/link", path);
    int file = MUST(openat(directory, "file", O_CREAT | O_RDWR, 0600));
    use_file(name, file);
    close(file);

    CALL(symlink("file", link));
    CALL(getxattr(link, ACL, NULL, 0));
    CALL(lgetxattr(link, ACL, NULL, 0));
    CALL(rename(link, name));
    CALL(unlink(name));

    // Any user may create a whiteout.
    CALL(mknod(name, S_IFCHR | 0600, 0));
    CALL(unlinkat(directory, "file", 0));

    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int server = MUST(socket(AF_UNIX, SOCK_DGRAM, 0)), client = MUST(socket(AF_UNIX, SOCK_DGRAM, 0));
    snprintf(address.sun_path, sizeof address.sun_path, "%s", name);
    CALL(bind(server, (struct sockaddr *)&address, sizeof address));
    CALL(connect(client, (struct sockaddr *)&address, sizeof address));
    CALL(unlinkat(directory, "file", 0));
    close(server);
    close(client);
}

static void directories(void) {
    MUST(mkdir("directory", 0700));
    int directory = MUST(open("directory", O_PATH));
    const char *spellings[] = {"/proc/self/fd", "//dev/./fd/", "/proc/thread-self/fd", "/proc/%1$d/task/%1$d/fd",
                               "/proc/self/root/proc/%d/fd"};
    for (size_t index = 0; index < sizeof spellings / sizeof *spellings; index++) {
        title(spellings[index]);
        use_directory(format("%s/%d", format(spellings[index], getpid()), directory), directory);
    }

    title("the working directory");
    use_directory("/proc/self/cwd/directory", directory);

    title("a name that is too long for a socket address");
    MUST(rename("directory", format("%0200d", 0)));
    use_directory(format("/dev/fd/%d", directory), directory);

    title("the parent's descriptor");
    fflush(stdout);
    if (MUST(fork()) == 0) {
        int copy = MUST(dup(directory));
        close(directory);
        use_directory(format("/proc/%d/fd/%d", getppid(), directory), copy);
        exit(0);
    }
    MUST(wait(NULL));
}

static void fifos(void) {
    title("FIFOs");
    HOLDS(is_same(3, "inherited-fifo"));
    MUST(mkfifo("fifo", 0600));
    int reader = MUST(open("fifo", O_RDONLY | O_NONBLOCK));
    int writer = MUST(open(format("/dev/fd/%d", reader), O_WRONLY));
    HOLDS(is_same(writer, "fifo"));

    char buffer[8];
    MUST(fcntl(writer, F_SETOWN, getpid()));
    CALL(fcntl(reader, F_GETOWN));
    close(MUST(dup(reader)));
    CALL(write(writer, "text", 4));
    close(writer);
    MUST(fcntl(reader, F_SETFL, 0));
    CALL(read(reader, buffer, sizeof buffer));
    CALL(read(reader, buffer, sizeof buffer));
    HOLDS(is_same(reader, "fifo"));
}

int main(void) {
    title("an inherited file");
    HOLDS(is_same(0, "inherited"));
    use_file("/dev/stdin", 0);

    title("an open file");
    int file = MUST(open("opened", O_CREAT | O_RDWR, 0600));
    use_file(format("/dev/fd/%d", file), file);

    title("an unlinked file");
    MUST(unlink("opened"));
    use_file(format("/dev/fd/%d", file), file);

    title("a closed descriptor");
    CALL(getxattr("/dev/fd/220", ACL, NULL, 0));
    CALL(inotify_add_watch(MUST(inotify_init()), "/dev/fd/220", IN_ATTRIB));

    directories();
    fifos();
}
