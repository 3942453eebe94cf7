// Prints the result or errno, and the output values, of each system call on each kind of descriptor, path and
// process.
//
// Usage: `edges descriptors | paths | processes`, in an empty directory.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/fs.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/sendfile.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <termios.h>
#include <unistd.h>

static const char *of;
static int home;
static void say(const char *call, long result) {
  int error = errno;
  if (result < 0) printf("%s %s: %s\n", of, call, strerrorname_np(error) ?: "?");
  else printf("%s %s: %ld\n", of, call, result);
  errno = 0;
}
// R and C print a call's result; OK prints only whether it succeeded.
#define R(name, call) say(name, (long)(call))
#define C(call) say(#call, (long)(call))
#define OK(call) say(#call, (long)(call) < 0 ? -1 : 0)
// Skips a call on descriptors held at home, where its result differs under afield, as documented.
#define H(call) do { if (!home) C(call); } while (0)
#define BAD ((void *)8)

static char b[8192];
static struct iovec v[] = {{b, 4}, {b + 4, 4}};

static int again(int fd) {
  int got = fcntl(fd, F_GETFL);
  if (got >= 0 && !(got & O_PATH)) fcntl(fd, F_SETFL, got | O_NONBLOCK);
  return fd;
}

static void closes(int fd) { if (fd >= 0) close(fd); }

static void descriptor(const char *name, int fd, int files) {
  of = name;
  errno = 0;
  struct stat s = {0};
  R("fstat", fstat(fd, &s));
  printf("%s is %o\n", of, s.st_mode & S_IFMT);
  C(fcntl(fd, F_GETFD));
  long flags = fcntl(fd, F_GETFL);
  if (!home) R("F_GETFL", flags < 0 ? flags : flags & (O_ACCMODE | O_APPEND | O_PATH | O_DIRECTORY | O_NONBLOCK));
  C(fcntl(fd, F_SETFD, 0));
  C(fcntl(fd, F_SETFL, O_NONBLOCK));
  C(fcntl(fd, F_GETOWN));
  C(fcntl(fd, F_SETOWN, 0));
  C(fcntl(fd, F_GETSIG));
  C(fcntl(fd, F_SETSIG, 65));
  if (!home) OK(fcntl(fd, F_GETPIPE_SZ));
  C(fcntl(fd, F_GET_SEALS));
  C(fcntl(fd, F_ADD_SEALS, 0));
  C(fcntl(fd, F_GETLEASE));
  C(fcntl(fd, F_DUPFD, 1 << 30));
  C(fcntl(fd, F_DUPFD, -1));
  C(fcntl(fd, 999));
  // Some of these inodes are machine-wide, so each run locks a byte of its own.
  unsigned byte = 0;
  getentropy(&byte, sizeof byte);
  struct flock l = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = byte, .l_len = 1};
  C(fcntl(fd, F_GETLK, &l));
  printf("%s lock %d %d\n", of, l.l_type, l.l_whence);
  l = (struct flock){.l_type = F_RDLCK, .l_start = byte, .l_len = 1};
  C(fcntl(fd, F_SETLK, &l));
  l.l_type = 9;
  C(fcntl(fd, F_SETLK, &l));
  l = (struct flock){.l_type = F_WRLCK, .l_start = byte, .l_len = 1};
  H(fcntl(fd, F_OFD_SETLK, &l));
  l.l_pid = 1;
  C(fcntl(fd, F_OFD_GETLK, &l));
  C(fcntl(fd, F_SETLK, BAD));
  C(flock(fd, LOCK_SH | LOCK_NB));
  C(flock(fd, LOCK_UN));
  C(flock(fd, 99));
  H(lseek(fd, 0, SEEK_CUR));
  H(lseek(fd, -1, SEEK_SET));
  C(lseek(fd, 0, 77));
  if (files && !S_ISDIR(s.st_mode)) { C(lseek(fd, 0, SEEK_DATA)); C(lseek(fd, 0, SEEK_HOLE)); C(lseek(fd, 1 << 20, SEEK_DATA)); }
  H(read(fd, b, 0));
  H(read(fd, BAD, 0));
  H(write(fd, b, 0));
  if (files) R("read", read(fd, b, 3)), lseek(fd, 0, SEEK_SET);
  H(read(fd, BAD, 3));
  lseek(fd, 0, SEEK_SET);
  H(write(fd, BAD, 3));
  H(pread(fd, b, 3, 0));
  C(pread(fd, b, 3, -1));
  H(pwrite(fd, b, 0, 0));
  C(pwrite(fd, b, 3, -5));
  H(readv(fd, v, 0));
  C(readv(fd, v, -1));
  C(readv(fd, v, 1025));
  H(readv(fd, BAD, 1));
  H(writev(fd, v, 0));
  H(writev(fd, v, 1025));
  H(syscall(SYS_preadv2, fd, v, 1, 0, 0, 0x4000));
  C(fsync(fd));
  C(fdatasync(fd));
  C(syncfs(fd));
  C(ftruncate(fd, -1));
  C(ftruncate(fd, 6));
  C(fallocate(fd, 0, 0, 0));
  C(fallocate(fd, 0, -1, 5));
  C(fallocate(fd, 0x800, 0, 5));
  H(posix_fadvise(fd, 0, 0, 99));
  H(posix_fadvise(fd, 0, 0, POSIX_FADV_NORMAL));
  H(readahead(fd, 0, 10));
  H(sync_file_range(fd, 0, 0, 0));
  C(sync_file_range(fd, 0, 0, 99));
  H(fchmod(fd, s.st_mode & 07777));
  H(fchown(fd, -1, -1));
  C(fchdir(fd));
  C(syscall(SYS_getdents64, fd, b, 0));
  OK(syscall(SYS_getdents64, fd, b, sizeof b));
  struct statfs f;
  if (!home) OK(fstatfs(fd, &f));
  H(fstatfs(fd, BAD));
  C(fstat(fd, BAD));
  C(futimens(fd, (struct timespec[]){{0, UTIME_OMIT}, {0, UTIME_OMIT}}));
  C(futimens(fd, (struct timespec[]){{0, -5}, {0, UTIME_OMIT}}));
  C(utimensat(fd, "none", 0, 0));
  H(fgetxattr(fd, "user.none", b, 9));
  C(fgetxattr(fd, "", b, 9));
  H(fremovexattr(fd, "user.none"));
  C(fsetxattr(fd, "user.none", b, 1, 99));
  if (!home) OK(flistxattr(fd, 0, 0));
  C(fstatat(fd, "", &s, 0));
  C(fstatat(fd, "", &s, AT_EMPTY_PATH));
  C(fstatat(fd, "none", &s, 0));
  C(fstatat(fd, ".", &s, 0));
  C(fstatat(fd, ".", &s, 1));
  C(faccessat(fd, "none", 0, 0));
  C(readlinkat(fd, "", b, 9));
  C(readlinkat(fd, "none", b, 9));
  C(openat(fd, "none", O_RDONLY));
  C(openat(fd, "", O_RDONLY));
  C(mkdirat(fd, "", 0700));
  C(unlinkat(fd, "none", 0));
  C(unlinkat(fd, "none", 5));
  C(linkat(fd, "none", AT_FDCWD, "other", 0));
  C(linkat(fd, "", AT_FDCWD, "file", AT_EMPTY_PATH));
  C(renameat(fd, "none", AT_FDCWD, "other"));
  C(symlinkat("x", fd, ""));
  int i = 0;
  C(ioctl(fd, FIONREAD, &i));
  printf("%s holds %d\n", of, i);
  C(ioctl(fd, FIONREAD, BAD));
  i = 1;
  C(ioctl(fd, FIONBIO, &i));
  C(ioctl(fd, FIONBIO, BAD));
  C(ioctl(fd, FIOCLEX, 0));
  C(ioctl(fd, FIONCLEX, 0));
  H(ioctl(fd, FIOQSIZE, b));
  struct termios t;
  C(ioctl(fd, TCGETS, &t));
  C(ioctl(fd, TIOCGPGRP, &i));
  C(ioctl(fd, 0x9999, 0));
  long attributes;
  OK(ioctl(fd, FS_IOC_GETFLAGS, &attributes));
  struct pollfd p = {fd, POLLIN | POLLOUT | POLLPRI | POLLRDHUP};
  C(poll(&p, 1, 0));
  printf("%s is ready for %x\n", of, p.revents);
  int e = epoll_create1(0);
  struct epoll_event w = {EPOLLIN};
  C(epoll_ctl(e, EPOLL_CTL_MOD, fd, BAD));
  C(epoll_ctl(fd, EPOLL_CTL_ADD, e, &w));
  C(epoll_wait(fd, &w, 1, 0));
  C(epoll_wait(fd, &w, 0, 0));
  close(e);
  void *m;
  if (!home) {
    m = mmap(0, 4096, PROT_READ, MAP_SHARED, fd, 0);
    R("mmap shared", m == MAP_FAILED ? -1 : munmap(m, 4096));
    m = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    R("mmap shared for writing", m == MAP_FAILED ? -1 : munmap(m, 4096));
    m = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE, fd, 0);
    R("mmap private", m == MAP_FAILED ? -1 : munmap(m, 4096));
  }
  // Programs use this probe to find out that a file without a size must be read instead of mapped.
  if (!home || S_ISFIFO(s.st_mode) || S_ISCHR(s.st_mode)) {
    m = mmap(0, 1, PROT_READ, MAP_PRIVATE, fd, 0);
    R("mmap of one byte", m == MAP_FAILED ? -1 : munmap(m, 1));
  }
  m = mmap(0, 4096, PROT_READ, MAP_PRIVATE, fd, 5);
  R("mmap at 5", m == MAP_FAILED ? -1 : munmap(m, 4096));
  m = mmap(0, 0, PROT_READ, MAP_PRIVATE, fd, 0);
  R("mmap nothing", m == MAP_FAILED ? -1 : 0);
  int q[2], full[2];
  pipe2(q, O_NONBLOCK), pipe2(full, O_NONBLOCK), write(full[1], "abc", 3);
  int null = open("/dev/null", O_RDWR), plain = open("plain", O_RDWR | O_CREAT, 0600);
  if (files) C(sendfile(plain, fd, 0, 2)), C(splice(fd, 0, q[1], 0, 2, SPLICE_F_NONBLOCK));
  off_t at = -3;
  H(sendfile(plain, fd, &at, 2));
  C(sendfile(plain, fd, BAD, 2));
  H(splice(fd, &at, q[1], 0, 2, SPLICE_F_NONBLOCK));
  C(splice(fd, 0, q[1], &at, 2, SPLICE_F_NONBLOCK));
  H(splice(fd, 0, null, 0, 2, SPLICE_F_NONBLOCK));
  C(splice(fd, 0, q[1], 0, 0, SPLICE_F_NONBLOCK));
  H(tee(fd, q[1], 2, SPLICE_F_NONBLOCK));
  C(vmsplice(fd, v, 0, SPLICE_F_NONBLOCK));
  H(copy_file_range(fd, 0, plain, 0, 0, 0));
  C(copy_file_range(fd, 0, plain, 0, 1, 9));
  if (!files && !home) C(copy_file_range(fd, 0, plain, 0, 1, 0));
  H(copy_file_range(plain, 0, fd, 0, 0, 0));
  close(q[0]), close(q[1]), close(full[0]), close(full[1]), close(null), close(plain), unlink("plain");
  struct sockaddr_storage a;
  socklen_t n = sizeof a;
  C(getsockname(fd, (void *)&a, &n));
  n = -1;
  C(getsockname(fd, (void *)&a, &n));
  n = 1;
  C(getsockname(fd, (void *)&a, &n));
  printf("%s name of %d\n", of, n);
  H(getsockname(fd, (void *)&a, BAD));
  n = sizeof a;
  C(getpeername(fd, (void *)&a, &n));
  n = sizeof i, i = 0;
  C(getsockopt(fd, SOL_SOCKET, SO_TYPE, &i, &n));
  printf("%s type %d of %d\n", of, i, n);
  n = 2, i = 0;
  C(getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &i, &n));
  printf("%s listens %d of %d\n", of, i, n);
  n = -1;
  C(getsockopt(fd, SOL_SOCKET, SO_TYPE, &i, &n));
  n = 4;
  C(getsockopt(fd, SOL_SOCKET, 9999, &i, &n));
  C(getsockopt(fd, 9999, 1, &i, &n));
  C(setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &i, 1));
  H(setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, BAD, 4));
  C(setsockopt(fd, SOL_SOCKET, 9999, &i, 4));
  a = (struct sockaddr_storage){.ss_family = 77};
  n = sizeof a;
  C(accept(fd, (void *)&a, &n));
  C(accept4(fd, 0, 0, 99));
  C(recv(fd, b, 0, MSG_DONTWAIT));
  C(recv(fd, b, 3, MSG_DONTWAIT));
  C(recv(fd, b, 3, MSG_DONTWAIT | MSG_OOB));
  C(recv(fd, b, 3, MSG_DONTWAIT | MSG_ERRQUEUE));
  C(send(fd, b, 0, MSG_DONTWAIT | MSG_NOSIGNAL));
  H(send(fd, BAD, 3, MSG_DONTWAIT | MSG_NOSIGNAL));
  H(recvmsg(fd, BAD, MSG_DONTWAIT));
  H(sendmsg(fd, BAD, MSG_DONTWAIT));
  struct msghdr h = {.msg_iov = v, .msg_iovlen = 1025};
  H(recvmsg(fd, &h, MSG_DONTWAIT));
  H(sendmsg(fd, &h, MSG_DONTWAIT | MSG_NOSIGNAL));
  struct mmsghdr mm = {{.msg_iov = v, .msg_iovlen = 1}};
  C(recvmmsg(fd, &mm, 1, MSG_DONTWAIT, 0));
  H(recvmmsg(fd, &mm, 0, MSG_DONTWAIT, 0));
  H(sendmmsg(fd, &mm, 0, MSG_DONTWAIT));
  C(shutdown(fd, 9));
  C(listen(fd, -1));
  C(inotify_add_watch(fd, ".", 0));
  C(inotify_rm_watch(fd, 99));
  struct itimerspec ts = {0};
  C(timerfd_gettime(fd, &ts));
  C(timerfd_settime(fd, 99, &ts, 0));
  sigset_t set;
  sigemptyset(&set);
  R("signalfd", signalfd(fd, &set, 0) == fd ? 0 : -1);
  C(syscall(SYS_pidfd_send_signal, fd, 0, 0, 0));
  C(dup2(fd, fd) == fd ? 0 : -1);
  C(dup3(fd, fd, 0));
  C(dup3(fd, 700, 99));
  C(dup2(fd, -1));
  C(dup2(fd, 1 << 30));
  C(shutdown(fd, SHUT_RDWR));
  int copy = dup(fd);
  R("dup", copy < 0 ? -1 : 0);
  if (copy >= 0) C(close(copy)), C(close(copy));
  fflush(stdout);
}

static void descriptors(void) {
  int p[2], s[2];
  mkdir("directory", 0700), symlink("file", "link"), mkfifo("fifo", 0600);
  int file = open("file", O_RDWR | O_CREAT, 0600), here = open(".", O_RDONLY);
  write(file, "contents", 8);
  signal(SIGPIPE, SIG_IGN);
#define D(name, files, fd) { int given = (fd); descriptor(name, again(given), files); closes(given); fchdir(here); }
  D("none", 0, -1);
  D("closed", 0, 600);
  D("file", 1, file);
  D("read-only", 1, open("file", O_RDONLY));
  D("write-only", 1, open("file", O_WRONLY));
  D("appending", 1, open("file", O_RDWR | O_APPEND));
  D("directory", 1, open("directory", O_RDONLY));
  D("path", 1, open("file", O_PATH));
  D("path-of-directory", 1, open("directory", O_PATH));
  D("path-of-link", 1, open("link", O_PATH | O_NOFOLLOW));
  pipe(p), socketpair(AF_UNIX, SOCK_STREAM, 0, s);
  D("pipe", 0, p[0]);
  D("pipe-broken", 0, p[1]);
  D("pair", 0, s[0]);
  D("pair-left", 0, s[1]);
  D("event", 0, eventfd(0, EFD_NONBLOCK));
  D("epoll", 0, epoll_create1(0));
  D("timer", 0, timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK));
  D("memory", 1, memfd_create("m", 0));
  home = 1;
  D("null", 1, open("/dev/null", O_RDWR));
  D("zero", 1, open("/dev/zero", O_RDWR));
  D("proc", 1, open("/proc/version", O_RDONLY));
  D("fifo", 0, open("fifo", O_RDWR | O_NONBLOCK));
  D("tcp", 0, socket(AF_INET, SOCK_STREAM, 0));
  D("udp", 0, socket(AF_INET, SOCK_DGRAM, 0));
  D("unix", 0, socket(AF_UNIX, SOCK_STREAM, 0));
  D("netlink", 0, socket(AF_NETLINK, SOCK_RAW, 0));
  int listening = socket(AF_INET, SOCK_STREAM, 0);
  listen(listening, 1);
  D("listening", 0, listening);
  D("inotify", 0, inotify_init1(IN_NONBLOCK));
  D("terminal", 0, posix_openpt(O_RDWR | O_NOCTTY));
  D("process", 0, syscall(SYS_pidfd_open, getpid(), 0));
}

static void path(const char *name, const char *path) {
  of = name;
  errno = 0;
  struct stat s = {0};
#define O(flags) { int fd = open(path, (flags) | O_NONBLOCK, 0600); R("open " #flags, fd < 0 ? -1 : 0); closes(fd); }
  O(O_RDONLY) O(O_WRONLY) O(O_RDWR) O(O_ACCMODE) O(O_DIRECTORY) O(O_NOFOLLOW) O(O_PATH) O(O_PATH | O_NOFOLLOW)
  O(O_CREAT | O_EXCL | O_RDWR | O_DIRECTORY) O(O_TMPFILE) O(O_TMPFILE | O_RDWR) O(O_RDWR | O_NOATIME) O(O_TRUNC)
  R("stat", stat(path, &s));
  printf("%s is %o\n", of, s.st_mode);
  s.st_mode = 0;
  R("lstat", lstat(path, &s));
  printf("%s itself is %o %ld\n", of, s.st_mode, S_ISDIR(s.st_mode) ? 0 : (long)s.st_size);
  C(stat(path, BAD));
  C(access(path, R_OK));
  C(access(path, X_OK));
  C(access(path, 99));
  C(faccessat(AT_FDCWD, path, F_OK, AT_SYMLINK_NOFOLLOW));
  C(readlink(path, b, 99));
  C(readlink(path, b, 0));
  C(readlink(path, b, 1));
  C(readlink(path, BAD, 9));
  C(truncate(path, 3));
  C(truncate(path, -1));
  C(chmod(path, s.st_mode & 07777));
  C(chown(path, -1, -1));
  C(lchown(path, -1, -1));
  C(utimensat(AT_FDCWD, path, 0, AT_SYMLINK_NOFOLLOW));
  C(utimensat(AT_FDCWD, path, 0, 99));
  struct statfs f;
  C(statfs(path, &f));
  C(getxattr(path, "user.none", b, 9));
  C(lgetxattr(path, "user.none", b, 9));
  C(setxattr(path, "user.none", b, 1, XATTR_REPLACE));
  C(removexattr(path, "user.none"));
  OK(listxattr(path, 0, 0));
  C(mkdir(path, 0700));
  C(symlink("x", path));
  C(symlink("", path));
  C(symlink(path, "file"));
  C(mkfifo(path, 0600));
  C(mknod(path, S_IFDIR | 0700, 0));
  C(mknod(path, 0x7000, 0));
  C(link(path, path));
  C(link(path, "directory"));
  C(link(path, "directory/new/x"));
  C(rename(path, path));
  C(rename(path, "directory"));
  C(rename("directory", path));
  C(rename("none", path));
  C(renameat2(AT_FDCWD, path, AT_FDCWD, "file", RENAME_NOREPLACE));
  C(renameat2(AT_FDCWD, path, AT_FDCWD, "file", 99));
  C(renameat2(AT_FDCWD, path, AT_FDCWD, "none", RENAME_EXCHANGE));
  C(unlinkat(AT_FDCWD, path, 99));
  if (!S_ISDIR(s.st_mode) || path[0] == '/' || path[0] == '.') C(rmdir(path));
  if (S_ISDIR(s.st_mode)) C(unlink(path));
  char *none[] = {0}, *one[] = {"x", 0};
  pid_t child = fork();
  if (!child) { execve(path, one, none); _exit(errno); }
  int status = 0;
  waitpid(child, &status, 0);
  printf("%s execve: %s\n", of, strerrorname_np(WEXITSTATUS(status)) ?: "?");
  int n = inotify_init1(0);
  C(inotify_add_watch(n, path, IN_OPEN | IN_ONLYDIR));
  C(inotify_add_watch(n, path, 0));
  close(n);
  struct sockaddr_un u = {AF_UNIX};
  if (path != BAD) strncpy(u.sun_path, path, sizeof u.sun_path - 1);
  int c = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0);
  C(connect(c, (void *)&u, sizeof u));
  C(bind(c, (void *)&u, path[0] ? sizeof u : 2));
  close(c);
  if (s.st_mode == 0 && !lstat(path, &s)) remove(path);
  int home = open(".", O_RDONLY);
  C(chdir(path));
  fchdir(home), close(home);
  fflush(stdout);
}

// Creates a fresh directory for each tested path, since the calls modify its contents.
static void fixtures(char *place) {
  if (place[1]++ == 0x39) place[0]++, place[1] = 0x30;
  mkdir(place, 0700), chdir(place);
  mkdir("directory", 0700), mkdir("full", 0700), mkdir("full/x", 0700);
  close(open("file", O_RDWR | O_CREAT, 0600));
  symlink("file", "link"), symlink("none", "dangling"), symlink("loop", "loop"), symlink("directory", "link-to-directory"), mkfifo("fifo", 0600);
  int s = socket(AF_UNIX, SOCK_STREAM, 0);
  bind(s, (void *)&(struct sockaddr_un){AF_UNIX, "socket"}, sizeof(struct sockaddr_un)), close(s);
}

static void paths(void) {
  static char component[300];
  memset(component, 'a', 299);
  char place[] = "10";
  const char *all[] = {"file", "file/", "file/x", "file/.", "directory", "directory/", "directory/.", "directory/..", "full", "link", "link/", "dangling", "dangling/", "loop",
                       "link-to-directory", "link-to-directory/", "fifo", "socket", "none", "none/", "none/x", "", ".", "..", "/", "/proc"};
  for (size_t i = 0; i < sizeof all / sizeof *all; i++) fixtures(place), path(*all[i] ? all[i] : "\"\"", all[i]), chdir("..");
  fixtures(place), path("long component", component), chdir("..");
}

// Scheduling calls are skipped for a process that has `ended`, because the node no longer knows it.
static void process(const char *name, int pid, int ended) {
  of = name;
  errno = 0;
  C(kill(pid, 0));
  C(kill(pid, 65));
  C(kill(pid, -1));
  C(syscall(SYS_tkill, pid, 0));
  C(syscall(SYS_tgkill, pid, pid, 0));
  C(syscall(SYS_tgkill, getpid(), pid, 0));
  C(syscall(SYS_rt_sigqueueinfo, pid, 0, b));
  OK(getpgid(pid));
  OK(getsid(pid));
  C(setpgid(pid, -1));
  C(setpgid(pid, 999999999));
  C(getpriority(PRIO_PROCESS, pid));
  C(getpriority(PRIO_PGRP, pid));
  C(getpriority(99, pid));
  C(setpriority(99, pid, 0));
  C(syscall(SYS_ioprio_get, 1, pid));
  C(syscall(SYS_ioprio_get, 9, pid));
  C(syscall(SYS_ioprio_set, 1, pid, 0xffff));
  struct sched_param p = {0};
  if (!ended) C(sched_getparam(pid, &p));
  if (!ended) C(sched_getparam(pid, BAD));
  if (!ended) C(sched_setparam(pid, &p));
  if (!ended) C(sched_setscheduler(pid, 99, &p));
  struct timespec t;
  if (!ended) C(sched_rr_get_interval(pid, &t));
  cpu_set_t set;
  if (!ended) C(sched_getaffinity(pid, sizeof set, &set));
  C(sched_getaffinity(pid, 1, &set));
  CPU_ZERO(&set);
  if (!ended) C(sched_setaffinity(pid, sizeof set, &set));
  struct rlimit r;
  C(prlimit(pid, RLIMIT_NOFILE, 0, &r));
  C(prlimit(pid, RLIMIT_AS, 0, &r));
  C(prlimit(pid, 99, 0, &r));
  C(prlimit(pid, RLIMIT_CORE, 0, BAD));
  r = (struct rlimit){2, 1};
  C(prlimit(pid, RLIMIT_CORE, &r, 0));
  int fd = syscall(SYS_pidfd_open, pid, 0);
  R("pidfd_open", fd < 0 ? -1 : 0);
  if (fd >= 0) {
    struct pollfd q = {fd, POLLIN};
    C(poll(&q, 1, 0));
    printf("%s is ready for %x\n", of, q.revents);
    C(syscall(SYS_pidfd_send_signal, fd, 0, 0, 0));
    C(syscall(SYS_pidfd_send_signal, fd, 99, 0, 0));
    siginfo_t i = {0};
    C(waitid(P_PIDFD, fd, &i, WEXITED | WNOHANG | WNOWAIT));
    printf("%s waited for %d %d %d\n", of, i.si_signo, i.si_code, i.si_status);
    close(fd);
  }
  C(syscall(SYS_pidfd_open, pid, 99));
  void *head;
  size_t size;
  if (!ended) C(syscall(SYS_get_robust_list, pid, &head, &size));
  struct iovec l = {b, 4}, o = {b, 4};
  C(process_vm_readv(pid, &l, 1, &o, 1, 0));
  C(process_vm_readv(pid, &l, 1, &o, 1, 9));
  siginfo_t i;
  memset(&i, 1, sizeof i);
  C(waitid(P_PID, pid, &i, WEXITED | WNOHANG | WNOWAIT));
  printf("%s left %d %d %d\n", of, i.si_signo, i.si_code, i.si_pid != 0);
  C(waitid(P_PID, pid, &i, 0));
  C(waitid(P_PID, pid, &i, 0x999));
  C(waitid(99, pid, &i, WEXITED));
  C(waitid(P_PID, pid, 0, WSTOPPED | WNOHANG));
  int status = 77;
  if (pid > 0) C(waitpid(pid, &status, WNOHANG | WUNTRACED | WCONTINUED) != 0 ? -(errno != 0) : 0);
  printf("%s status %d\n", of, status);
  C(waitpid(pid, 0, 0x999) < 0 ? -1 : 0);
  struct { unsigned version; int pid; } c = {0x20080522, pid};
  unsigned d[6];
  C(syscall(SYS_capget, &c, d));
  c.version = 1;
  C(syscall(SYS_capget, &c, d));
  printf("%s version %x\n", of, c.version);
  clockid_t clock = ~pid << 3 | 2;
  C(clock_gettime(clock, &t));
  char place[64];
  snprintf(place, sizeof place, "/proc/%d/stat", pid);
  FILE *f = fopen(place, "r");
  char state = '-';
  if (f) fscanf(f, "%*d (%*[^)]) %c", &state), fclose(f);
  printf("%s state %c\n", of, state == 'R' ? 'S' : state);
  fflush(stdout);
}

static void processes(void) {
  int hold[2];
  pipe(hold);
  pid_t child = fork();
  if (!child) { close(hold[1]); read(hold[0], b, 1); _exit(3); }
  pid_t zombie = fork();
  if (!zombie) _exit(5);
  siginfo_t i;
  waitid(P_PID, zombie, &i, WEXITED | WNOWAIT);
  pid_t gone = fork();
  if (!gone) _exit(0);
  waitpid(gone, 0, 0);
  process("child", child, 0), process("zombie", zombie, 1), process("itself", getpid(), 0), process("reaped", gone, 0);
  process("nobody", 999999999, 0), process("negative", -5, 0), process("lowest", INT_MIN, 0);
  close(hold[1]);
  waitpid(child, 0, 0);
}

int main(int count, char **words) {
  umask(022);
  setvbuf(stdout, 0, _IOFBF, 1 << 16);
  if (words[1][0] == 'd') descriptors();
  if (words[1][1] == 'a') paths();
  if (words[1][1] == 'r') processes();
}
