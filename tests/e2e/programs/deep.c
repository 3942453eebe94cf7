// Loops until a debugger clears `depth`.
#include <fcntl.h>
#include <unistd.h>

volatile int depth = 7;

int main(void) {
  int file = open("out", O_WRONLY | O_CREAT, 0600);
  write(file, "x", 1);
  while (depth) usleep(100);
  unlink("out");
  return 5;
}
