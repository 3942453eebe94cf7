// A parent with a SIGCHLD handler, and children that compute, wait in epoll_wait, are stopped and write. Prints their pids, and at
// the end of its input what the parent has noticed.
#include <signal.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <sys/wait.h>
#include <unistd.h>

static volatile sig_atomic_t stops;

static void count(int signal, siginfo_t *info, void *context) {
  stops += info->si_code == CLD_STOPPED || info->si_code == CLD_TRAPPED;
}

int main(void) {
  struct epoll_event event = {EPOLLIN};
  int input = epoll_create1(0), children[4], ends[2], status;
  static char data[1 << 20];
  epoll_ctl(input, EPOLL_CTL_ADD, 0, &event);

  for (int kind = 0; kind < 4; kind++) {
    if (kind == 3) pipe(ends);
    if ((children[kind] = fork())) continue;
    if (kind == 3) return write(ends[1], data, sizeof data) != sizeof data;
    while (kind == 0 && epoll_wait(input, &event, 1, 0) == 0)
      for (volatile int step = 0; step < 100000; step++) {}
    if (kind == 2) raise(SIGSTOP);
    return epoll_wait(input, &event, 1, -1) != 1;
  }

  close(ends[1]);
  read(ends[0], data, 1);
  waitpid(children[2], &status, WUNTRACED);
  sigaction(SIGCHLD, &(struct sigaction){.sa_sigaction = count, .sa_flags = SA_SIGINFO | SA_RESTART}, NULL);
  printf("%d %d %d %d\n", children[0], children[1], children[2], children[3]);
  fflush(stdout);

  getchar();
  while (read(ends[0], data, sizeof data) > 0) {}
  kill(children[2], SIGCONT);
  for (int kind = 0; kind < 4; kind++) {
    waitpid(children[kind], &status, WUNTRACED);
    printf("%d ", status);
  }
  printf("stops %d\n", stops);
}
