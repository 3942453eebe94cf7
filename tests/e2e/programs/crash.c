// Crashes in a function that a debugger can identify, while another thread waits.
#include <pthread.h>
#include <unistd.h>

volatile int depth;

static void *wait_for_end(void *nothing) {
  pause();
  return nothing;
}

__attribute__((noinline)) void sink(int *place, int levels) {
  depth++;
  if (levels) sink(place, levels - 1);
  else *place = 1;
  depth--;
}

int main(void) {
  pthread_t thread;
  pthread_create(&thread, 0, wait_for_end, 0);
  sink(0, 3);
}
