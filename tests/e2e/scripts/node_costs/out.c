#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>
int main(int count, char **names) {
    int file = open(names[1], O_RDWR | O_CREAT, 0644), size = 1 << 20;
    if (ftruncate(file, size)) return 1;
    char *out = mmap(0, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    for (int at = 0; at < size; at += at < size / 2 ? 24 : 80) out[at] = at % 251 + 1;
}
