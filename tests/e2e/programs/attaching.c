// Mimics a leak checker: a child that shares its parent's memory attaches to each of the parent's threads,
// reads its registers and detaches. The threads wait in different ways and must not notice.
#define _GNU_SOURCE
#include "arch.h"
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/ptrace.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/prctl.h>
#include <sys/user.h>
#include <sys/wait.h>
#include <netinet/in.h>
#include <unistd.h>

enum { WAITS = 6 };
static int tids[WAITS], pipes[2], home[2], outcome[WAITS], own;
static volatile int began, ends, may_attach;
static pthread_mutex_t held = PTHREAD_MUTEX_INITIALIZER;
static volatile long mark = 0x5eed;

static void *wait_for(void *which) {
  long kind = (long)which;
  char byte;
  tids[kind] = gettid();
  __atomic_add_fetch(&began, 1, __ATOMIC_SEQ_CST);
  int got = 0;
  switch (kind) {
  case 0: got = read(pipes[0], &byte, 1); break;
  case 1: got = pthread_mutex_lock(&held); break;
  case 2: got = recv(home[0], &byte, 1, 0); break;
  case 3: while (!ends) got++; got = 0; break;
  case 4: {
    int set = epoll_create1(0);
    struct epoll_event event = {EPOLLIN};
    epoll_ctl(set, EPOLL_CTL_ADD, home[0], &event);
    // Natively, the attach makes `epoll_wait` fail with EINTR.
    do got = epoll_wait(set, &event, 1, -1); while (got < 0 && errno == EINTR);
    break;
  }
  case 5: got = poll(&(struct pollfd){home[0], POLLIN}, 1, -1); break;
  }
  outcome[kind] = got < 0 ? -errno : got;
  return 0;
}

// Creates a pair of connected sockets that live in home's kernel.
static void connect_home(void) {
  struct sockaddr_in name = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
  socklen_t size = sizeof name;
  int listening = socket(AF_INET, SOCK_STREAM, 0);
  bind(listening, (void *)&name, size), listen(listening, 1);
  getsockname(listening, (void *)&name, &size);
  home[1] = socket(AF_INET, SOCK_STREAM, 0);
  connect(home[1], (void *)&name, size);
  home[0] = accept(listening, 0, 0);
}

static void look_at(const char *name, int tid) {
  struct user_regs_struct general, again;
  struct iovec room = {&again, sizeof again};
  int status = 0;
  printf("%s: attach %ld", name, ptrace(PTRACE_ATTACH, tid, 0, 0));
  printf(", wait %d", waitpid(tid, &status, __WALL) == tid);
  printf(" %x", status);
  printf(", registers %ld", get_registers(tid, &general));
  printf(" %ld", ptrace(PTRACE_GETREGSET, tid, NT_PRSTATUS, &room));
  printf(" %d of %zu", !memcmp(&general, &again, sizeof general), room.iov_len);
  printf(", word %lx", ptrace(PTRACE_PEEKDATA, tid, &mark, 0));
#ifdef __x86_64__
  printf(", stack %d", ptrace(PTRACE_PEEKUSER, tid, (void *)offsetof(struct user_regs_struct, rsp), 0) == (long)general.rsp);
#endif
  printf(", again %ld", ptrace(PTRACE_ATTACH, tid, 0, 0));
  printf(", detach %ld\n", ptrace(PTRACE_DETACH, tid, 0, 0));
}

static int child(void *parent) {
  while (!may_attach) usleep(1000);
  own = getpid();
  printf("itself: %ld", ptrace(PTRACE_ATTACH, own, 0, 0));
  printf(" %s\n", strerror(errno));
  printf("not attached: %ld", ptrace(PTRACE_DETACH, (long)parent, 0, 0));
  printf(" %s\n", strerror(errno));
  printf("nobody: %ld", ptrace(PTRACE_ATTACH, 999999999, 0, 0));
  printf(" %s\n", strerror(errno));
  look_at("first", (long)parent);
  for (int kind = 0; kind < WAITS; kind++) {
    char name[] = "thread 0";
    name[7] += kind;
    look_at(name, tids[kind]);
  }
  // A thread that is still attached resumes when the tracer exits.
  ptrace(PTRACE_ATTACH, tids[3], 0, 0);
  waitpid(tids[3], 0, __WALL);
  _exit(3);
}

int main(void) {
  pthread_t threads[WAITS];
  setvbuf(stdout, 0, _IOLBF, 0);
  pipe(pipes), connect_home();
  pthread_mutex_lock(&held);
  for (long kind = 0; kind < WAITS; kind++) pthread_create(&threads[kind], 0, wait_for, (void *)kind);
  while (began < WAITS) usleep(1000);
  char *stack = aligned_alloc(4096, 1 << 18);
  pid_t pid = clone(child, stack + (1 << 18), CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_UNTRACED | SIGCHLD, (void *)(long)getpid());
  // Needed where Yama lets only ancestors attach.
  prctl(PR_SET_PTRACER, pid, 0, 0, 0);
  may_attach = 1;
  int status;
  pid_t ended = waitpid(pid, &status, 0);
  printf("child %d %x\n", ended == pid, status);
  ends = 1;
  write(pipes[1], "x", 1), pthread_mutex_unlock(&held), write(home[1], "xyz", 3);
  for (int kind = 0; kind < WAITS; kind++) pthread_join(threads[kind], 0), printf("thread %d: %d\n", kind, outcome[kind]);
}
